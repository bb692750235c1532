//! Reads queued messages from the local replica, or else from the partition's leader or another replica.
//!
//! The broker uses this when a session resumes or falls behind. The caller supplies filters and positions; this module knows no session.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::TopicFilter;
use magpie_control::Members;
use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::index::{self, PartitionIndex};
use magpie_partitions::query::{
    LARGE_BYTES_MIN, no_replica, partition_id, topic_filters, unavailable,
};
use magpie_partitions::{Error, Partitions};
use magpie_rpc::CallError;
use magpie_state::{LogMessage, NodeId, PartitionId, Position, Publish};
use tonic::Status;

use crate::proto;

const LOG: &str = "magpie_cluster::queued::fetch";

/// The most bytes of records in one response, unless a single record is larger.
const ANSWER_BYTES_MAX: Size<usize> = Size::new(1 << 20, "queue page", 300);
/// The most positions in one request.
const POSITIONS_MAX: Size<usize> = Size::new(8192, "queue page", 2);
/// How often a read checks that the node which it waits for is still reachable.
const LOOK_EVERY: Duration = Duration::from_millis(100);

const UNAVAILABLE: Error =
    Error::NotProposed("queued messages cannot be read: no replica of the partition answers");

/// Selects queued messages of a partition.
#[derive(Debug, Clone)]
pub struct Fetch {
    /// A message must match one of these filters. Share names are ignored.
    pub filters: Vec<TopicFilter>,
    /// A message must be above this position.
    pub after: Position,
    /// The approximate page size in bytes of records, capped at 1 MiB. A page holds at least one message if any matches.
    pub bytes_max: usize,
}

/// One page of a partition's queued messages.
#[derive(Default)]
pub struct Fetched {
    /// QoS 1 and 2 messages, in log order.
    pub items: Vec<LogMessage>,
    /// `items` holds every selected message up to this position. Unless the page is full, this is the position of the replica that
    /// responded, which is not below what a local replica has passed to its tail.
    pub upto: Position,
    /// How many selected messages a limit dropped before they were read; 0 if unknown.
    pub lost: u64,
    /// Whether the range is untrimmed, so that `items` also holds the messages that no session needs.
    pub is_whole: bool,
}

/// Which messages to read: by filters, or by ascending positions.
#[derive(Clone, Copy)]
enum Selection<'a> {
    Matching(&'a Fetch),
    At(&'a [Position]),
}

impl Selection<'_> {
    async fn read(self, index: &PartitionIndex) -> std::io::Result<index::Fetched> {
        match self {
            Self::Matching(fetch) => {
                let bytes_max = fetch.bytes_max.min(ANSWER_BYTES_MAX.get());
                index.fetch(&fetch.filters, fetch.after, bytes_max).await
            }
            Self::At(positions) => index.fetch_at(positions).await,
        }
    }

    fn request(self, partition: PartitionId, defers_large: bool) -> proto::FetchRequest {
        let partition = u32::from(partition.0);
        match self {
            Self::Matching(fetch) => proto::FetchRequest {
                partition,
                filters: fetch
                    .filters
                    .iter()
                    .map(|f| f.filter().to_owned())
                    .collect(),
                after: fetch.after.0,
                bytes_max: u32::try_from(fetch.bytes_max).unwrap_or(u32::MAX),
                positions: Vec::new(),
                defers_large,
            },
            Self::At(positions) => proto::FetchRequest {
                partition,
                positions: positions.iter().map(|position| position.0).collect(),
                defers_large,
                ..Default::default()
            },
        }
    }
}

/// Reads the queued messages of one partition.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub(crate) partitions: &'a Partitions,
    pub(crate) members: &'a Members,
    pub(crate) partition: PartitionId,
}

impl<'a> Reader<'a> {
    /// Reads one page of the queued messages that match, and retries until the deadline.
    pub(crate) async fn matching(self, fetch: &Fetch) -> Result<Fetched, Error> {
        self.retrying(Selection::Matching(fetch)).await
    }

    /// Like [`matching`](Self::matching), but asks each reachable replica only once.
    pub(crate) async fn matching_once(self, fetch: &Fetch) -> Result<Fetched, Error> {
        self.partitions.outages().check([self.partition])?;
        let fetched = self.attempt(Selection::Matching(fetch)).await;
        fetched.or(Err(UNAVAILABLE))
    }

