//! Enforces `session_bytes_max`, on the leader of the partition that holds the session.
//!
//! Nothing is counted on publish, so a message queued for 100,000 sessions costs one write. Instead, the leader periodically measures the
//! offline sessions, using the partitions' topic indexes. Two cheap checks usually avoid that: no session exceeds the limit while
//! its partitions together hold less, or while its topics together hold less.

use magpie_partitions::replica_task::{Partition, propose, rounds, uncancelled};
use magpie_state::PartitionId;
use magpie_state::partition::{Loss, PartitionCommand};
use tokio::time::Instant;

use super::Queued;
use super::retention::Retention;
use crate::queued::session_size::SessionSizeQuery;

const LOG: &str = "magpie_cluster::queued::session_limit";

/// Sessions read per acquisition of the state lock.
const PAGE: usize = 128;
/// After each page, the task sleeps this many times as long as the page took, which bounds its CPU use.
const PAUSE_FACTOR: u32 = 3;

impl Retention {
    /// Enforces the limit on one partition's sessions during one term.
    pub(super) async fn limit_session_bytes(self, partition: PartitionId, group: Partition) {
        let mut next_round = rounds(self.round_every());
        loop {
            next_round().await;
            // A later round, or the next leader, completes unfinished work.
            let _ = self.limit_offline_sessions(partition, &group).await;
        }
    }

    /// Measures every offline session that can have queued messages, and drops its excess.
    async fn limit_offline_sessions(
        &self,
        partition: PartitionId,
        group: &Partition,
    ) -> Option<()> {
        let settings = self.partitions.config.settings.get();
        let limit = settings.session_bytes_max.as_u64();
        let partitions = self.control.settings().borrow().as_ref()?.partitions;
        if settings.is_provisional || group.with_state(|state| state.sessions().stored_count() == 0)
        {
            return Some(());
        }
        let size_query = SessionSizeQuery {
            asking: self.partitions.asking(),
            partitions,
        };
        let held = size_query.held().await;
        if held.iter().copied().fold(0, u64::saturating_add) <= limit {
            return Some(());
        }
        let queued = Queued {
            partitions: self.partitions.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
        };
        let mut next = Some(0);
        while let Some(from) = next {
            let (sessions, more) = group.with_state(|state| state.sessions().offline(from, PAGE));
            next = more;
            let began = Instant::now();
            let mut losses = Vec::new();
            for (client, session) in sessions {
                let Some(excess) = size_query.excess(&session, &held, limit).await else {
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
        Some(())
    }
}

async fn drop_excess(group: Partition, losses: Vec<Loss>) -> Option<()> {
    let (sessions, messages) = (losses.len(), losses.iter().map(|loss| loss.messages));
    let messages = messages.sum();
    propose(&group, &PartitionCommand::DropQueued { losses }).await?;
    magpie_metrics::SESSIONS_CUT_TOTAL.increment(sessions as u64);
    magpie_metrics::SESSION_MESSAGES_LOST_TOTAL.increment(messages);
    Some(())
}
