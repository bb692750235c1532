//! Hands the cluster a copy of each QoS 0 message that a history rule or a sink stores. The delivery
//! of the message does not wait for the copy, and does not depend on it.

use std::sync::Arc;

use magpie_cluster::Cluster;
use magpie_codec::QoS;
use magpie_state::{Extensions, PublishHead, Reach};

use super::{Outgoing, Publisher, Submitting};
use crate::delivery::subscribers::TopicMatch;

impl Publisher {
    /// Returns the subscribers again. A replay that has subscribed since they were `found` may count
    /// on the live delivery of this message.
    #[inline(never)]
    pub(super) fn store_qos0(
        &mut self,
        cluster: &Cluster,
        found: &TopicMatch,
        outgoing: &Outgoing,
    ) -> Arc<TopicMatch> {
        let message = &*outgoing.message;
        if outgoing.retain {
            let slot = cluster.retained.retaining(found.partition, &message.topic);
            self.retained_slots.push(slot);
        }
        let head = PublishHead {
            client: &self.client,
            epoch: self.epoch,
            qos: QoS::AtMostOnce,
            retain: outgoing.retain,
            reach: Reach::ArchiveOnly,
            published_ms: self.published_ms,
            dedup: None,
            key: None,
            owner: None,
            original: None,
            condition: None,
            is_exempt: outgoing.is_exempt,
            extensions: Extensions::NONE,
        };
        let copies = &mut self.stored_qos0;
        let rules = found.routes.qos0_rules;
        self.published_ms = (cluster.qos0).store(found.partition, &head, message, rules, copies);
        self.deliverer.find_routed(&message.topic, cluster)
    }

    /// Extends the end of a burst by a pause, so that the next burst does not overflow a buffer.
    #[cold]
    pub(super) fn pace_qos0(
        &mut self,
        cluster: &Cluster,
        submitting: Option<Submitting>,
    ) -> Submitting {
        let capacity = cluster.qos0.capacity_for(&mut self.stored_qos0);
        Box::pin(async move {
            if let Some(submitting) = submitting {
                submitting.await;
            }
            capacity.await;
        })
    }

    /// Resolves when the copies are committed or lost. Whatever must be stored after them waits for
    /// that: the will, the client's next connection, and the next request of an HTTP client.
    pub(crate) fn settle_qos0(&self, cluster: &Cluster) -> Option<Submitting> {
        let copies = &self.stored_qos0;
        (!copies.are_settled()).then(|| cluster.qos0.flush_copies(copies))
    }
}
