//! Drops messages that exceed a limit, and adds them to the loss counts of the sessions that they were queued for.
//!
//! The partition leader reports losses to the sessions' partitions through the outbox, per topic. For each topic, every replica scans all
//! matching subscriptions, so one command reports only a few topics. The command that removes the messages reports the first topics;
//! further commands, which remove nothing, report the rest. The callers choose which messages to drop.
//!
//! These counts are estimates. The flag that clients rely on is set beforehand, by `loss_flags`.

use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::Config;
use magpie_partitions::index::Waiting;
use magpie_partitions::outages::Outages;
use magpie_partitions::replica_task::{Partition, propose, uncancelled};
use magpie_state::partition::PartitionCommand;
use magpie_state::{LostTopic, PartitionId, Position};
use tokio::time::Instant;

const LOG: &str = "magpie_cluster::queued::eviction";

/// An eviction frees an extra 1/`LOSE_PART` of the size limit, so that not every new message needs a command.
const LOSE_PART: u64 = 16;
/// The most topics and bytes that one command reports. The last topic may exceed the byte limit.
const STEP_TOPICS_MAX: usize = 32;
const STEP_BYTES_MAX: usize = 64 << 10;
/// Loss reports fill at most 1/`OUTBOX_PART` of the outbox. The rest is reserved for Will Messages and events.
const OUTBOX_PART: u64 = 4;
/// The log is not trimmed while losses are reported, so a round stops reporting after `log_retain` or this time, whichever is longer.
const TELL_WITHIN_MIN: Duration = Duration::from_secs(10);

/// The limit that caused a loss, or the damage.
#[derive(Debug, Clone, Copy)]
pub(super) enum Limit {
    /// `message_hold_bytes`.
    Room,
    /// `message_hold_age`, or the `age` of a retention rule.
    Age,
    /// The `bytes` of a retention rule.
    Bytes,
    /// No replica has an intact copy.
    Damage,
}

impl Limit {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Room => "room",
            Self::Age => "age",
            Self::Bytes => "bytes",
            Self::Damage => "damage",
        }
    }
}

/// One round of eviction in a partition that this node leads.
#[derive(Clone)]
pub(super) struct Eviction {
    pub(super) partition: PartitionId,
    /// The cluster's partition count. Every partition receives each loss report.
    pub(super) partitions: u16,
    pub(super) group: Partition,
    pub(super) config: Arc<Config>,
    pub(super) outages: Outages,
    pub(super) began: Instant,
}

impl Eviction {
    /// Removes the messages of `lost`, whose sessions the caller has [flagged](Self::flag_sessions).
    /// `removal` builds the command from the topics that it is to report. `log` gets the number of messages.
    /// Returns `None` if the command may not have committed.
    pub(super) async fn remove(
        &self,
        limit: Limit,
        lost: Vec<LostTopic>,
        removal: impl FnOnce(Vec<LostTopic>) -> PartitionCommand + Send + 'static,
        log: impl FnOnce(u64) + Send + 'static,
    ) -> Option<()> {
        let this = self.clone();
        uncancelled(async move { this.commit(limit, lost, removal).await.map(log) }).await
    }

    async fn commit(
        &self,
        limit: Limit,
        lost: Vec<LostTopic>,
        removal: impl FnOnce(Vec<LostTopic>) -> PartitionCommand,
    ) -> Option<u64> {
        let messages = messages_of(&lost);
        let mut steps = steps_to_tell(lost).take_while(|step| self.has_room_for(step));
        let first = steps.next().unwrap_or_default();
        let left = messages - messages_of(&first);
        propose(&self.group, &removal(first)).await?;
        count(self.partition, limit, messages);
        let untold = left - self.tell(steps).await;
        if untold > 0 {
            count_untold(self.partition, untold);
            tracing::warn!(target: LOG, partition = %self.partition, untold, "some lost messages are missing from the counts of their sessions; check that all partitions have a leader, or raise cluster.outbox_bytes_max and cluster.log_retain");
        }
        Some(messages)
    }

    /// Counts dropped messages whose sessions are unknown.
    pub(super) fn count_unattributed(&self, messages: u64) {
        count(self.partition, Limit::Room, messages);
        count_untold(self.partition, messages);
    }

    /// Proposes the loss reports and returns how many messages they cover. A failed step is not retried, because it could be counted twice.
    async fn tell(&self, steps: impl Iterator<Item = Vec<LostTopic>>) -> u64 {
        let within = self.config.settings.get().log_retain.max(TELL_WITHIN_MIN);
        let mut messages = 0;
        for lost in steps.take_while(|_| self.began.elapsed() < within) {
            let (positions, more) = (Vec::new(), messages_of(&lost));
            let command = PartitionCommand::Evict { positions, lost };
            if propose(&self.group, &command).await.is_none() {
                break;
            }
            messages += more;
        }
        messages
    }

