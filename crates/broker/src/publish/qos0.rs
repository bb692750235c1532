//! Hands the cluster a copy of each QoS 0 message that a history rule or a sink stores. The delivery
//! of the message does not wait for the copy, and does not depend on it.

use magpie_cluster::Cluster;
use magpie_codec::{Message, QoS};
use magpie_state::{Extensions, PartitionId, PublishHead, Reach};

use super::{Publisher, Submitting};

impl Publisher {
    #[inline(never)]
    pub(super) fn store_qos0(
        &mut self,
        cluster: &Cluster,
        partition: PartitionId,
        retain: bool,
        is_exempt: bool,
        message: &Message,
    ) {
        let head = PublishHead {
            client: &self.client,
            epoch: self.epoch,
            qos: QoS::AtMostOnce,
            retain,
            reach: Reach::ArchiveOnly,
            published_ms: self.published_ms,
            dedup: None,
            key: None,
            owner: None,
            original: None,
            condition: None,
            is_exempt,
            extensions: Extensions::NONE,
        };
        let copies = &mut self.stored_qos0;
        cluster.qos0.store(partition, &head, message, copies);
    }

    /// Resolves when the copies are committed or lost. The connection must not detach before that,
    /// or its will and the messages of the client's next connection would be stored ahead of them.
    pub(crate) fn settle_qos0(&mut self) -> Option<Submitting> {
        let copies = std::mem::take(&mut self.stored_qos0);
        (!copies.are_settled()).then(|| copies.settled())
    }
}
