//! Removes orphaned members from share groups.
//!
//! A member is orphaned if its node died between joining the group and storing the subscription, or if its session ended before the join was
//! committed. The leader periodically asks the session partitions about offline members, and removes those that are not subscribed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{Text, TopicFilter};
use magpie_partitions::groups::Groups;
use magpie_partitions::proto;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{PartitionCommand, PartitionState, ShareMember};
use magpie_state::{ClientId, Epoch, JoinId, PartitionId, partition_of};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::Shares;

const LOG: &str = "magpie_cluster::share::sweep";

/// The time between rounds. A member is checked if it was offline at the start of two consecutive rounds.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// The most members that are checked in one round.
const MEMBERS_MAX: usize = 4096;
/// The timeout for the query to a session partition.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The state that a leader keeps between rounds.
#[derive(Default)]
pub(super) struct Sweep {
    started_at: Option<Instant>,
    /// The members that were offline in the last round, each with the epoch of its last connection.
    offline: HashMap<JoinId, Epoch>,
    /// The last member that was checked. The next round continues after it.
    last_checked: Option<JoinId>,
    task: Option<JoinHandle<()>>,
}

/// An offline member, and the subscription that its session should have.
struct OfflineMember {
    join_id: JoinId,
    epoch: Epoch,
    subscriber: proto::Subscriber,
}

impl Sweep {
    /// Starts a round if one is due and the previous one has finished.
    pub(super) fn start_if_due(
        &mut self,
        parts: &Arc<Shares>,
        partition: PartitionId,
        group: &Partition,
    ) {
        let is_running = self.task.as_ref().is_some_and(|it| !it.is_finished());
        if is_running
            || self
                .started_at
                .is_some_and(|started_at| started_at.elapsed() < SWEEP_EVERY)
        {
            return;
        }
        self.started_at = Some(Instant::now());
        let mut offline = HashMap::new();
        let mut due = Vec::new();
        group.with_state(|state: &PartitionState| {
            for share_group in state.share_groups().iter() {
                for member in share_group.members() {
                    let Some((client, it)) = offline_member(member, share_group.filter()) else {
                        continue;
                    };
                    offline.insert(it.join_id, it.epoch);
                    if self.offline.get(&it.join_id) == Some(&it.epoch) {
                        let sessions = partition_of(&client.0, parts.partitions.count());
                        due.push((it.join_id, (sessions, it)));
                    }
                }
            }
        });
        self.offline = offline;
        let mut candidates: HashMap<PartitionId, Vec<OfflineMember>> = HashMap::new();
        for (_, (sessions, it)) in self.next_batch(due) {
            candidates.entry(sessions).or_default().push(it);
        }
        if !candidates.is_empty() {
            let removing = remove_orphans(Arc::clone(parts), partition, group.clone(), candidates);
            self.task = Some(magpie_task::spawn(removing));
        }
    }

    /// Selects the members of this round. They take turns, because most offline members are valid and stay for many rounds.
    fn next_batch<T>(&mut self, mut due: Vec<(JoinId, T)>) -> Vec<(JoinId, T)> {
        due.sort_unstable_by_key(|(id, _)| (Some(*id) <= self.last_checked, *id));
        due.truncate(MEMBERS_MAX);
        self.last_checked = due.last().map(|(id, _)| *id);
        due
    }
}

fn offline_member<'a>(
    member: &'a ShareMember,
    filter: &TopicFilter,
) -> Option<(&'a ClientId, OfflineMember)> {
    let session = member.session().filter(|_| member.at().is_none())?;
    let offline = OfflineMember {
        join_id: member.id(),
        epoch: session.epoch,
        subscriber: proto::Subscriber {
            client: session.client.to_string(),
            session: session.session.0,
            filter: filter.to_string(),
        },
    };
    Some((&session.client, offline))
}

async fn remove_orphans(
    parts: Arc<Shares>,
    partition: PartitionId,
    group: Partition,
    candidates: HashMap<PartitionId, Vec<OfflineMember>>,
) {
    let mut join_ids = Vec::new();
    for (sessions, candidates) in candidates {
        let request = proto::SubscribedRequest {
            sessions: u32::from(sessions.0),
            subscribers: candidates.iter().map(|it| it.subscriber.clone()).collect(),
        };
        // The members of a partition that does not answer are checked in a later round.
        let asking = parts.partitions.asking();
        let Some(reply) = asking.leader(sessions, request, ANSWER_WITHIN).await else {
            continue;
        };
        if reply.subscribed.len() == candidates.len() {
            let orphans = candidates
                .iter()
                .zip(reply.subscribed)
                .filter(|(_, is_subscribed)| !is_subscribed);
            join_ids.extend(orphans.map(|(it, _)| (it.join_id, it.epoch)));
        }
    }
    if join_ids.is_empty() {
        return;
    }
    tracing::info!(target: LOG, %partition, count = join_ids.len(), "removing share group members whose sessions have ended");
    let _ = propose(&group, &PartitionCommand::DropMembers { join_ids }).await;
}

magpie_partitions::query!(SubscribedRequest -> SubscribedReply: subscribed, serve_subscribed);

/// Reports whether each session has its subscription, with a linearizable read of a partition that this node leads.
async fn serve_subscribed(
    groups: &Groups,
    request: proto::SubscribedRequest,
) -> Result<proto::SubscribedReply, Status> {
    let group = replica(groups, partition_id(request.sessions)?)?;
    group.catch_up().await.map_err(unavailable)?;
    let mut subscribed = Vec::with_capacity(request.subscribers.len());
    for it in request.subscribers {
        let client =
            Text::try_from(it.client).map_err(|_| Status::invalid_argument("invalid client id"))?;
        let session =
            group.with_state(|state: &PartitionState| state.sessions().get(&ClientId(client)));
        let is_subscribed = session.is_some_and(|session| {
            let mut filters = session.subscriptions.iter();
            session.session.0 == it.session
                && filters.any(|subscription| subscription.filter.as_str() == it.filter)
        });
        subscribed.push(is_subscribed);
        tokio::task::consume_budget().await;
    }
    Ok(proto::SubscribedReply { subscribed })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use magpie_state::Position;

    use super::*;

    #[test]
    fn every_offline_member_gets_its_turn() {
        let members = (0..MEMBERS_MAX as u64 * 5 / 2).map(|it| (JoinId(Position(it)), ()));
        let members: Vec<_> = members.collect();
        let mut sweep = Sweep::default();
        for _pass in 0..2 {
            let mut checked = HashSet::new();
            for _round in 0..3 {
                let turn = sweep.next_batch(members.clone());
                assert_eq!(turn.len(), MEMBERS_MAX);
                checked.extend(turn);
            }
            assert_eq!(checked.len(), members.len());
        }
    }
}
