//! Enforces `session_bytes_max`, on the leader of the partition that holds the session.
//!
//! Nothing is counted on publish, so a message queued for 100,000 sessions costs one write. Instead, the leader periodically measures the
//! offline sessions, using the partitions' topic indexes. Two cheap checks usually avoid that: no session exceeds the limit while
//! its partitions together hold less, or while its topics together hold less. A round is skipped if no session and no partition's messages
//! have changed since the last complete one.

use magpie_failpoint::Size;
use magpie_partitions::replica_task::{Partition, propose, rounds, uncancelled};
use magpie_state::PartitionId;
use magpie_state::partition::{Loss, PartitionCommand};
use tokio::time::Instant;

use super::Queued;
use super::retention::Retention;
use crate::queued::session_size::{Held, SessionSizeQuery, WithinLimit};

const LOG: &str = "magpie_cluster::queued::session_limit";

/// Sessions and subscriptions read per acquisition of the state lock.
const PAGE: Size<usize> = Size::new(512, "trim", 4);
/// After each page, the task sleeps this many times as long as the page took, which bounds its CPU use.
const PAUSE_FACTOR: u32 = 3;

/// The inputs of a round.
#[derive(PartialEq, Eq)]
struct Inputs {
    limit: u64,
    session_changes: u64,
    held: Vec<Held>,
}

impl Retention {
    /// Enforces the limit on one partition's sessions during one term.
    pub(super) async fn limit_session_bytes(self, partition: PartitionId, group: Partition) {
        let mut next_round = rounds(self.round_every());
        let mut completed = None;
        loop {
            next_round().await;
            // A later round, or the next leader, completes unfinished work.
            let _ = self
                .limit_offline_sessions(partition, &group, &mut completed)
                .await;
        }
    }

    /// Measures every offline session that can have queued messages, and drops its excess. `completed` has the inputs of the last round
    /// that has measured them all.
    async fn limit_offline_sessions(
        &self,
        partition: PartitionId,
        group: &Partition,
        completed: &mut Option<Inputs>,
    ) -> Option<()> {
        let settings = self.partitions.config.settings.get();
        let limit = settings.session_bytes_max.as_u64();
        if settings.is_provisional || group.with_state(|state| state.sessions().stored_count() == 0)
        {
            return Some(());
        }
        let size_query = SessionSizeQuery {
            partitions: &self.partitions,
        };
        let inputs = Inputs {
            limit,
            held: size_query.held().await,
            session_changes: group.with_state(|state| state.sessions().changes()),
        };
        let held = &inputs.held;
        let held_bytes = held.iter().map(|it| it.bytes).fold(0, u64::saturating_add);
        if held_bytes <= limit || completed.as_ref() == Some(&inputs) {
            return Some(());
        }
        let mut is_complete = held.iter().all(|it| it.newest.is_some());
        let mut within = WithinLimit::default();
        let queued = Queued {
            partitions: self.partitions.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
        };
        let mut next = Some(0);
        while let Some(from) = next {
            let (sessions, more) =
                group.with_state(|state| state.sessions().offline(from, PAGE.get()));
            next = more;
            let began = Instant::now();
            let mut losses = Vec::new();
            for (client, session) in sessions {
                let excess = size_query.excess(&session, held, limit, &mut within).await;
                is_complete &= excess.is_some();
                let Some(excess) = excess.filter(|it| !it.upto.is_empty()) else {
                    continue;
                };
                let mut messages = 0;
                if queued
                    .has_deliverable(&client, &session, &excess.upto)
                    .await
                {
                    messages = excess.weight.messages;
                    tracing::warn!(target: LOG, %partition, client = ?client.0, lost = messages, bytes = excess.weight.bytes, limit, "session exceeds cluster.session_bytes_max, oldest queued messages dropped");
                }
                losses.push(Loss {
                    client,
                    session: session.session,
                    epoch: session.attached.map(|(epoch, _)| epoch),
                    upto: excess.upto,
                    messages,
                });
            }
            if !losses.is_empty() {
                uncancelled(drop_excess(group.clone(), losses)).await?;
            }
            tokio::time::sleep(began.elapsed() * PAUSE_FACTOR).await;
        }
        *completed = is_complete.then_some(inputs);
        Some(())
    }
}

async fn drop_excess(group: Partition, losses: Vec<Loss>) -> Option<()> {
    let sessions = losses.len();
    let messages = losses.iter().map(|loss| loss.messages);
    let messages = messages.sum();
    propose(&group, &PartitionCommand::DropQueued { losses }).await?;
    magpie_metrics::SESSIONS_CUT_TOTAL.increment(sessions as u64);
    magpie_metrics::SESSION_MESSAGES_LOST_TOTAL.increment(messages);
    Some(())
}
