//! The [`Cluster`] methods for message history.

use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use magpie_codec::{Message, MessageId, TopicFilter};
use magpie_state::control::ControlCommand;
use magpie_state::{HistoryChange, HistoryRule, PartitionId, Position};

use super::Cluster;
use crate::history::read::{self, HISTORY_SELECTIONS_MAX};
use crate::partitions::query::RetryPause;
use crate::{Error, HistoryPage, HistorySelection, proto};

/// The timeout of one leader's report.
const STATUS_WITHIN: Duration = Duration::from_secs(2);
/// The free space that the budgets should leave for the log and the store.
const DISK_RESERVE_BYTES: u64 = 1 << 30;

/// A history rule with the size of its history.
#[derive(Debug, Clone)]
pub struct HistoryUsage {
    /// The rule.
    pub rule: HistoryRule,
    /// The size of one copy of its history.
    pub bytes: u64,
    /// Its history is complete from this time on, in Unix milliseconds, apart from what is older than its retention.
    pub complete_from_ms: u64,
    /// Whether messages may be lost in the middle of its history. They were published before `complete_from_ms`.
    pub has_gap: bool,
}

/// Why a message id names no position in the history that is being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForeignId {
    /// It has another cluster's mark, or a partition that this cluster does not have.
    #[error("the message id belongs to another cluster: start without an id, or from a time")]
    Cluster,
    /// Its message is in another partition.
    #[error(
        "the message id belongs to another topic: use an id of this topic, or start from a time"
    )]
    Partition,
}

impl Cluster {
    /// Whether this node knows any history rule. Costs one atomic load.
    #[must_use]
    pub fn has_history_rules(&self) -> bool {
        self.inner.control.has_history_rules()
    }

    /// The place in the log that a message id names. `partition` is where the caller reads; `None` accepts an id of any partition. The
    /// message need not exist. After a restore to more partitions, it may be in any partition that accepts its id.
    ///
    /// # Errors
    /// The id is from another cluster or partition.
    pub fn position_of(
        &self,
        id: MessageId,
        partition: Option<PartitionId>,
    ) -> Result<(PartitionId, Position), ForeignId> {
        let (own, position, mark) = id.parts();
        if mark != self.mark() || own >= self.partitions() {
            return Err(ForeignId::Cluster);
        }
        // An id from before a split is valid in every child of its partition.
        let partition = partition.unwrap_or(PartitionId(own));
        if MessageId::new(partition.0, position, self.mark()) != id {
            return Err(ForeignId::Partition);
        }
        Ok((partition, Position(position)))
    }

    /// The history rules as this node knows them.
    #[must_use]
    pub fn history_rules(&self) -> Vec<HistoryRule> {
        self.inner
            .control
            .state(|state| state.history().rules.clone())
    }

    /// For a message that claims to be an edit or a delete and is not verified: the edit window of its topic, in seconds. `None` means that
    /// the message needs no verification, because it makes no claim or no rule enables edits.
    ///
    /// Such a message may have been stored before the rule. Receivers must then get it [without the claim](Message::without_amendment).
    #[inline]
    #[must_use]
    pub fn edit_window_s(&self, message: &Message) -> Option<u64> {
        let window = || {
            self.inner
                .control
                .state(|state| HistoryRule::edit_window_s(&state.history().rules, &message.topic))
        };
        message.has_unverified_amendment().then(window)?
    }

    /// The filters of the direct class. Their messages bypass the logs, and so history and sinks.
    #[must_use]
    pub fn direct_filters(&self) -> Vec<TopicFilter> {
        let direct = self.inner.direct.lock();
        let texts = direct.texts.iter().map(String::as_str);
        texts.flat_map(TopicFilter::try_from).collect()
    }

