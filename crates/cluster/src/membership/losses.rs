//! How the leader of a partition removes messages for a limit, and has them counted for the sessions that waited for them.
//!
//! The partitions of sessions are told by the outbox, topic by topic. Each topic takes a look at all subscriptions that match it, on every
//! replica, so one command tells of few. The command that removes tells of the first; commands that remove nothing tell of the rest.

use std::time::Duration;

use magpie_state::partition::{PartitionCommand, PartitionState};
use magpie_state::{LostTopic, PartitionId, Position};
use tokio::time::Instant;

use crate::Config;
use crate::duty::{Partition, propose};
use crate::index::Waiting;

/// Part of a limit by bytes that goes with what is over it, so that not every message takes a command.
const LOSE_PART: u64 = 16;
/// Topics that one command tells of, and bytes of their names, but for the name that reaches it.
const STEP_TOPICS_MAX: usize = 32;
const STEP_BYTES_MAX: usize = 64 << 10;
/// Sessions are told while no more than this part of the outbox is taken: wills and events come first.
const OUTBOX_PART: u64 = 4;
/// The log is not trimmed while sessions are told. So that takes as long as the log is kept at most, or this long if that is less.
const TELL_WITHIN_MIN: Duration = Duration::from_secs(10);

/// What messages are lost to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Limit {
    /// `message_hold_bytes`.
    Room,
    /// `message_hold_age`, or the age of a rule.
    Age,
    /// The bytes of a rule.
    Bytes,
}

impl Limit {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Room => "room",
            Self::Age => "age",
            Self::Bytes => "bytes",
        }
    }
}

/// A partition that this node leads, and that limits take messages from.
pub(super) struct Losses<'a> {
    pub(super) partition: PartitionId,
    pub(super) group: &'a Partition,
    pub(super) config: &'a Config,
}

impl Losses<'_> {
    /// Removes the messages of `lost` by the command that `removal` makes of what it is to tell. Gives their number; `None`: perhaps they stay.
    pub(super) async fn remove(
        &self,
        limit: Limit,
        lost: Vec<LostTopic>,
        removal: impl FnOnce(Vec<LostTopic>) -> PartitionCommand,
    ) -> Option<u64> {
        let messages = messages_of(&lost);
        let mut steps = in_steps(lost);
        let command = removal(steps.next().unwrap_or_default());
        propose(self.group, &command).await?;
        count(self.partition, limit, messages);
        let untold = self.tell(steps).await;
        if untold > 0 {
            count_untold(self.partition, untold);
            tracing::warn!(partition = %self.partition, untold, "lost messages are not counted for their sessions: they were too many, or a partition has no leader");
        }
        Some(messages)
    }

    /// Gives the number of messages that sessions may not have been told of. Nothing is told again: it would be counted twice.
    async fn tell(&self, mut steps: impl Iterator<Item = Vec<LostTopic>>) -> u64 {
        let deadline = Instant::now() + self.config.log_retain.max(TELL_WITHIN_MIN);
        let room = self.config.outbox_bytes_max / OUTBOX_PART;
        let mut untold = 0;
        while untold == 0
            && Instant::now() < deadline
            && self.group.with_state(PartitionState::outbox_bytes) <= room
            && let Some(told) = steps.next()
        {
            let (positions, messages) = (Vec::new(), messages_of(&told));
            let command = PartitionCommand::LoseAt { positions, told };
            if propose(self.group, &command).await.is_none() {
                untold = messages;
            }
        }
        untold + steps.map(|step| messages_of(&step)).sum::<u64>()
    }
}

/// Bytes that are to go, if more are kept than the limit.
pub(super) fn excess(kept: u64, limit: u64) -> Option<u64> {
    (kept > limit).then(|| kept - limit + limit / LOSE_PART)
}

/// What sessions are told of messages that are lost.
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

/// Cuts topics into what one command each tells of.
fn in_steps(topics: Vec<LostTopic>) -> impl Iterator<Item = Vec<LostTopic>> {
    let mut topics = topics.into_iter();
    std::iter::from_fn(move || {
        let (mut step, mut bytes) = (Vec::new(), 0);
        while step.len() < STEP_TOPICS_MAX
            && bytes < STEP_BYTES_MAX
            && let Some(lost) = topics.next()
        {
            bytes += lost.topic.as_str().len();
            step.push(lost);
        }
        (!step.is_empty()).then_some(step)
    })
}

fn messages_of(topics: &[LostTopic]) -> u64 {
    topics.iter().map(|topic| topic.messages).sum()
}

/// The counters of a partition are there before the first message is lost: alerts on an increase would miss it.
pub(super) fn begin_to_count(partition: PartitionId) {
    for limit in [Limit::Room, Limit::Age, Limit::Bytes] {
        count(partition, limit, 0);
    }
    count_untold(partition, 0);
}

fn count(partition: PartitionId, limit: Limit, lost: u64) {
    let labels = [
        ("partition", partition.to_string()),
        ("limit", limit.name().to_owned()),
    ];
    metrics::counter!("magpie_messages_lost_total", &labels).increment(lost);
}

fn count_untold(partition: PartitionId, untold: u64) {
    let labels = [("partition", partition.to_string())];
    metrics::counter!("magpie_messages_lost_untold_total", &labels).increment(untold);
}

#[cfg(test)]
mod tests {
    use magpie_codec::{Text, TopicName};

    use super::*;

    fn lost_of(names: impl Iterator<Item = String>) -> Vec<LostTopic> {
        let lost = names.map(|name| LostTopic {
            topic: TopicName::try_from(Text::try_from(name).unwrap()).unwrap(),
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
            let steps: Vec<_> = in_steps(topics.clone()).collect();
            assert_eq!(steps.iter().map(Vec::len).collect::<Vec<_>>(), expected);
            assert_eq!(steps.concat(), topics);
        }
    }
}
