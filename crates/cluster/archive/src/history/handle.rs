//! The [`History`] handle, through which the rest of the node uses message history.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use magpie_codec::{Message, QoS, TopicName};
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::query::RetryPause;
use magpie_partitions::{Error, Partitions};
use magpie_state::control::ControlCommand;
use magpie_state::{HistoryChange, HistoryRule, PartitionId};
use tokio::sync::Semaphore;

use super::HistoryTasks;
use super::slots::Slots;
use crate::history::read::HISTORY_SELECTIONS_MAX;
use crate::replica::Archive;
use crate::{HistoryPage, HistorySelection, SettleQos0, proto};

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

/// Changes the rules of message history, and reads it. Cheap to clone.
#[derive(Clone)]
pub struct History {
    pub(super) partitions: Partitions,
    pub(super) control: ControlGroup,
    pub(super) members: Members,
    pub(super) slots: Arc<Slots>,
    settle_qos0: SettleQos0,
    /// One merge, copy or scrub runs at a time on a node, which bounds their disk space and their effect on the log's writes.
    pub rewrites: Arc<Semaphore>,
}

impl History {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, settle_qos0: SettleQos0) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            slots: Slots::new(usize::MAX),
            settle_qos0,
            rewrites: Arc::new(Semaphore::new(1)),
        }
    }

    /// A handle that runs at most so many reads at a time from each node, including this one.
    pub fn limited_to(&self, reads: usize) -> Self {
        Self {
            slots: Slots::new(reads),
            ..self.clone()
        }
    }

    /// Starts the merges and repairs of the local replicas' history. They also run below the floor
    /// of the data format, because a member is removed only if the others have all history.
    pub fn tend_replicas(&self) {
        magpie_task::spawn(self.tasks().tend());
    }

    /// Starts the expiry and the verification of history.
    pub fn start(&self) {
        self.tasks().start();
    }

    fn tasks(&self) -> HistoryTasks {
        HistoryTasks {
            partitions: self.partitions.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
            rewrites: Arc::clone(&self.rewrites),
        }
    }

    /// Whether this node knows any history rule. Costs one atomic load.
    pub fn has_rules(&self) -> bool {
        self.control.has_history_rules()
    }

    /// The history rules as this node knows them.
    pub fn rules(&self) -> Vec<HistoryRule> {
        self.control.state(|state| state.history().rules.clone())
    }

    /// For a message that claims to be an edit or a delete and is not verified: the edit window of its topic, in seconds. `None` means that
    /// the message cannot be verified, because it makes no claim or no rule enables edits.
    #[inline]
    pub fn edit_window_s(&self, message: &Message) -> Option<u64> {
        let window = || {
            self.control
                .state(|state| HistoryRule::edit_window_s(&state.history().rules, &message.topic))
        };
        message.has_unverified_amendment().then(window)?
    }

    /// Whether receivers would take a message for an edit or a delete, although nobody has verified
    /// it. A stored one must reach them [without the claim](Message::without_amendment).
    ///
    /// Without an edit window, the ids of other clusters and of applications are ordinary values.
    #[inline]
    pub fn has_false_claim(&self, message: &Message) -> bool {
        message.has_unverified_amendment()
            && (message.claims_id_of(self.control.id_scheme())
                || self.edit_window_s(message).is_some())
    }

    /// The reason why the restrictions of a rule refuse a client's message, if they do.
    #[inline]
    pub fn objection(&self, message: &Message, qos: QoS, retain: bool) -> Option<&'static str> {
        if !self.has_rules() {
            return None;
        }
        let objection = |rule: &HistoryRule| {
            let why = rule
                .restrictions
                .objection(qos, retain, message.expiry_interval_s());
            why.filter(|_| rule.filter.matches(&message.topic))
        };
        self.control
            .restricting_rules(|rules| rules.iter().find_map(objection))
    }

    /// Whether a rule that this node knows announces the erasures of a topic.
    pub fn announces_erasures(&self, topic: &TopicName) -> bool {
        let announces = |rule: &HistoryRule| rule.announces_erasures && rule.filter.matches(topic);
        self.control
            .state(|state| state.history().rules.iter().any(announces))
    }

    /// Sets or removes a history rule, and returns when the change is in force in every partition.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason; [`Error::TooNew`]; [`Error::NotProposed`]; [`Error::Unknown`], after which the change may still take effect.
    pub fn change(&self, change: HistoryChange) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let control = &self.control;
            self.partitions.outages().check_all()?;
            (self.settle_qos0)().await;
            let index = control.commit(ControlCommand::History(change)).await?;
            let in_force = async {
                control.wait_applied(index).await;
                self.history_status(control.state(|state| state.history().revision))
                    .await
            };
            let done =
                tokio::time::timeout(self.partitions.config.publish_deadline, in_force).await;
            (self.settle_qos0)().await;
            match done {
                Ok(Ok(_)) => Ok(()),
                // The change is committed, whichever wait has failed.
                _ => Err(Error::Unknown(
                    "a partition has not taken the history rules yet",
                )),
            }
        })
    }

    /// The free space that this node's disk lacks for all history rules and sinks to use their whole budgets, if it lacks any.
    pub fn disk_shortfall(&self) -> Option<u64> {
        let groups = &self.partitions.groups;
        let budgets: Vec<u64> = self.control.state(|state| {
            let rules = state.history().rules.iter().map(|it| it.bytes_max);
            rules
                .chain(state.sinks().sinks.iter().map(|it| it.bytes_max))
                .collect()
        });
        let share = budgets.into_iter().fold(0, u64::saturating_add)
            / u64::from(self.partitions.count().max(1));
        let growth = groups.partitions().into_iter().map(|(partition, _)| {
            let all = Archive::of(groups, partition)
                .map(|it| it.all())
                .unwrap_or_default();
            let sizes = all
                .iter()
                .map(|it| it.series.view().runs().map(|run| run.bytes).sum::<u64>());
            share.saturating_sub(sizes.sum())
        });
        let disk = rustix::fs::statvfs(&self.partitions.config.data_dir).ok()?;
        let needed = growth.fold(DISK_RESERVE_BYTES, u64::saturating_add);
        needed.checked_sub(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// The history rules with their sizes, as the partitions' leaders report them.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not respond.
    pub fn usage(&self) -> BoxFuture<'_, Result<Vec<HistoryUsage>, Error>> {
        Box::pin(async move {
            let rules = self.control.state(|state| state.history().clone());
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

    /// An index for [`read_upto`](Self::read_upto) that includes every message that was acknowledged before this call.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the partition has no leader.
    pub async fn index(&self, partition: PartitionId) -> Result<u64, Error> {
        let index = self.partitions.read_indexes(partition).ask().await;
        let why = "history cannot be read: the partition has no leader";
        index.ok_or_else(|| self.partitions.outages().explain(partition, why))
    }

    /// Reads one page for each selection. They include every message that was acknowledged before this call.
    ///
    /// # Errors
    /// Those of [`index`](Self::index) and [`read_upto`](Self::read_upto).
    pub async fn read(
        &self,
        partition: PartitionId,
        selections: &[HistorySelection],
    ) -> Result<Vec<HistoryPage>, Error> {
        self.read_upto(partition, self.index(partition).await?, selections)
            .await
    }

    /// Reads one page for each selection, up to `index`.
    ///
    /// # Errors
    /// [`Error::Full`] for too many selections; [`Error::NotProposed`] if no replica has the range.
    /// [`Error::Refused`] if this node stays at its [limit](Self::limited_to).
    pub fn read_upto<'a>(
        &'a self,
        partition: PartitionId,
        index: u64,
        selections: &'a [HistorySelection],
    ) -> BoxFuture<'a, Result<Vec<HistoryPage>, Error>> {
        Box::pin(async move {
            if selections.len() > HISTORY_SELECTIONS_MAX {
                return Err(Error::Full("too many topics in one read of history"));
            }
            let reading = std::pin::pin!(self.read_at(partition, index, selections));
            let reading = self.partitions.outages().during(partition, reading);
            let pages =
                tokio::time::timeout(self.partitions.config.publish_deadline, reading).await;
            let mut pages = pages.map_err(|_| {
                Error::NotProposed("history cannot be read: no reachable replica has this range")
            })???;
            for it in pages
                .iter_mut()
                .flat_map(|it| &mut it.messages)
                .filter(|it| self.has_false_claim(&it.message))
            {
                it.message = it.message.without_amendment().into();
            }
            Ok(pages)
        })
    }

    /// The report of each partition's leader, once it has at least this revision of the rules.
    async fn history_status(&self, revision: u64) -> Result<Vec<proto::HistoryStatusReply>, Error> {
        self.partitions.outages().check_all()?;
        let status_of = async |partition: u16| {
            let request = proto::HistoryStatusRequest {
                partition: partition.into(),
                counts_awaited: false,
            };
            let mut again = RetryPause::new(&self.partitions.leaders);
            loop {
                match self
                    .partitions
                    .calls
                    .leader(PartitionId(partition), request, STATUS_WITHIN)
                    .await
                {
                    Ok(reply) if reply.revision >= revision => return reply,
                    _ => again.pause().await,
                }
            }
        };
        let within = |partition| {
            tokio::time::timeout(
                self.partitions.config.publish_deadline,
                status_of(partition),
            )
        };
        let replies = try_join_all((0..self.partitions.count()).map(within)).await;
        replies.map_err(|_| Error::NotProposed("a partition does not report on its history"))
    }
}
