//! The definitions of sinks, which the control group owns. Each partition's leader copies the [part](SinkRules) that decides what a sink
//! collects into its log; destinations and their secrets stay here.

use std::fmt;

use magpie_codec::TopicFilter;
use serde::{Deserialize, Serialize};

use crate::partition::{SinkRule, SinkRules};
use crate::{PartitionId, Version, partition_of};

/// The most sinks in a cluster. Each has its own files in every partition, and its own connections on every node.
pub const SINKS_MAX: usize = 16;
/// The most filters of one sink.
pub const SINK_FILTERS_MAX: usize = 32;
/// The default budget of a backlog.
pub const SINK_BYTES_DEFAULT: u64 = 1 << 30;
/// The least budget of a backlog.
pub const SINK_BYTES_MIN: u64 = 64 << 10;

/// Marks the id of a sink's [companion](Sink::companion_id).
const COMPANION: u64 = 1 << 62;
/// The budget for dead letters is by default that of the backlog divided by this.
const DEAD_LETTER_DIVISOR: u64 = 4;

/// All sinks, at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sinks {
    /// Rises with every change.
    pub revision: u64,
    /// The sinks, oldest first.
    pub sinks: Vec<Sink>,
}

/// Sends the QoS 1 and 2 messages that match its filters to a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sink {
    /// The revision that created it. A sink that is removed and added again has a new id, and none of the old backlog.
    pub id: u64,
    /// The revision of the operator's last change.
    pub revision: u64,
    /// Unique in the cluster.
    pub name: String,
    /// Topic filters without `$share`.
    pub filters: Vec<String>,
    /// The receiver.
    pub destination: SinkDestination,
    /// The budget of one copy of its backlog, over all partitions.
    pub bytes_max: u64,
    /// The topic for messages that the receiver rejects.
    pub dead_letter_topic: String,
    /// Its first message.
    pub start: SinkStart,
    /// When it was created, in Unix milliseconds.
    pub created_ms: u64,
    /// A paused sink collects messages, but sends none.
    pub pause: Option<SinkPause>,
    /// A suspended sink has exceeded its budget. It sends its backlog, but collects no new messages.
    pub is_suspended: bool,
    /// Whether it gets the QoS 0 messages too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stores_qos0: bool,
    /// The [budget for its dead letters](Self::dead_letter_budget), unless it has the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_letter_bytes: Option<u64>,
    /// Whether its dead letters have exceeded their budget, so that new ones are not kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_letters_full: bool,
    /// The time of its suspensions since an operator last resumed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<SinkGap>,
}

/// Contains all messages that a sink has missed. Both times are in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkGap {
    /// No message that was published before this time is missing.
    pub from_ms: u64,
    /// When it began to collect again; `None` while it is suspended.
    pub to_ms: Option<u64>,
}

/// The description of a receiver, which this crate does not interpret. It contains secrets, so `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkDestination(pub Vec<u8>);

/// Where a sink begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkStart {
    /// With the messages that are published after it was added.
    Now,
    /// With the messages that history has.
    History {
        /// The earliest time of publication, in Unix milliseconds.
        from_ms: u64,
    },
}

/// Why a sink is paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkPause {
    /// An operator paused it.
    Operator,
    /// The cluster was restored. It may be a copy that must not write to the receiver.
    Restored,
    /// It cannot go on without an operator, for this reason.
    Failed(String),
}

