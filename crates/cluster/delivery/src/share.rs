//! Shared subscriptions in the replicated class: a partition's leader assigns each message to a member of the share group, and each node reads
//! the assignments for its connections. The replicated state and the wire format call an assignment a *deal*.
//!
//! ```text
//!  log ──► dispatcher (leader) ──► Deal ──► state of every replica ──► assignment tail (each node) ──► connections
//!              ▲                             │        ▲                                                    │
//!              └─ capacity, returned messages┘        └────────── JoinShare, ShareDone, PartShare ─────────┘
//! ```
//!
//! Nodes read assignments from the state, not from the log. A reader asks for the unfinished assignments above the last index that it has seen,
//! which also works after an outage or a snapshot. This module knows no connection; `broker/delivery/share_groups.rs` delivers the messages.

mod assignments;
mod backlog;
mod dispatcher;
mod group_index;
#[cfg(test)]
mod kit;
mod letter_expiry;
pub(crate) mod letters;
mod ordered;
mod pending;
mod queues;
mod status;
pub(crate) mod sweep;
mod tally;
mod windows;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::{QoS, TopicFilter};
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::stream::Rider;
use magpie_partitions::{Committed, Error, Partitions, ShareMember, Submitted};
use magpie_state::{FailureLimits, PartitionId, Record, ShareSession, Version};
use magpie_task::{Backoff, Live, Throttle};
use parking_lot::Mutex;

use crate::queued::Queued;
use crate::tail::Feeds;
pub use assignments::{AssignedMessage, AssignmentTail};
use backlog::Backlogs;
pub use letters::{LetterChoice, LetterCursor, LettersTaken, ShareLetter};
pub use status::{ShareOverview, SharePage, ShareStatus};

/// Dead letters take at most a partition's share of `message_hold_bytes` divided by this, because
/// that limit counts them, and evicts other messages.
const HOLD_DIVISOR: u64 = 4;

/// Joins share groups, and reads and acknowledges what they assign to this node's connections. Cheap to clone.
#[derive(Clone)]
pub struct Shares {
    partitions: Partitions,
    members: Members,
    queued: Queued,
    feeds: Feeds,
    control: ControlGroup,
    /// The measurements of the partitions that this node leads. Each term owns its own.
    backlogs: Arc<Mutex<BTreeMap<PartitionId, Weak<tokio::sync::Mutex<Backlogs>>>>>,
    overview: Arc<Live<ShareOverview>>,
    abandoned_log: Arc<Throttle<PartitionId>>,
}

impl Shares {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, feeds: Feeds) -> Self {
        Self {
            partitions: partitions.clone(),
            members: plane.members.clone(),
            queued: Queued::new(partitions, plane),
            feeds,
            control: plane.control.clone(),
            backlogs: Arc::default(),
            overview: Arc::default(),
            abandoned_log: Arc::default(),
        }
    }

    /// Starts the tasks of the leaders, once the cluster has formed.
    pub fn form(&self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        let this = Arc::new(self.clone());
        groups.lead(stop, Arc::clone(&this), dispatcher::lead);
        groups.lead(
            stop,
            Arc::clone(&this),
            |this, partition, group| async move {
                let expiring = letter_expiry::lead(&group, this.queued.reader(partition));
                tokio::join!(this.measure(partition, &group), expiring);
            },
        );
        magpie_task::spawn(
            stop.clone()
                .run_until_cancelled_owned(async move { this.watch().await }),
        );
    }

    /// The settings for a report of failures; `None` while the data format has no dead letters.
    pub fn failure_limits(&self) -> Option<FailureLimits> {
        let settings = self.partitions.config.settings.get();
        let hold_bytes = settings.message_hold_bytes.as_u64() / u64::from(self.partitions.count());
        let limits = FailureLimits {
            attempts_max: settings.share_attempts_max,
            dead_letter_bytes: settings
                .share_dead_letter_bytes
                .as_u64()
                .min(hold_bytes / HOLD_DIVISOR),
        };
        self.control.allows(Version::DEAD_LETTERS).then_some(limits)
    }

    /// The setting `share_ack_timeout`, unless it is off.
    pub fn ack_timeout(&self) -> Option<Duration> {
        let timeout = self.partitions.config.settings.get().share_ack_timeout;
        (!timeout.is_zero()).then_some(timeout)
    }

    /// Returns a reader of the messages that a partition's share groups assign to this node's connections. Use one per partition.
    pub fn assignments(&self, partition: PartitionId) -> AssignmentTail {
        AssignmentTail::new(partition, self.clone())
    }

    /// Adds the local connection `member` to the share group of `filter`, in every partition that the filter can match. The group receives every
    /// message that commits afterwards. Joining again replaces the QoS. With `in_order`, the group keeps each topic in order from now on.
    ///
    /// # Errors
    /// [`Error::NotProposed`], [`Error::Full`] or [`Error::Stopping`]. The join may still have been committed, so the caller must leave the group.
    /// After [`Error::Unavailable`], all available partitions have committed it.
    pub fn join<'a>(
        &'a self,
        filter: &'a TopicFilter,
        member: ShareMember,
        qos: QoS,
        session: Option<ShareSession>,
        in_order: bool,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let record = [Record::JoinShare {
                filter: filter.clone(),
                member: member.0,
                qos,
                session,
                in_order,
            }];
            let partitions = self.partitions.of_filter(filter).into_iter();
            let joined =
                partitions.map(|partition| self.partitions.stream(partition).commit(&record));
            let mut outcome = Ok(());
            for done in futures::future::join_all(joined).await {
                match done? {
                    Submitted::Committed(committed) => committed.check_growth()?,
                    Submitted::Unavailable(partition) => {
                        outcome = Err(Error::Unavailable(partition))
                    }
                    Submitted::NotProposed | Submitted::NoRoom | Submitted::Unknown => {
                        return Err(Error::NotProposed(
                            "a partition has no leader with a quorum",
                        ));
                    }
                }
            }
            outcome
        })
    }

    /// Lets the node's other batches to `partition` carry completions.
    pub fn carry(&self, partition: PartitionId, completions: Rider) {
        self.partitions.stream(partition).carry(completions);
    }

    /// Commits share group records in `partition` other than joins, and retries until that succeeds; the records are idempotent. Each exception
    /// in the result is a message that was discarded.
    ///
    /// # Errors
    /// [`Error::Stopping`].
    pub fn commit<'a>(
        &'a self,
        partition: PartitionId,
        records: &'a [Record],
    ) -> BoxFuture<'a, Result<Committed, Error>> {
        Box::pin(async move {
            loop {
                let done = self.partitions.stream(partition).commit(records).await;
                if let Submitted::Committed(committed) = done? {
                    return Ok(committed);
                }
                tokio::select! {
                    () = self.partitions.stop.cancelled() => return Err(Error::Stopping),
                    () = Backoff::Background.pause() => {}
                }
            }
        })
    }
}