    fn has_room_for(&self, step: &[LostTopic]) -> bool {
        self.outbox_bytes_of(step) <= self.outbox_space()
    }

    /// The bytes that a report takes in the outbox, with its copies for all partitions.
    pub(super) fn outbox_bytes_of(&self, step: &[LostTopic]) -> u64 {
        step.iter().map(bytes_of).sum::<usize>() as u64 * u64::from(self.partitions)
    }

    /// The bytes that further reports may take in the outbox.
    pub(super) fn outbox_space(&self) -> u64 {
        let bytes_max = self.config.settings.get().outbox_bytes_max.as_u64() / OUTBOX_PART;
        bytes_max.saturating_sub(self.group.with_state(|it| it.outbox().bytes()))
    }
}

/// The bytes to drop, including the margin, if `kept` exceeds `limit`.
pub(super) fn excess(kept: u64, limit: u64) -> Option<u64> {
    (kept > limit).then(|| kept - limit + limit / LOSE_PART)
}

/// Summarizes lost messages per topic, for the loss reports.
pub(super) fn by_topic(lost: &Waiting) -> Vec<LostTopic> {
    let none_yet = lost.topics.iter().map(|topic| LostTopic {
        topic: topic.clone(),
        first: Position(u64::MAX),
        last: Position::START,
        messages: 0,
    });
    let mut topics: Vec<LostTopic> = none_yet.collect();
    for message in &lost.messages {
        let topic = &mut topics[message.topic as usize];
        topic.first = topic.first.min(message.position);
        topic.last = message.position;
        topic.messages += 1;
    }
    topics
}

/// Splits the topics into batches, one per command.
pub(super) fn steps_to_tell(topics: Vec<LostTopic>) -> impl Iterator<Item = Vec<LostTopic>> {
    let mut topics = topics.into_iter();
    std::iter::from_fn(move || {
        let (mut step, mut bytes) = (Vec::new(), 0);
        while step.len() < STEP_TOPICS_MAX
            && bytes < STEP_BYTES_MAX
            && let Some(lost) = topics.next()
        {
            bytes += bytes_of(&lost);
            step.push(lost);
        }
        (!step.is_empty()).then_some(step)
    })
}

/// An upper estimate of the topic's encoded size in a command.
fn bytes_of(lost: &LostTopic) -> usize {
    lost.topic.as_str().len() + size_of::<LostTopic>()
}

fn messages_of(topics: &[LostTopic]) -> u64 {
    topics.iter().map(|topic| topic.messages).sum()
}

/// Registers a partition's counters at zero. Otherwise an alert on their increase would miss the first loss.
pub(super) fn begin_to_count(partition: PartitionId) {
    for limit in [Limit::Room, Limit::Age, Limit::Bytes, Limit::Damage] {
        count(partition, limit, 0);
    }
    count_untold(partition, 0);
}

fn count(partition: PartitionId, limit: Limit, lost: u64) {
    magpie_metrics::MESSAGES_LOST_TOTAL
        .with(partition.to_string(), limit.name())
        .increment(lost);
}

fn count_untold(partition: PartitionId, untold: u64) {
    magpie_metrics::MESSAGES_LOST_UNTOLD_TOTAL
        .with(partition.to_string())
        .increment(untold);
}

#[cfg(test)]
mod tests {
    use magpie_codec::TopicName;

    use super::*;

    fn lost_of(names: impl Iterator<Item = String>) -> Vec<LostTopic> {
        let lost = names.map(|name| LostTopic {
            topic: TopicName::try_from(name).expect("a topic name"),
            first: Position::at(1, 0),
            last: Position::at(1, 0),
            messages: 1,
        });
        lost.collect()
    }

    #[test]
    fn every_topic_is_in_one_step_and_no_step_is_large() {
        let short = lost_of((0..65).map(|number| format!("inbox/{number}")));
        let long = lost_of((0..5).map(|number| format!("{number}").repeat(40_000)));
        for (topics, expected) in [(short, [32, 32, 1]), (long, [2, 2, 1])] {
            let steps: Vec<_> = steps_to_tell(topics.clone()).collect();
            assert_eq!(steps.iter().map(Vec::len).collect::<Vec<_>>(), expected);
            assert_eq!(steps.concat(), topics);
        }
    }
}
