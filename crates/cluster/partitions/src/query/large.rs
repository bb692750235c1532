//! Bounds the memory of large messages that this node reads from other nodes.
//!
//! Many clients may want one such message at the same moment, and each has its own query. A replica
//! first answers only that the page is large. The node then repeats a few of those queries at a
//! time, and all readers share the first copy that arrives.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use magpie_failpoint::Size;
use magpie_rpc::CallError;
use magpie_state::{DecodeError, PartitionId, Position, Publish};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::shared_records::{SHARED_BYTES_MIN, SharedRecords};

/// A page is large if one of its messages has this size.
pub const LARGE_BYTES_MIN: Size<usize> = Size::new(256 << 10, "queue page", 200);
/// The bytes of large pages that may be on their way to this node. A larger page travels alone.
const IN_TRANSIT_BYTES_MAX: u32 = 8 << 20;

/// The large messages that a node is reading from other nodes, or has read.
pub struct LargeReads {
    in_transit: Semaphore,
    shared: Mutex<HashMap<PartitionId, Arc<SharedRecords>>>,
}

impl Default for LargeReads {
    fn default() -> Self {
        Self {
            in_transit: Semaphore::new(IN_TRANSIT_BYTES_MAX as usize),
            shared: Mutex::default(),
        }
    }
}

impl LargeReads {
    /// Waits for the turn to request a large page. Hold it until the reply is decoded.
    pub async fn turn(&self, page_bytes: u32) -> SemaphorePermit<'_> {
        magpie_failpoint::case!("a large page is read from another node");
        let bytes = page_bytes.min(IN_TRANSIT_BYTES_MAX);
        let turn = self.in_transit.acquire_many(bytes).await;
        turn.expect("the semaphore is never closed")
    }

    /// Decodes the records of a reply. If one of them is worth sharing, none keeps the reply in
    /// memory.
    ///
    /// # Errors
    /// The records are malformed.
    pub fn decode(
        &self,
        partition: PartitionId,
        positions: &[u64],
        records: &Bytes,
    ) -> Result<Vec<(Position, Publish)>, CallError> {
        let malformed = |error: DecodeError| CallError::Failed(Status::internal(error.to_string()));
        let mut rest = records.clone();
        let mut messages = Vec::with_capacity(positions.len());
        let mut ranges = Vec::with_capacity(positions.len());
        for position in positions {
            let start = records.len() - rest.len();
            messages.push((
                Position(*position),
                Publish::decode(&mut rest).map_err(malformed)?,
            ));
            ranges.push(start..records.len() - rest.len());
        }
        if ranges.iter().all(|it| it.len() < SHARED_BYTES_MIN.get()) {
            return Ok(messages);
        }
        let shared = Arc::clone(self.shared.lock().entry(partition).or_default());
        for ((position, publish), range) in messages.iter_mut().zip(ranges) {
            let mut record = if range.len() < SHARED_BYTES_MIN.get() {
                Bytes::copy_from_slice(&records[range])
            } else {
                shared.share(*position, &records[range])
            };
            *publish = Publish::decode(&mut record).map_err(malformed)?;
        }
        Ok(messages)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use bytes::BytesMut;
    use magpie_codec::QoS;

    use super::*;
    use crate::kit::replicas::publish;

    #[test]
    fn replies_share_their_large_messages_and_are_not_kept_in_memory() {
        let sent = [10, 100_000, 20].map(|bytes| {
            publish(
                "backend",
                "firmware",
                QoS::AtLeastOnce,
                vec![7; bytes].into(),
            )
        });
        let reads = LargeReads::default();
        let read = |partition| {
            let mut reply = BytesMut::new();
            sent.iter().for_each(|it| it.encode(&mut reply));
            let reply = reply.freeze();
            let messages = reads.decode(PartitionId(partition), &[1, 2, 3], &reply);
            let messages = messages.unwrap();
            assert!(messages.iter().map(|(_, it)| it).eq(&sent));
            assert!(reply.is_unique());
            assert!(reads.decode(PartitionId(0), &[1, 2, 3, 4], &reply).is_err());
            messages[1].1.message.payload.clone()
        };
        let first = read(0);
        let second = read(0);
        let of_other_partition = read(1);
        assert_eq!(first.as_ptr(), second.as_ptr());
        assert_ne!(first.as_ptr(), of_other_partition.as_ptr());
    }
}
