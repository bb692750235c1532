//! Measures and selects the topics with kept messages, for the limits by age and size.
//!
//! These visit every topic that a filter may match, in steps, and release the index lock in between.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;

use magpie_codec::{TopicFilter, TopicName};
use magpie_state::Position;

use super::topic_index::KeptTopic;
use super::{PartitionIndex, Waiting};

impl PartitionIndex {
    /// Bytes of the kept messages that a filter matches; without one, of all.
    pub async fn kept_bytes_of(&self, filter: Option<&TopicFilter>) -> io::Result<u64> {
        self.follow(self.group.applied()).await?;
        if filter.is_none() {
            return Ok(self.followed.lock().index.kept_bytes());
        }
        let mut bytes = 0;
        self.visit_kept(filter, |topic| bytes += topic.bytes).await;
        Ok(bytes)
    }

    /// As [`kept_bytes_of`](Self::kept_bytes_of), if they exceed `limit`. No topic is visited while all kept messages together do not.
    pub async fn kept_bytes_above(
        &self,
        filter: Option<&TopicFilter>,
        limit: u64,
    ) -> io::Result<Option<u64>> {
        if self.kept_bytes_of(None).await? <= limit {
            return Ok(None);
        }
        Ok(Some(self.kept_bytes_of(filter).await?).filter(|it| *it > limit))
    }

    /// The topics with kept messages that match `filter`, in no order. Of more than `count_max`, it
    /// returns those with the most bytes.
    pub async fn heaviest_topics(
        &self,
        filter: Option<&TopicFilter>,
        count_max: usize,
    ) -> io::Result<Vec<TopicName>> {
        self.follow(self.group.applied()).await?;
        let rank = |topic: &KeptTopic<'_>| Some(Reverse(topic.bytes));
        Ok(self.first_topics(filter, count_max, rank).await)
    }

    /// The oldest `count_max` kept messages up to `upto`, of the `topics_max` matching topics that
    /// have the oldest.
    pub async fn oldest_kept_of(
        &self,
        filter: Option<&TopicFilter>,
        upto: Position,
        count_max: usize,
        topics_max: usize,
    ) -> io::Result<Waiting> {
        self.follow(self.group.applied()).await?;
        if !self.followed.lock().index.has_kept_up_to(upto) {
            return Ok(Waiting::default());
        }
        let rank = |topic: &KeptTopic<'_>| Some(topic.oldest).filter(|it| *it <= upto);
        let topics = self.first_topics(filter, topics_max, rank).await;
        let topics = Vec::from_iter(topics.iter().map(|it| (it, upto)));
        let index = &self.followed.lock().index;
        Ok(index.kept_at(&index.kept_up_to(&topics, Position::START, count_max)))
    }

    /// The `count_max` topics with the lowest ranks, in no order. Those without a rank are left out.
    async fn first_topics<R: Ord>(
        &self,
        filter: Option<&TopicFilter>,
        count_max: usize,
        rank: impl Fn(&KeptTopic<'_>) -> Option<R>,
    ) -> Vec<TopicName> {
        let mut first = BinaryHeap::new();
        let visit = |topic: KeptTopic<'_>| {
            first.extend(rank(&topic).map(|rank| (rank, topic.name.clone())));
            if first.len() > count_max {
                first.pop();
            }
        };
        self.visit_kept(filter, visit).await;
        first.into_iter().map(|(_, name)| name).collect()
    }

    async fn visit_kept(&self, filter: Option<&TopicFilter>, mut visit: impl FnMut(KeptTopic<'_>)) {
        magpie_task::scan(None, |after| {
            let index = &self.followed.lock().index;
            index
                .visit_kept(filter, after.as_ref(), &mut visit)
                .map(Some)
        })
        .await;
    }
}
