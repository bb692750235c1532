//! The part of a partition's leader: it copies the rules from the control group, and drops history that is too old or over its budget.
//!
//! It chooses floors by its own runs. Other replicas have other runs, and delete each when the floor has passed it.

use std::time::Duration;

use magpie_partitions::Earlier;
use magpie_partitions::replica_task::{Partition, propose, rounds, uncancelled};
use magpie_state::partition::{HistoryCommand, HistoryExtent, PartitionCommand};
use magpie_state::{HistoryRule, HistoryRules, PartitionId};

use super::completeness::expired_ms;
use super::expiry::{drop_expired, drop_runs};
use super::{HistoryTasks, blocking};
use crate::replica::serve::follow;
use crate::replica::{Archive, RuleSeries};

/// The interval between rounds. A change in the control group starts one at once.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// The least interval, since routes change the control group all the time.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

impl HistoryTasks {
    pub(super) async fn lead(self, partition: PartitionId, group: Partition) {
        let mut control = self.control.applied();
        let mut next_round = rounds(ROUND_EVERY);
        let mut has_rules = true;
        loop {
            tokio::select! {
                Ok(()) = control.changed() => magpie_task::tick(ROUND_PAUSE).await,
                () = next_round(), if has_rules => {}
                else => return,
            }
            let revision = self.control.state(|state| state.history().revision);
            has_rules = revision > 0;
            // The next round repeats a proposal that failed.
            if has_rules {
                if revision > group.with_state(|it| it.history().revision()) {
                    let rules = self.control.state(|state| state.history().clone());
                    self.copy_rules(partition, &group, rules).await;
                }
                self.raise_floors(partition, &group).await;
            }
        }
    }

    /// Drops the history beyond both the old and the new limits, and then commits the rules. So a higher limit brings no message back.
    async fn copy_rules(
        &self,
        partition: PartitionId,
        group: &Partition,
        rules: HistoryRules,
    ) -> Option<u64> {
        // The rules of a state that lags might have lower limits than those in force.
        group.catch_up().await.ok()?;
        let current = group.with_state(|state| {
            let is_older = state.history().revision() < rules.revision;
            is_older.then(|| Vec::from_iter(state.history().rules().map(|(rule, _)| rule.clone())))
        })?;
        for old in current {
            let Some(new) = rules.rules.iter().find(|it| it.id == old.id && **it != old) else {
                continue;
            };
            let lower = HistoryRule {
                retention_s: old.retention_s.min(new.retention_s),
                bytes_max: old.bytes_max.min(new.bytes_max),
                ..old
            };
            let is_exact = new.retention_s != old.retention_s;
            let dropped = self.drop_beyond(partition, &lower, is_exact).await;
            // Lower limits need not wait: they hide the messages, and may be the remedy for a full disk.
            if dropped.is_none() && new.retention_s > old.retention_s {
                return None;
            }
        }
        propose(
            group,
            &PartitionCommand::History(HistoryCommand::Rules(rules)),
        )
        .await
    }

    /// Drops the history beyond the limits of `rule`; with `is_exact`, also the expired part of a run. Returns `None` if that has failed.
    async fn drop_beyond(
        &self,
        partition: PartitionId,
        rule: &HistoryRule,
        is_exact: bool,
    ) -> Option<()> {
        let archive = Archive::of(&self.partitions.groups, partition)?;
        follow(&archive, archive.group.applied()).await.ok()?;
        let mut rules = archive.dated_rules().await.ok()?.into_iter();
        let RuleSeries {
            mut extent, series, ..
        } = rules.find(|it| it.rule.id == rule.id)?;
        let (view, expired_ms) = (series.view(), droppable_ms(rule, self.expired_until()?));
        let is_over_budget = drop_runs(
            &view,
            &mut extent,
            expired_ms,
            self.share_of(rule.bytes_max),
        );
        // Awaited history cannot be read, and must not hold up the rules.
        if is_exact && archive.awaited() == 0 {
            let read =
                blocking(move || drop_expired(&view, &mut extent, expired_ms).map(|()| extent));
            extent = read.await.ok()?;
        }
        self.commit_floor(&archive.group, rule.id, &extent, is_over_budget)
            .await
    }

    async fn raise_floors(&self, partition: PartitionId, group: &Partition) {
        let Some(archive) = Archive::of(&self.partitions.groups, partition) else {
            return;
        };
        let now = self.partitions.clock.earlier();
        for mut it in archive.dated_rules().await.unwrap_or_default() {
            let is_over_budget = drop_runs(
                &it.series.view(),
                &mut it.extent,
                droppable_ms(&it.rule, now),
                self.share_of(it.rule.bytes_max),
            );
            self.commit_floor(group, it.rule.id, &it.extent, is_over_budget)
                .await;
        }
    }

    /// Proposes the floor of `extent`, unless the state has it already.
    async fn commit_floor(
        &self,
        group: &Partition,
        rule: u64,
        extent: &HistoryExtent,
        is_over_budget: bool,
    ) -> Option<()> {
        let (floor, last_missing) = (extent.floor, extent.last_missing);
        let is_known = group.with_state(|state| {
            (state.history().rules()).any(|(it, known)| it.id == rule && known.floor == floor)
        });
        if is_known {
            return Some(());
        }
        let command = HistoryCommand::Drop {
            rule,
            floor,
            last_missing,
        };
        let group = group.clone();
        uncancelled(async move {
            propose(&group, &PartitionCommand::History(command)).await?;
            if is_over_budget {
                magpie_metrics::HISTORY_BUDGET_DROPS_TOTAL.increment(1);
            }
            Some(())
        })
        .await
    }

    /// The time up to which the old period drops messages. While it is set back or unknown, a longer
    /// period must wait, or it would bring back messages that readers have seen expire.
    fn expired_until(&self) -> Option<Earlier> {
        let now = self.partitions.clock.earlier_unless_set_back();
        magpie_failpoint::case!("expiry meets a clock that was set back", now.is_none());
        now
    }
}

/// The time before which the messages of a rule may be destroyed.
const fn droppable_ms(rule: &HistoryRule, now: Earlier) -> u64 {
    expired_ms(rule, now.ms())
}