/// A change of the sinks. Changes are idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkChange {
    /// Creates a sink. Its id and revision are assigned.
    Add(Box<Sink>),
    /// Replaces the values that are given.
    Update {
        /// The sink's id.
        id: u64,
        /// See [`Sink::destination`].
        destination: Option<SinkDestination>,
        /// See [`Sink::bytes_max`].
        bytes_max: Option<u64>,
        /// See [`Sink::stores_qos0`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stores_qos0: Option<bool>,
        /// See [`Sink::dead_letter_bytes`]. The array lets JSON tell the default from no change.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        dead_letter_bytes: Option<[Option<u64>; 1]>,
    },
    /// Pauses the sink with this id.
    Pause(u64),
    /// Ends the pause and the suspension of the sink with this id.
    Resume(u64),
    /// Removes the sink with this id, and its backlog.
    Remove(u64),
    /// Pauses a sink that cannot go on without an operator.
    Fail {
        /// The [revision](Sink::revision) of the sink that failed. The command has no effect if an operator has changed it since.
        revision: u64,
        /// For the operator.
        reason: String,
    },
    /// Suspends a sink that has exceeded its budget.
    Suspend {
        /// As for [`Fail`](Self::Fail).
        revision: u64,
        /// See [`SinkGap::from_ms`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from_ms: Option<u64>,
    },
    /// Ends the suspension of a sink whose backlog has shrunk. A pause and the gap stay.
    Collect {
        /// As for [`Fail`](Self::Fail).
        revision: u64,
        /// See [`SinkGap::to_ms`].
        now_ms: u64,
    },
    /// Sets [`Sink::are_letters_full`].
    SetLettersFull {
        /// The sink's id.
        id: u64,
        /// The new value.
        is_full: bool,
    },
}

impl Sinks {
    /// Looks up a sink by its name.
    pub fn named(&self, name: &str) -> Option<&Sink> {
        self.sinks.iter().find(|sink| sink.name == name)
    }

    /// Looks up a sink by its id.
    pub fn with_id(&self, id: u64) -> Option<&Sink> {
        self.sinks.iter().find(|sink| sink.id == id)
    }

    /// Looks up the sink that a series of its backlog or of its dead letters belongs to.
    pub fn owner_of(&self, id: u64) -> Option<&Sink> {
        self.with_id(id & !COMPANION)
    }

    /// The part that a partition copies, in a cluster of so many `partitions` with this data format.
    pub fn rules(&self, partition: PartitionId, partitions: u16, format: Version) -> SinkRules {
        let mut rules = Vec::new();
        for sink in &self.sinks {
            rules.push(SinkRule {
                id: sink.id,
                filters: sink.topic_filters().collect(),
                reads_history: sink.start != SinkStart::Now,
                is_suspended: sink.is_suspended,
                stores_qos0: sink.stores_qos0,
            });
            if sink.dead_letter_budget(format) > 0
                && sink.dead_letter_partition(partitions) == partition
            {
                rules.push(SinkRule {
                    id: sink.companion_id(),
                    filters: Vec::from_iter(TopicFilter::try_from(sink.dead_letter_topic.as_str())),
                    reads_history: false,
                    is_suspended: sink.are_letters_full,
                    stores_qos0: false,
                });
            }
        }
        SinkRules {
            revision: self.revision,
            rules,
        }
    }

