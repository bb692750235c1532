//! The leader's end of a remote tail: reads the local replica, and sends the messages that match the other node's interest.
//!
//! Most commits have no message for that node. It learns their indexes with its next message, when
//! it waits for them, or after a delay.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use magpie_codec::{TopicFilter, TopicName};
use magpie_raft::RaftGroup;
use magpie_router::FilterMap;
use magpie_rpc::Incoming;
use magpie_state::PartitionId;
use magpie_state::partition::{Append, PartitionCommand, PartitionState};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::entry::Entry;
use super::feed::{Feed, Feeds};
use super::interest::STEP;
use super::reader::{Read, Reader};
use crate::proto;

/// Capacity of the queue of outgoing chunks.
const CHUNKS: usize = 16;
/// The longest delay of an index. A tail that is reopened reads these entries again.
const REPORT_WITHIN: Duration = Duration::from_secs(1);

type Chunks = mpsc::Sender<Result<proto::TailChunk, Status>>;

/// One node's tail of one partition, on the serving side.
struct Served {
    reader: Reader,
    /// The other node's filters; `None` matches everything.
    interest: Option<FilterMap<()>>,
    chunks: Chunks,
    /// The `upto` of the last chunk.
    reported: u64,
    /// The highest index that the other node waits for.
    awaited: u64,
}

impl Feeds {
    /// Serves a tail until either side closes the call.
    pub fn serve(
        &self,
        partition: PartitionId,
        group: RaftGroup<PartitionState>,
        first: proto::TailRequest,
        requests: Incoming<proto::TailRequest>,
        stop: CancellationToken,
    ) -> mpsc::Receiver<Result<proto::TailChunk, Status>> {
        let (chunks, sent) = mpsc::channel(CHUNKS);
        let feed: Arc<Feed> = self.of(partition);
        let position = if first.from == 0 {
            group.applied()
        } else {
            first.from - 1
        };
        let interest = (!first.everything).then(FilterMap::new);
        let served = Served {
            reader: Reader::new(group, feed, position),
            interest,
            chunks,
            reported: position,
            awaited: first.awaited.unwrap_or(u64::MAX),
        };
        magpie_task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = served.run(first, requests) => {}
            }
        });
        sent
    }
}

impl Served {
    /// Returns `None` when the other node has disconnected, or has to reopen the tail.
    async fn run(
        mut self,
        first: proto::TailRequest,
        mut requests: Incoming<proto::TailRequest>,
    ) -> Option<()> {
        self.change_interest(first).await?;
        let mut delay = pin!(sleep(REPORT_WITHIN));
        loop {
            tokio::select! {
                biased;
                request = requests.message() => self.handle(request.ok()??).await?,
                () = &mut delay, if self.has_unreported() => {
                    delay.as_mut().reset(Instant::now() + REPORT_WITHIN);
                    self.report().await?;
                }
                read = self.reader.next() => self.forward(read).await?,
            }
            // A tail that reopened below the trimmed index could find a gap where nothing is lost.
            if self.has_unreported() && self.reported < self.awaited.max(self.reader.trimmed()) {
                self.report().await?;
            }
        }
    }

    const fn has_unreported(&self) -> bool {
        self.reported < self.reader.position()
    }

    async fn report(&mut self) -> Option<()> {
        magpie_failpoint::case!("a tail chunk is empty");
        self.send(proto::TailChunk::default()).await
    }

    async fn handle(&mut self, request: proto::TailRequest) -> Option<()> {
        self.awaited = self.awaited.max(request.awaited.unwrap_or(0));
        if request.changes.is_empty() {
            return Some(());
        }
        self.change_interest(request).await
    }

    async fn change_interest(&mut self, request: proto::TailRequest) -> Option<()> {
        if let Some(interest) = &mut self.interest {
            for (count, proto::InterestChange { filter, remove }) in (1..).zip(request.changes) {
                if count % STEP.get() == 0 {
                    tokio::task::yield_now().await;
                }
                let Ok(filter) = TopicFilter::try_from(filter) else {
                    continue;
                };
                if remove {
                    interest.remove(&filter);
                } else if interest.insert(&filter, ()).is_err() {
                    // Too many filters. Send everything, which is always safe.
                    self.interest = None;
                    break;
                }
            }
        }
        let chunk = proto::TailChunk {
            ticket: request.ticket,
            ..Default::default()
        };
        self.send(chunk).await
    }

    async fn forward(&mut self, read: Read) -> Option<()> {
        let chunk = match read {
            Read::Entries { entries, .. } => {
                let entries: Vec<_> = entries
                    .into_iter()
                    .filter_map(|entry| self.filter_entry(entry))
                    .collect();
                if entries.is_empty() {
                    return Some(());
                }
                proto::TailChunk {
                    entries,
                    ..Default::default()
                }
            }
            Read::Gap { upto } => {
                self.reader.pass_over(upto);
                proto::TailChunk {
                    lost: true,
                    ..Default::default()
                }
            }
            // Nothing is lost: the other node reopens the tail at its position.
            Read::Stopped => return None,
        };
        self.send(chunk).await
    }

    /// Sends a chunk with the reader's position.
    async fn send(&mut self, mut chunk: proto::TailChunk) -> Option<()> {
        self.reported = self.reader.position();
        chunk.upto = self.reported;
        self.chunks.send(Ok(chunk)).await.ok()
    }

    /// Filters an entry down to the records that match the interest; `None` if none does.
    fn filter_entry(&self, entry: Entry) -> Option<proto::TailEntry> {
        let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&entry.command) else {
            return None;
        };
        let mut records = BytesMut::new();
        let mut kept = 0;
        let mut ordinals = Vec::new();
        for (ordinal, publish) in append.deliverable() {
            if entry.refused.0.contains(&ordinal) {
                continue;
            }
            if self.wants(&publish.message.topic) {
                publish.encode(&mut records);
                kept += 1;
                ordinals.push(ordinal);
            }
        }
        let thinned = Append {
            count: kept,
            has_control: false,
            records: records.freeze(),
            ..append
        };
        (kept > 0).then(|| proto::TailEntry {
            index: entry.index,
            command: PartitionCommand::Append(thinned).encode(),
            ordinals,
        })
    }

    fn wants(&self, topic: &TopicName) -> bool {
        self.interest
            .as_ref()
            .is_none_or(|interest| interest.any_match(topic))
    }
}
