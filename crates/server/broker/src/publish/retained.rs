//! Stores retained QoS 0 messages, which are delivered before their partition has them and are never acknowledged.
//!
//! The cluster commits them in the background. This module keeps them in order with the client's retained QoS 1 and 2 messages, which take the
//! ordinary path through `publish`.

use magpie_cluster::{Cluster, RetainedSlot, RetainedWrite};
use magpie_codec::TopicName;
use magpie_state::{EncodedRecords, Extensions, PartitionId, PublishHead, Reach};

use super::{Outgoing, Publisher, Submitting};

impl Publisher {
    /// Collects a retained QoS 0 message. It is stored in the background, and its delivery does not wait for that.
    pub(super) fn retain_qos0(
        &mut self,
        cluster: &Cluster,
        partition: PartitionId,
        outgoing: &Outgoing,
    ) {
        let stamp = cluster.retained.hybrid_clock().stamp();
        let seen_index = self.deliverer.positions().last_begun(partition);
        let (_, owner) = self.key_and_owner(outgoing);
        let head = PublishHead {
            client: &self.client,
            epoch: self.epoch,
            qos: outgoing.qos,
            retain: true,
            reach: Reach::RetainedOnly,
            dedup: None,
            key: None,
            owner,
            published_ms: self.published_ms,
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions {
                retained_stamp: Some(stamp),
                seen_index: Some(seen_index),
                ..Extensions::NONE
            },
        };
        let mut record = EncodedRecords::default();
        record.push_publish(&head, &outgoing.message);
        let is_to_will_topic = self.will_topic.as_ref() == Some(&outgoing.message.topic);
        let will = is_to_will_topic.then(|| self.open_will.get_or_insert_default().watch());
        self.retained_qos0.push(RetainedWrite {
            client: self.client.clone(),
            partition,
            topic: outgoing.message.topic.clone(),
            stamp: Some(stamp),
            record,
            will,
        });
    }

    /// Call before submitting a retained QoS 1 or 2 message. It keeps older retained QoS 0 messages of the topic from being stored later and
    /// replacing it.
    pub(super) fn retain_behind(
        &mut self,
        cluster: &Cluster,
        partition: PartitionId,
        topic: &TopicName,
    ) {
        self.retained_qos0.retain(|it| it.topic != *topic);
        cluster.retained.retain_behind(partition, topic);
    }

    /// Notes the partitions of the collected messages and, if `at_once`, hands the messages to the cluster. The returned future resolves when
    /// the cluster has capacity for more.
    pub(super) fn hand_over_retained(
        &mut self,
        cluster: &Cluster,
        at_once: bool,
    ) -> Option<Submitting> {
        for partition in self.retained_qos0.iter().map(|it| it.partition) {
            if !self.retained_partitions.contains(&partition) {
                self.retained_partitions.push(partition);
            }
        }
        if !at_once || self.retained_qos0.is_empty() {
            return None;
        }
        let capacity = cluster.retained.retain(self.retained_qos0.drain(..));
        self.retained_slots.clear();
        capacity
    }

    /// Takes the collected messages of a burst that also has submissions.
    pub(super) fn defer_retained(&mut self, cluster: &Cluster) -> DeferredRetained {
        let messages = std::mem::take(&mut self.retained_qos0);
        let mut guards = std::mem::take(&mut self.retained_slots);
        let guard = |it: &RetainedWrite| cluster.retained.retaining(it.partition, &it.topic);
        guards.extend(messages.iter().map(guard));
        DeferredRetained {
            cluster: cluster.clone(),
            messages,
            _guards: guards,
        }
    }

    /// Resolves when the client's retained QoS 0 messages are committed. A newer connection of the client must not act before that.
    pub(crate) fn settle_retained(&mut self, cluster: &Cluster) -> Option<Submitting> {
        drop(self.hand_over_retained(cluster, true));
        let partitions = std::mem::take(&mut self.retained_partitions);
        (!partitions.is_empty()).then(|| cluster.retained.retained_by(partitions))
    }
}

/// Retained QoS 0 messages that must follow the submissions of their burst. Dropping this hands them to the cluster, so they are stored even if the
/// connection closes before those submissions are queued.
pub(super) struct DeferredRetained {
    cluster: Cluster,
    messages: Vec<RetainedWrite>,
    /// The messages are already delivered, so these guards make a SUBSCRIBE wait for them.
    _guards: Vec<RetainedSlot>,
}

impl Drop for DeferredRetained {
    fn drop(&mut self) {
        if !self.messages.is_empty() {
            // No backpressure is needed: either the queue has just accepted the submissions, or the connection has closed.
            drop(self.cluster.retained.retain(self.messages.drain(..)));
        }
    }
}
