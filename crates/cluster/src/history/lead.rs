//! The part of a partition's leader: it copies the rules from the control group, and drops history that is too old or over its budget.
//!
//! It chooses floors at the ends of its own runs. Other replicas have other runs, and delete each when the floor has passed it.

use std::time::Duration;

use magpie_failpoint::wall_ms;
use magpie_history::Summary;
use magpie_state::partition::{HistoryCommand, HistoryFloor, PartitionCommand, PartitionState};
use magpie_state::{PartitionId, Position};

use super::History;
use crate::Readiness;
use crate::partitions::replica_task::{Partition, propose};

/// The interval between rounds. A change in the control group starts one at once.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// The least interval, since routes change the control group all the time.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

impl History {
    pub(super) async fn lead(self, partition: PartitionId, group: Partition) {
        let mut control = self.membership.applied();
        loop {
            let revision = self.membership.state(|state| state.history().revision);
            // The next round repeats a proposal that failed.
            if revision > 0 && group.is_leader() {
                if revision > group.with_state(PartitionState::history_revision) {
                    let rules = self.membership.state(|state| state.history().clone());
                    propose(
                        &group,
                        &PartitionCommand::History(HistoryCommand::Rules(rules)),
                    )
                    .await;
                }
                self.raise_floors(partition, &group).await;
            }
            tokio::select! {
                Ok(()) = control.changed() => magpie_task::tick(ROUND_PAUSE).await,
                () = magpie_task::tick(ROUND_EVERY) => {}
            }
        }
    }

    async fn raise_floors(&self, partition: PartitionId, group: &Partition) {
        let Some(archive) = self.groups.archive(partition) else {
            return;
        };
        // A node whose clock is wrong is not ready, and must not expire anything.
        let now_ms = if *self.membership.readiness().borrow() == Readiness::Ready {
            wall_ms()
        } else {
            0
        };
        for it in archive.rules() {
            let expired_ms = now_ms.saturating_sub(it.rule.retention_s.saturating_mul(1000));
            let runs: Vec<Summary> = it.series.view().runs().copied().collect();
            let Some((floor, is_over_budget)) = next_floor(
                &runs,
                it.floor,
                expired_ms,
                self.share_of(it.rule.bytes_max),
            ) else {
                continue;
            };
            let command = PartitionCommand::History(HistoryCommand::Floor {
                rule: it.rule.id,
                floor,
            });
            if propose(group, &command).await.is_some() && is_over_budget {
                metrics::counter!("magpie_history_budget_drops_total").increment(1);
            }
        }
    }
}

/// The floor behind the oldest runs that have expired or exceed the budget, and whether the budget decided.
fn next_floor(
    runs: &[Summary],
    floor: HistoryFloor,
    expired_ms: u64,
    bytes_max: u64,
) -> Option<(HistoryFloor, bool)> {
    let runs = runs
        .iter()
        .filter(|run| run.messages > 0 && Position(run.span.upto).index() > floor.index);
    let mut bytes: u64 = runs.clone().map(|run| run.bytes).sum();
    let (mut next, mut is_over_budget) = (floor, false);
    for run in runs {
        let has_expired = run.latest_ms < expired_ms;
        if !has_expired && bytes <= bytes_max {
            break;
        }
        is_over_budget |= !has_expired;
        bytes -= run.bytes;
        next = HistoryFloor {
            index: Position(run.span.upto).index(),
            time_ms: next.time_ms.max(run.latest_ms),
        };
    }
    (next != floor).then_some((next, is_over_budget))
}
