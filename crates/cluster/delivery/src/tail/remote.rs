//! The client of a remote tail: reads a partition from its leader, when there is no current local replica or its log has a gap.
//!
//! It keeps the leader up to date with this node's interest. The parent module reopens it after a failure.

use magpie_partitions::Calls;
use magpie_rpc::{Incoming, MESSAGE_BYTES_MAX};
use magpie_state::{NodeId, PartitionId};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::entry::{Entry, Refused};
use super::interest::Interest;
use crate::proto;

/// An open `Tail` call to a leader.
pub(super) struct RemoteTail {
    partition: PartitionId,
    requests: mpsc::Sender<proto::TailRequest>,
    chunks: Incoming<proto::TailChunk>,
    interest: Interest,
    awaited: watch::Receiver<u64>,
    /// Whether the leader needs the changes of the interest.
    is_filtered: bool,
}

/// One response of the leader to a remote tail.
pub(super) struct Chunk {
    pub(super) entries: Vec<Entry>,
    pub(super) upto: u64,
    pub(super) lost: bool,
}

impl RemoteTail {
    /// Opens a tail at index `from`; 0 starts after the leader's last applied entry.
    pub(super) async fn open(
        calls: &Calls,
        partition: PartitionId,
        leader: NodeId,
        from: u64,
        everything: bool,
        interest: Interest,
    ) -> Option<Self> {
        let (requests, sent_requests) = mpsc::channel(16);
        let (changes, version) = if everything {
            (None, 0)
        } else {
            interest.open(partition, MESSAGE_BYTES_MAX / 2).await
        };
        let mut awaited = interest.awaited(partition);
        let first = proto::TailRequest {
            partition: u32::from(partition.0),
            from,
            // If the filters do not fit into a request, ask for everything. The broker drops messages without a subscriber anyway.
            everything: changes.is_none(),
            changes: changes.unwrap_or_default(),
            ticket: version,
            awaited: (!everything).then(|| *awaited.borrow_and_update()),
        };
        requests.send(first).await.ok()?;
        let opening = calls.open(partition, leader, ReceiverStream::new(sent_requests));
        Some(Self {
            partition,
            requests,
            chunks: opening.await.ok()?,
            interest,
            awaited,
            is_filtered: !everything,
        })
    }

    /// The next chunk; `None` if the tail must be reopened.
    pub(super) async fn next(&mut self) -> Option<Chunk> {
        loop {
            tokio::select! {
                changes = self.interest.changes(self.partition), if self.is_filtered => {
                    let (changes, ticket) = changes?;
                    self.requests.send(proto::TailRequest { changes, ticket, ..Default::default() }).await.ok()?;
                }
                Ok(()) = self.awaited.changed(), if self.is_filtered => {
                    let awaited = Some(*self.awaited.borrow_and_update());
                    let request = proto::TailRequest { awaited, ..Default::default() };
                    self.requests.send(request).await.ok()?;
                }
                chunk = self.chunks.message() => {
                    let proto::TailChunk { upto, entries, ticket, lost } = chunk.ok()??;
                    if ticket > 0 {
                        self.interest.set_remote(self.partition, ticket, upto);
                    }
                    let entries = entries.into_iter();
                    let entries = entries.map(|proto::TailEntry { index, command, ordinals }| Entry {
                        index,
                        command,
                        refused: Refused::default(),
                        ordinals: Some(ordinals),
                    });
                    return Some(Chunk { entries: entries.collect(), upto, lost });
                }
            }
        }
    }
}
