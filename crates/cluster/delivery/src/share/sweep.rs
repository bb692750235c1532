//! Removes orphaned members from share groups.
//!
//! A member is orphaned if its node died between joining the group and storing the subscription, or if its session ended before the join was
//! committed. The leader periodically asks the session partitions about offline members, and removes those that are not subscribed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{
    PartitionCommand, PartitionState, ShareGroup, ShareGroups, ShareMember, is_subscribed,
};
use magpie_state::{Epoch, JoinId, PartitionId, Position, partition_of};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::Shares;
use crate::proto;

const LOG: &str = "magpie_cluster::share::sweep";

/// The time between rounds. A member is checked if it was offline at the start of two consecutive rounds.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// The most members that are checked in one round.
const MEMBERS_MAX: Size<usize> = Size::new(4096, "queue page", 8);
/// The most bytes of their filters and client ids.
const BYTES_MAX: usize = 1 << 20;
/// The timeout for the query to a session partition.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The state that a leader keeps between rounds.
#[derive(Default)]
pub(super) struct Sweep {
    started_at: Option<Instant>,
    /// The members that the last round has selected, each with the epoch of its last connection.
    selected: Vec<(JoinId, Epoch)>,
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
        let due = group.with_state(|state: &PartitionState| self.next_batch(state.share_groups()));
        let mut candidates: HashMap<PartitionId, Vec<OfflineMember>> = HashMap::new();
        for it in due {
            let sessions = partition_of(&it.subscriber.client, parts.partitions.count());
            candidates.entry(sessions).or_default().push(it);
        }
        if !candidates.is_empty() {
            let removing = remove_orphans(Arc::clone(parts), partition, group.clone(), candidates);
            self.task = Some(magpie_task::spawn(removing));
        }
    }

    /// Returns the selected members that are still offline, and selects the next ones. Members take turns, because most offline members
    /// are valid and stay for many rounds.
    fn next_batch(&mut self, groups: &ShareGroups) -> Vec<OfflineMember> {
        let due = self.selected.iter().filter_map(|(id, epoch)| {
            let (group, member) = groups.member(*id)?;
            OfflineMember::new(group, member).filter(|it| it.epoch == *epoch)
        });
        let due = due.collect();
        let last = self
            .selected
            .last()
            .map_or(JoinId(Position::START), |(id, _)| *id);
        self.selected.clear();
        let mut bytes = 0;
        for (group, member) in groups.offline_after(last).take(MEMBERS_MAX.get()) {
            let Some(session) = member.session() else {
                continue;
            };
            self.selected.push((member.id(), session.epoch));
            bytes += group.filter().as_str().len() + session.client.0.len();
            if bytes >= BYTES_MAX {
                break;
            }
        }
        due
    }
}

impl OfflineMember {
    fn new(group: &ShareGroup, member: &ShareMember) -> Option<Self> {
        let session = member.session().filter(|_| member.at().is_none())?;
        Some(Self {
            join_id: member.id(),
            epoch: session.epoch,
            subscriber: proto::Subscriber {
                client: session.client.to_string(),
                session: session.session.0,
                filter: group.filter().to_string(),
            },
        })
    }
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
        let calls = &parts.partitions.calls;
        let Ok(reply) = calls.leader(sessions, request, ANSWER_WITHIN).await else {
            continue;
        };
        if reply.subscribed.len() == candidates.len() {
            let orphans = candidates
                .iter()
                .zip(reply.subscribed)
                .filter(|(_, subscribed)| !subscribed);
            join_ids.extend(orphans.map(|(it, _)| (it.join_id, it.epoch)));
        }
    }
    if join_ids.is_empty() {
        return;
    }
    tracing::info!(target: LOG, %partition, count = join_ids.len(), "removing share group members whose sessions have ended");
    let _ = propose(&group, &PartitionCommand::DropMembers { join_ids }).await;
}

/// Reports whether each session has its subscription, with a linearizable read of a partition that this node leads.
pub(crate) async fn serve_subscribed(
    groups: &Groups,
    request: proto::SubscribedRequest,
) -> Result<proto::SubscribedReply, Status> {
    let group = replica(groups, partition_id(request.sessions)?)?;
    group.catch_up().await.map_err(unavailable)?;
    let mut subscribed = Vec::with_capacity(request.subscribers.len());
    for it in request.subscribers {
        subscribed.push(group.with_state(|state: &PartitionState| {
            is_subscribed(state.sessions(), &it.client, Epoch(it.session), &it.filter)
        }));
        tokio::task::consume_budget().await;
    }
    Ok(proto::SubscribedReply { subscribed })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::share::kit::{Replica, detach, join};

    #[test]
    fn every_member_that_stays_offline_gets_its_turn_in_bounded_rounds() {
        let long = "x".repeat(BYTES_MAX / 40);
        for (count, topic) in [(MEMBERS_MAX.get() as u64 * 5 / 2, "short"), (100, &long)] {
            let mut replica = Replica::new();
            let filter = |number| format!("$share/{number}/{topic}");
            replica.send((0..=count).map(|it| join(it, &filter(it), true, false)));
            replica.send((1..=count).map(detach));
            let mut sweep = Sweep::default();
            assert!(sweep.next_batch(replica.groups()).is_empty());
            // This member is selected, but connects before it is checked.
            replica.send([join(1, &filter(1), true, false)]);
            for _pass in 0..2 {
                let mut checked = HashSet::new();
                for _round in 0..3 {
                    let turn = sweep.next_batch(replica.groups());
                    assert!(turn.len() <= MEMBERS_MAX.get().min(BYTES_MAX / topic.len()));
                    checked.extend(turn.into_iter().map(|it| it.subscriber.client));
                }
                assert_eq!(checked, (2..=count).map(|it| it.to_string()).collect());
            }
        }
    }
}