    /// Sets or removes a history rule, and returns when the change is in force in every partition.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason; [`Error::TooNew`]; [`Error::NotProposed`]; [`Error::Unknown`], after which the change may still take effect.
    pub fn change_history(&self, change: HistoryChange) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let control = &self.inner.control;
            let index = control.commit(ControlCommand::History(change)).await?;
            let in_force = async {
                control.wait_applied(index).await;
                self.history_status(control.state(|state| state.history().revision))
                    .await
            };
            let done = tokio::time::timeout(self.inner.publish_deadline, in_force).await;
            done.map_err(|_| Error::Unknown("a partition has not taken the history rules yet"))?
                .map(drop)
        })
    }

    /// The free space that this node's disk lacks for all history rules and sinks to use their whole budgets, if it lacks any.
    #[must_use]
    pub fn history_disk_shortfall(&self) -> Option<u64> {
        let (control, groups) = (&self.inner.control, &self.inner.groups);
        let rules = self.history_rules().into_iter().map(|it| it.bytes_max);
        let budgets = rules.chain(self.sinks().into_iter().map(|it| it.bytes_max));
        let share = budgets.fold(0, u64::saturating_add) / u64::from(self.partitions().max(1));
        let growth = groups.partitions().into_iter().map(|(partition, _)| {
            let all = groups
                .archive(partition)
                .map(|it| it.all())
                .unwrap_or_default();
            let sizes = all
                .iter()
                .map(|it| it.series.view().runs().map(|run| run.bytes).sum::<u64>());
            share.saturating_sub(sizes.sum())
        });
        let disk = rustix::fs::statvfs(&control.config().data_dir).ok()?;
        let needed = growth.fold(DISK_RESERVE_BYTES, u64::saturating_add);
        needed.checked_sub(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// The history rules with their sizes, as the partitions' leaders report them.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not respond.
    pub fn history_usage(&self) -> BoxFuture<'_, Result<Vec<HistoryUsage>, Error>> {
        Box::pin(async move {
            let rules = self.inner.control.state(|state| state.history().clone());
            if rules.rules.is_empty() {
                return Ok(Vec::new());
            }
            let replies = self.history_status(rules.revision).await?;
            let usage_of = |rule: HistoryRule| {
                let parts = || {
                    replies
                        .iter()
                        .flat_map(|reply| &reply.usage)
                        .filter(|it| it.rule == rule.id)
                };
                HistoryUsage {
                    bytes: parts().map(|it| it.bytes).sum(),
                    complete_from_ms: parts().map(|it| it.floor_ms).max().unwrap_or(0),
                    has_gap: parts().any(|it| it.has_gap),
                    rule,
                }
            };
            Ok(rules.rules.into_iter().map(usage_of).collect())
        })
    }

    /// Reads one page for each selection. They include every message that was acknowledged before this call.
    ///
    /// # Errors
    /// [`Error::Full`] for too many selections; [`Error::NotProposed`] if the partition has no leader, or no replica has the range.
    pub fn read_history<'a>(
        &'a self,
        partition: PartitionId,
        selections: &'a [HistorySelection],
    ) -> BoxFuture<'a, Result<Vec<HistoryPage>, Error>> {
        Box::pin(async move {
            if selections.len() > HISTORY_SELECTIONS_MAX {
                return Err(Error::Full("too many topics in one read of history"));
            }
            let index = self.parts().read_indexes[usize::from(partition.0)]
                .ask()
                .await;
            let index = index.ok_or(Error::NotProposed(
                "history cannot be read: the partition has no leader",
            ))?;
            let reading = read::read(&self.inner.control, partition, index, selections);
            let pages = tokio::time::timeout(self.inner.publish_deadline, reading).await;
            let mut pages = pages.map_err(|_| {
                Error::NotProposed("history cannot be read: no reachable replica has this range")
            })??;
            for it in pages
                .iter_mut()
                .flat_map(|it| &mut it.messages)
                .filter(|it| self.edit_window_s(&it.message).is_some())
            {
                it.message = it.message.without_amendment().into();
            }
            Ok(pages)
        })
    }

    /// The report of each partition's leader, once it has at least this revision of the rules.
    async fn history_status(&self, revision: u64) -> Result<Vec<proto::HistoryStatusReply>, Error> {
        let status_of = async |partition: u16| {
            let request = proto::HistoryStatusRequest {
                partition: partition.into(),
            };
            let mut again = RetryPause::new(&self.inner.leaders);
            loop {
                match self
                    .asking()
                    .leader(PartitionId(partition), request, STATUS_WITHIN)
                    .await
                {
                    Some(reply) if reply.revision >= revision => return reply,
                    _ => again.pause().await,
                }
            }
        };
        let within =
            |partition| tokio::time::timeout(self.inner.publish_deadline, status_of(partition));
        let replies = try_join_all((0..self.partitions()).map(within)).await;
        replies.map_err(|_| Error::NotProposed("a partition does not report on its history"))
    }
}
