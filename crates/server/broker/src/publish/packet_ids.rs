//! Remembers which partition holds the packet id of each inbound QoS 2 message, so that PUBREL releases it there.
//!
//! Until then, the partition uses the id to drop a persistent session's retry. `sessions::persistent` commits the release.

use std::sync::Arc;

use magpie_cluster::{Cluster, Error};
use magpie_codec::PacketId;
use magpie_state::{ClientId, PartitionId};
use tokio::sync::Mutex;

use super::Publisher;

/// The packet ids that a session's earlier connections left unreleased. If the client reuses one, its PUBREL must release it in the abandoned
/// message's partition too. That partition would otherwise drop a later message with the same content as a duplicate.
///
/// They are read at the first PUBREL. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct InheritedIds(Arc<Mutex<Option<Lookup>>>);

/// From [`Sessions::unreleased`](magpie_cluster::Sessions::unreleased). An error closes the
/// connection, so the read is not repeated.
type Lookup = Result<Vec<(PacketId, PartitionId)>, Error>;

impl InheritedIds {
    /// Forgets `packet_id`, and returns the partitions that may hold it.
    pub(crate) async fn take(
        &self,
        cluster: &Cluster,
        client: &ClientId,
        packet_id: PacketId,
    ) -> Result<Vec<PartitionId>, Error> {
        let mut known = self.0.lock().await;
        let lookup = match &mut *known {
            Some(lookup) => lookup,
            unread => unread.insert(cluster.sessions.unreleased(client).await),
        };
        let held = lookup.as_mut().map_err(|it| it.clone())?;
        let holders = held.extract_if(.., |(id, _)| *id == packet_id);
        Ok(holders.map(|(_, partition)| partition).collect())
    }

    /// Whether `packet_id` is known not to be among them.
    fn lack(&self, packet_id: PacketId) -> bool {
        self.0.try_lock().is_ok_and(|known| {
            let unreleased = known.as_ref().and_then(|it| it.as_ref().ok());
            unreleased.is_some_and(|it| it.iter().all(|(id, _)| *id != packet_id))
        })
    }
}

impl Publisher {
    /// Handles a PUBREL: forgets the packet id, and returns the partition that holds it.
    pub(crate) fn take_unreleased(&mut self, packet_id: PacketId) -> Option<PartitionId> {
        let at = self
            .unreleased
            .iter()
            .position(|(id, _)| *id == packet_id)?;
        Some(self.unreleased.swap_remove(at).1)
    }

    /// The packet ids of earlier connections, if `packet_id` may be one of them.
    pub(crate) fn inherited(&mut self, packet_id: PacketId) -> Option<InheritedIds> {
        // A session that this connection created has had no other.
        self.session.filter(|it| *it != self.epoch)?;
        let inherited = self.inherited.get_or_insert_default();
        (!inherited.lack(packet_id)).then(|| inherited.clone())
    }
}
