//! Lists and removes retained messages for operators. Removals take the same replicated path as the messages of clients.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_codec::{Message, QoS, Text, TopicFilter, TopicName};
use magpie_partitions::Error;
use magpie_state::{LogMessage, PartitionId, Publish, Reach, Record};

use super::Retained;

/// The most messages in one list.
const ROWS_MAX: usize = 1000;

impl Retained {
    /// The filter for a [`list`](Self::list) of all topics. Unlike `#`, it includes those that
    /// begin with `$`.
    pub fn every_topic() -> TopicFilter {
        TopicFilter::from_static(super::read::EVERY_TOPIC)
    }

    /// Lists up to `limit` (at most 1000) retained messages whose topics match `filter` and sort after `after`, ordered by topic, and
    /// returns whether there may be more. The result includes messages published before this call, at any QoS.
    ///
    /// Only what `keep` returns stays in memory. On a node without replicas, the payloads could fill it.
    ///
    /// # Errors
    /// As [`page`](Self::page).
    pub fn list<'a, T: Send + 'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: Option<&'a TopicName>,
        limit: usize,
        keep: fn(&LogMessage) -> T,
    ) -> BoxFuture<'a, Result<(Vec<T>, bool), Error>> {
        self.list_within(filter, after, limit, usize::MAX, keep)
    }

    /// As [`list`](Self::list), with at most `bytes_max` of messages unless the first one is larger.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub fn list_within<'a, T: Send + 'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: Option<&'a TopicName>,
        limit: usize,
        bytes_max: usize,
        keep: fn(&LogMessage) -> T,
    ) -> BoxFuture<'a, Result<(Vec<T>, bool), Error>> {
        Box::pin(async move {
            let limit = limit.clamp(1, ROWS_MAX);
            let settled = self.settle(std::slice::from_ref(filter)).await;
            let limits = (limit, bytes_max / settled.len().max(1));
            let asked = settled.into_iter().map(|(partition, index)| {
                self.retained_of(partition, index, filter, after, limits, keep)
            });
            let (mut all, mut ends) = (Vec::new(), Vec::new());
            for (items, has_more) in futures::future::try_join_all(asked).await? {
                ends.extend(items.last().filter(|_| has_more).map(|it| it.0.clone()));
                all.extend(items);
            }
            all.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            // Behind this topic, a partition has messages that were not read.
            let end = ends.into_iter().min();
            let mut bytes = 0usize;
            let fitting = all.iter().take(limit).take_while(|(topic, size, _)| {
                let is_first = bytes == 0;
                bytes = bytes.saturating_add(*size);
                (is_first || bytes <= bytes_max) && end.as_ref().is_none_or(|end| topic <= end)
            });
            let count = fitting.count();
            let has_more = end.is_some() || count < all.len();
            Ok((
                all.into_iter().take(count).map(|it| it.2).collect(),
                has_more,
            ))
        })
    }

    /// Reads pages until they reach one of the limits. Each item has its topic and its size.
    async fn retained_of<T>(
        &self,
        partition: PartitionId,
        at_least: u64,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        (limit, bytes_max): (usize, usize),
        keep: fn(&LogMessage) -> T,
    ) -> Result<(Vec<(TopicName, usize, T)>, bool), Error> {
        let (mut items, mut after, mut bytes) = (Vec::new(), after.cloned(), 0);
        let at_least = self
            .partitions
            .current_index(partition)
            .await?
            .max(at_least);
        loop {
            let page = self
                .page(partition, filter, at_least, after.as_ref())
                .await?;
            for it in page.items.iter().map(|it| &it.item) {
                bytes += it.message.bytes();
                items.push((it.message.topic.compact(), it.message.bytes(), keep(it)));
            }
            after = page.next;
            if after.is_none() || items.len() >= limit || bytes > bytes_max {
                return Ok((items, after.is_some()));
            }
        }
    }

    /// Removes the retained message of a topic.
    ///
    /// # Errors
    /// [`Error::NotProposed`], [`Error::Unknown`], [`Error::Stopping`].
    pub fn clear<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            // [MQTT-3.3.1-6]: an empty payload removes the retained message.
            let message = Arc::new(Message {
                topic: topic.clone(),
                payload: Bytes::new(),
                properties: None,
                stamp: None,
                sender: None,
            });
            let publish = Publish {
                qos: QoS::AtMostOnce,
                retain: true,
                reach: Reach::RetainedOnly,
                ..Publish::from_broker(message)
            };
            if let Ok(filter) = TopicFilter::try_from(topic.as_str().to_owned()) {
                // Commits pending retained writes first, so that none of them restores the message.
                self.settle(&[filter]).await;
            }
            self.commit_removal(topic, Record::Publish(publish)).await?;
            Ok(())
        })
    }

    /// Removes the retained message of a topic if `owner` published it, and returns whether it did.
    ///
    /// # Errors
    /// As [`clear`](Self::clear).
    pub fn erase<'a>(
        &'a self,
        topic: &'a TopicName,
        owner: &'a Text,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let record = Record::EraseRetained {
                topic: topic.clone(),
                owner: owner.clone(),
            };
            self.commit_removal(topic, record).await
        })
    }

    /// Returns false if the partition refused the record.
    async fn commit_removal(&self, topic: &TopicName, record: Record) -> Result<bool, Error> {
        let stream = self.partitions.stream(self.partitions.of_topic(topic));
        stream
            .commit(&[record])
            .await?
            .or(
                "the topic's partition has no leader",
                "the topic's partition did not answer",
            )
            .map(|it| it.is_whole())
    }
}