    /// Returns the reason if the change is refused.
    pub(crate) fn apply(&mut self, change: SinkChange) -> Result<(), String> {
        let next = self.revision + 1;
        match change {
            SinkChange::Add(sink) => self.add(*sink, next)?,
            SinkChange::Update {
                id,
                destination,
                bytes_max,
                stores_qos0,
                dead_letter_bytes,
            } => {
                let sink = self.revise(id, next)?;
                sink.dead_letter_bytes =
                    dead_letter_bytes.map_or(sink.dead_letter_bytes, |[it]| it);
                sink.bytes_max = bytes_max.unwrap_or(sink.bytes_max);
                sink.stores_qos0 = stores_qos0.unwrap_or(sink.stores_qos0);
                if let Some(destination) = destination {
                    sink.destination = destination;
                }
            }
            SinkChange::Pause(id) => self.revise(id, next)?.pause = Some(SinkPause::Operator),
            SinkChange::Resume(id) => {
                let sink = self.revise(id, next)?;
                sink.pause = None;
                sink.is_suspended = false;
                sink.gap = None;
            }
            SinkChange::Remove(id) => self.sinks.retain(|sink| sink.id != id),
            SinkChange::Fail { revision, reason } => {
                if let Some(sink) = self.at_revision(revision) {
                    sink.pause.get_or_insert(SinkPause::Failed(reason));
                }
            }
            SinkChange::Suspend { revision, from_ms } => {
                if let Some(sink) = self.at_revision(revision) {
                    sink.is_suspended = true;
                    let from_ms = sink.gap.map(|it| it.from_ms).or(from_ms);
                    sink.gap = from_ms.map(|from_ms| SinkGap {
                        from_ms,
                        to_ms: None,
                    });
                }
            }
            SinkChange::Collect { revision, now_ms } => {
                if let Some(sink) = self.at_revision(revision).filter(|it| it.is_suspended) {
                    sink.is_suspended = false;
                    sink.gap = Some(SinkGap {
                        // A suspension before data format 10 has no time.
                        from_ms: sink.gap.map_or(sink.created_ms, |it| it.from_ms),
                        to_ms: Some(now_ms),
                    });
                }
            }
            SinkChange::SetLettersFull { id, is_full } => {
                if let Some(sink) = self.sinks.iter_mut().find(|it| it.id == id) {
                    sink.are_letters_full = is_full;
                }
            }
        }
        self.revision = next;
        Ok(())
    }

    fn add(&mut self, sink: Sink, id: u64) -> Result<(), String> {
        let with_id = |id| Sink {
            id,
            revision: id,
            ..sink.clone()
        };
        match self.named(&sink.name) {
            Some(known) if *known == with_id(known.id) => {}
            Some(_) => return Err(format!("a sink named {} exists already", sink.name)),
            None if self.sinks.len() >= SINKS_MAX => {
                return Err(format!(
                    "the limit of {SINKS_MAX} sinks is reached: remove one, or give one sink several filters"
                ));
            }
            None => self.sinks.push(with_id(id)),
        }
        Ok(())
    }

    fn revise(&mut self, id: u64, revision: u64) -> Result<&mut Sink, String> {
        let sink = self.sinks.iter_mut().find(|sink| sink.id == id);
        let sink = sink.ok_or("the sink was removed meanwhile")?;
        sink.revision = revision;
        Ok(sink)
    }

    /// A revision belongs to at most one sink.
    fn at_revision(&mut self, revision: u64) -> Option<&mut Sink> {
        self.sinks.iter_mut().find(|sink| sink.revision == revision)
    }

    pub(crate) fn restore(&mut self) {
        // Partitions of other ages may have other sinks. Their leaders copy only a revision above 0.
        self.revision += 1;
        for sink in &mut self.sinks {
            sink.pause = Some(SinkPause::Restored);
        }
    }
}

impl Sink {
    /// The id of its *companion*: a hidden sink without a receiver, whose backlog is the list of
    /// this sink's dead letters. It exists only in the partition of the dead-letter topic.
    pub const fn companion_id(&self) -> u64 {
        self.id | COMPANION
    }

    /// The partition of its dead letters, among so many.
    pub fn dead_letter_partition(&self, partitions: u16) -> PartitionId {
        partition_of(&self.dead_letter_topic, partitions)
    }

    /// The budget for its dead letters in a cluster with this data format. With 0, none is kept.
    pub fn dead_letter_budget(&self, format: Version) -> u64 {
        if format < Version::DEAD_LETTERS {
            return 0;
        }
        let default = self.bytes_max / DEAD_LETTER_DIVISOR;
        self.dead_letter_bytes.unwrap_or(default)
    }

    /// The parsed [`filters`](Self::filters).
    pub fn topic_filters(&self) -> impl Iterator<Item = TopicFilter> {
        let filters = self.filters.iter();
        filters.filter_map(|it| TopicFilter::try_from(it.as_str()).ok())
    }
}

impl fmt::Debug for SinkDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkDestination").finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;
