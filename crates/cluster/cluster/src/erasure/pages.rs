//! Reads the record of erasures from the partitions, in pages. See ADR 36.

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use magpie_state::{PartitionId, Position, RecordedErasure};

use super::Eraser;
use crate::{Error, proto};

/// Where a page of the record begins. The default is its start.
#[derive(Debug, Clone, Default)]
pub struct RecordCursor {
    /// The partition.
    pub partition: PartitionId,
    /// A place in its record, which only the partition interprets.
    pub after: Bytes,
}

/// Some erasures of one partition.
#[derive(Debug)]
pub struct RecordPage {
    /// The partition.
    pub partition: PartitionId,
    /// The erasures; none only on the last page.
    pub erasures: Vec<RecordedErasure>,
    /// `None` on the last page.
    pub next: Option<RecordCursor>,
}

impl Eraser {
    /// Reads a page of the pending and the recorded erasures. One that is completed while the pages are read may appear in both forms.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not respond.
    pub fn record(&self, mut cursor: RecordCursor) -> BoxFuture<'_, Result<RecordPage, Error>> {
        Box::pin(async move {
            loop {
                let RecordCursor { partition, after } = cursor;
                let request = proto::ErasureRecordRequest {
                    partition: partition.0.into(),
                    after,
                };
                let late = "a partition has no leader; repeat the request";
                let reply = self
                    .partitions
                    .calls
                    .until_leader(partition, request, late)
                    .await?;
                let erasures = RecordedErasure::decode_all(reply.erasures);
                let erasures = erasures.map_err(|_| {
                    Error::NotProposed("a partition's record of erasures is unreadable")
                })?;
                let next = match reply.next {
                    Some(after) => Some(RecordCursor { partition, after }),
                    None => (partition.0 + 1 < self.partitions.count()).then(|| RecordCursor {
                        partition: PartitionId(partition.0 + 1),
                        after: Bytes::new(),
                    }),
                };
                match next {
                    Some(next) if erasures.is_empty() => cursor = next,
                    next => {
                        return Ok(RecordPage {
                            partition,
                            erasures,
                            next,
                        });
                    }
                }
            }
        })
    }

    /// For each partition, the newest erasure of messages that it has neither pending nor in its record.
    pub(crate) async fn unrecorded_erasures(&self) -> Result<Vec<Position>, Error> {
        let all = self
            .partitions
            .all()
            .map(|it| self.erasure_status(it, false));
        Ok(try_join_all(all)
            .await?
            .iter()
            .map(|it| Position(it.unrecorded))
            .collect())
    }
}