    /// Reads the messages at a prefix of these ascending positions, about 1 MiB.
    // Boxed, or each crate that awaits a caller of this would compile the read again.
    pub(crate) fn at(self, positions: &'a [Position]) -> BoxFuture<'a, Result<Fetched, Error>> {
        let some = &positions[..positions.len().min(POSITIONS_MAX.get())];
        debug_assert!(
            some.is_sorted(),
            "a reply is complete up to its last position"
        );
        Box::pin(self.retrying(Selection::At(some)))
    }

    async fn retrying(self, wanted: Selection<'_>) -> Result<Fetched, Error> {
        let calls = &self.partitions.calls;
        calls
            .retry(self.partition, UNAVAILABLE, || self.attempt(wanted))
            .await
    }

    async fn attempt(self, wanted: Selection<'_>) -> Result<Fetched, CallError> {
        match self.here(wanted).await {
            Some(fetched) => Ok(fetched),
            None => self.elsewhere(wanted).await,
        }
    }

    async fn here(self, wanted: Selection<'_>) -> Option<Fetched> {
        let partition = self.partition;
        let index = self.partitions.groups.index(partition)?;
        match wanted.read(&index).await {
            Ok(fetched) => Some(Fetched::new(partition, &fetched)),
            Err(error) => {
                tracing::debug!(target: LOG, %partition, %error, "cannot read queued messages from the local replica");
                None
            }
        }
    }

    /// Asks the leader, and then the other replicas. A replica serves only committed messages and reports how far it is, so it needs no leader.
    async fn elsewhere(self, wanted: Selection<'_>) -> Result<Fetched, CallError> {
        let mut cause = CallError::not_sent("no other replica is reachable");
        for node in self.members.replicas_of(self.partition) {
            tokio::select! {
                biased;
                () = self.until_unreachable(node) => {}
                fetched = self.on_node(node, wanted) => match fetched {
                    Ok(fetched) => return Ok(fetched),
                    Err(error) => cause = error,
                },
            }
        }
        Err(cause)
    }

    async fn on_node(self, node: NodeId, wanted: Selection<'_>) -> Result<Fetched, CallError> {
        let Partitions {
            calls,
            config,
            large,
            ..
        } = self.partitions;
        let partition = self.partition;
        let ask = |defers_large| {
            let request = wanted.request(partition, defers_large);
            calls.node(node, request, config.publish_deadline)
        };
        let mut reply = ask(true).await?;
        let mut _turn = None;
        if reply.large_bytes > 0 {
            _turn = Some(large.turn(reply.large_bytes).await);
            reply = ask(false).await?;
        }
        let messages = large.decode(partition, &reply.positions, &reply.records)?;
        Ok(Fetched {
            items: items(partition, messages),
            upto: Position(reply.upto),
            lost: reply.lost,
            is_whole: reply.is_whole,
        })
    }

    async fn until_unreachable(self, node: NodeId) {
        while self.members.reachable_others().contains(&node) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Serves the request of a node that has no replica.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::FetchRequest,
) -> Result<proto::FetchReply, Status> {
    let partition = partition_id(request.partition)?;
    let index = groups.index(partition).ok_or_else(no_replica)?;
    let fetched = if request.positions.is_empty() {
        let filters = topic_filters(request.filters)?;
        let bytes_max = (request.bytes_max as usize).min(ANSWER_BYTES_MAX.get());
        index
            .fetch(&filters, Position(request.after), bytes_max)
            .await
    } else {
        let positions: Vec<Position> = request.positions.into_iter().map(Position).collect();
        if positions.len() > POSITIONS_MAX.get() || !positions.is_sorted() {
            return Err(Status::invalid_argument(
                "positions are too many or not sorted",
            ));
        }
        index.fetch_at(&positions).await
    };
    let fetched = fetched.map_err(unavailable)?;
    if request.defers_large && fetched.records.largest_bytes() >= LARGE_BYTES_MIN.get() {
        return Ok(proto::FetchReply {
            large_bytes: u32::try_from(fetched.records.bytes()).unwrap_or(u32::MAX),
            ..Default::default()
        });
    }
    Ok(proto::FetchReply {
        positions: fetched.records.positions.iter().map(|p| p.0).collect(),
        records: fetched.records.concat(),
        large_bytes: 0,
        upto: fetched.upto.0,
        lost: fetched.lost,
        is_whole: fetched.is_whole,
    })
}

impl Fetched {
    pub(crate) fn new(partition: PartitionId, fetched: &index::Fetched) -> Self {
        // The writer validated the records. After an undecodable one, the start of the next is unknown.
        let messages = fetched.records.publishes().map_while(Result::ok);
        Self {
            items: items(partition, messages),
            upto: fetched.upto,
            lost: fetched.lost,
            is_whole: fetched.is_whole,
        }
    }
}

fn items(
    partition: PartitionId,
    messages: impl IntoIterator<Item = (Position, Publish)>,
) -> Vec<LogMessage> {
    let item = |(position, publish)| LogMessage::new(partition, position, publish);
    messages.into_iter().map(item).collect()
}
