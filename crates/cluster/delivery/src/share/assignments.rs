//! Reads the messages that a partition's share groups assign to this node's connections.
//!
//! A node with a current replica reads its own state. Any other node streams the assignments from the partition's leader, whose side is
//! [`serve_assignments`]. Assignments name positions only; the messages come from the node's cache of the log, or are fetched.

use std::sync::Arc;

use magpie_codec::{QoS, TopicFilter};
use magpie_failpoint::Size;
use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::query::{partition_id, replica};
use magpie_partitions::replica_task::Partition;
use magpie_partitions::{Config, Partitions};
use magpie_rpc::{Incoming, Peer};
use magpie_state::partition::{Assigned, PartitionState};
use magpie_state::{JoinId, LogMessage, NodeId, NodeIncarnation, PartitionId, Position};
use magpie_task::Backoff;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use super::Shares;
use super::windows::Windows;
use crate::proto;

const LOG: &str = "magpie_cluster::share::assignments";

/// The approximate number of assignments per read. The assignments of one log entry are never split.
const ASSIGNMENTS_PER_READ: Size<usize> = Size::new(1024, "queue page", 2);
/// A chunk for another node ends when it reaches this size.
const CHUNK_BYTES: usize = 1 << 20;
/// The most bytes of an encoded assignment, without its filter.
const ASSIGNMENT_BYTES: usize = 56;
/// The most chunks that are buffered for a remote reader.
const CHUNKS_MAX: usize = 4;

/// Reads the assignments of one partition for this node's connections.
pub struct AssignmentTail {
    shares: Shares,
    partition: PartitionId,
    /// The assignments up to this log index have been returned.
    after: u64,
    returned: Returned,
    /// The open stream from a remote leader, and that leader.
    remote: Option<(Incoming<proto::DealtChunk>, NodeId)>,
}

/// The result of one read.
struct Read {
    assigned: Vec<Assigned>,
    /// The log index up to which the assignments are complete.
    upto: u64,
    /// Whether the dispatcher may wait for the completion of any of them.
    is_awaited: bool,
}

/// The last assignment that a tail has returned. If a stream breaks between the chunks of one read,
/// the tail reads them all again, and a connection may have completed and forgotten the first ones.
#[derive(Default)]
struct Returned(Option<(u64, Position, JoinId)>);

impl Returned {
    /// Returns false if the assignment was returned before. Every replica lists them in this order.
    fn advance(&mut self, assigned: &Assigned) -> bool {
        let key = Some((assigned.index, assigned.position, assigned.join_id));
        let is_new = key > self.0;
        self.0 = self.0.max(key);
        is_new
    }
}

/// A message that is assigned to a member of a share group.
pub struct AssignedMessage {
    /// The member, and the QoS at which it receives the message.
    pub assigned: Assigned,
    /// `None` if a limit has deleted the message, or if it did not fit into this read.
    pub message: Option<LogMessage>,
}

impl AssignmentTail {
    pub(super) fn new(partition: PartitionId, shares: Shares) -> Self {
        Self {
            shares,
            partition,
            after: 0,
            returned: Returned::default(),
            remote: None,
        }
    }

    /// Waits for new assignments, and returns them in the order in which they were made. Also returns whether later assignments may wait for
    /// their completions. Returns `None` when the node stops.
    pub async fn next(&mut self) -> Option<(Vec<AssignedMessage>, bool)> {
        let stop = self.shares.partitions.stop.clone();
        loop {
            tokio::select! {
                () = stop.cancelled() => return None,
                read = self.read() => {
                    let Read { assigned, upto, is_awaited } = read?;
                    let mut messages = tokio::select! {
                        () = stop.cancelled() => return None,
                        messages = self.with_messages(assigned) => messages,
                    };
                    self.after = self.after.max(upto);
                    messages.retain(|it| self.returned.advance(&it.assigned));
                    if !messages.is_empty() {
                        return Some((messages, is_awaited));
                    }
                }
            }
        }
    }

    async fn read(&mut self) -> Option<Read> {
        let groups = self.shares.partitions.groups.clone();
        let local = self.shares.partitions.local;
        let partition = self.partition;
        let mut replicas_changed = groups.changed();
        loop {
            replicas_changed.mark_unchanged();
            if let Some(group) = groups.current(partition) {
                self.remote = None;
                let config = &self.shares.partitions.config;
                tokio::select! {
                    read = next_assignments(&group, config, local, self.after) => return Some(read),
                    () = group.stopped() => {}
                    _ = replicas_changed.changed() => {}
                }
                continue;
            }
            let chunk = tokio::select! {
                chunk = self.read_remote() => chunk,
                () = groups.has_current(partition) => None,
            };
            match chunk {
                Some(chunk) => return Some(chunk),
                None => {
                    self.remote = None;
                    Backoff::Prompt.pause().await;
                }
            }
        }
    }

    async fn read_remote(&mut self) -> Option<Read> {
        let Partitions {
            calls,
            leaders,
            local,
            ..
        } = &self.shares.partitions;
        let group = group_of(self.partition);
        if self.remote.is_none() {
            let leader = leaders.leader(group).filter(|it| *it != local.node)?;
            let request = proto::DealtRequest {
                partition: u32::from(self.partition.0),
                after: self.after,
            };
            let opening = calls.open(self.partition, leader, tokio_stream::once(request));
            self.remote = Some((opening.await.ok()?, leader));
        }
        let (chunks, leader) = self.remote.as_mut()?;
        tokio::select! {
            chunk = chunks.message() => {
                let read = from_chunk(chunk.ok()??);
                if read.is_none() {
                    tracing::warn!(target: LOG, partition = %self.partition, %leader, "invalid share group assignment from the leader, retrying");
                    Backoff::Rare.pause().await;
                }
                read
            }
            () = leaders.is_another(group, *leader) => None,
        }
    }

    async fn with_messages(&self, assigned: Vec<Assigned>) -> Vec<AssignedMessage> {
        let mut wanted: Vec<Position> = assigned.iter().map(|assigned| assigned.position).collect();
        wanted.sort_unstable();
        wanted.dedup();
        let replica = self.shares.partitions.groups.current(self.partition);
        let feed = self.shares.feeds.of(self.partition);
        let mut items = replica.map_or_else(Vec::new, |it| {
            feed.messages_at(self.partition, &it, &wanted)
        });
        if items.len() < wanted.len() {
            let found: Vec<Position> = items.iter().map(|item| item.position).collect();
            wanted.retain(|position| found.binary_search(position).is_err());
            items.extend(self.fetch(&wanted).await);
            items.sort_unstable_by_key(|item| item.position);
        }
        pair(assigned, items)
    }

    /// Fetches as many of these messages as fit into one response, to bound memory. Connections fetch the rest when they have capacity.
    async fn fetch(&self, positions: &[Position]) -> Vec<LogMessage> {
        let reader = self.shares.queued.reader(self.partition);
        loop {
            match reader.at(positions).await {
                Ok(fetched) => return fetched.items,
                Err(error) => {
                    tracing::debug!(target: LOG, partition = %self.partition, %error, "fetching assigned messages failed, retrying");
                    Backoff::Prompt.pause().await;
                }
            }
        }
    }
}

/// Gives each assignment its message. `items` must be ascending.
fn pair(assigned: Vec<Assigned>, items: Vec<LogMessage>) -> Vec<AssignedMessage> {
    let positions = assigned.iter().map(|it| it.position);
    if positions.eq(items.iter().map(|it| it.position)) {
        // Usually each message has one assignment, which can take it without a clone.
        let pairs = assigned.into_iter().zip(items.into_iter().map(Some));
        return Vec::from_iter(
            pairs.map(|(assigned, message)| AssignedMessage { assigned, message }),
        );
    }
    let with_message = |assigned: Assigned| {
        let at = items.binary_search_by_key(&assigned.position, |item| item.position);
        AssignedMessage {
            message: at.ok().map(|at| items[at].clone()),
            assigned,
        }
    };
    assigned.into_iter().map(with_message).collect()
}

/// Waits until a node has assignments above the log index `after`.
async fn next_assignments(
    group: &Partition,
    config: &Config,
    holder: NodeIncarnation,
    after: u64,
) -> Read {
    let mut applied = group.watch_applied();
    loop {
        applied.mark_unchanged();
        let read = group.with_state(|state: &PartitionState| {
            let groups = state.share_groups();
            let (assigned, upto, _) = groups.assigned_to(holder, after, ASSIGNMENTS_PER_READ.get());
            (!assigned.is_empty()).then(|| {
                let windows = Windows::new(state, config.settings.get().share_window);
                Read {
                    is_awaited: assigned.iter().any(|it| windows.awaits(it)),
                    assigned,
                    upto,
                }
            })
        });
        if let Some(read) = read {
            return read;
        }
        if applied.changed().await.is_err() {
            // The Raft group has stopped; the caller watches for that.
            std::future::pending::<()>().await;
        }
    }
}

impl Shares {
    /// Serves a node without a replica.
    pub(crate) async fn serve_assignments(
        &self,
        request: Request<Incoming<proto::DealtRequest>>,
    ) -> Result<ReceiverStream<Result<proto::DealtChunk, Status>>, Status> {
        let reader = Peer::of(&request)?.id();
        let request = request.into_inner().single().await?;
        let Partitions {
            config,
            groups,
            stop,
            ..
        } = &self.partitions;
        let group = replica(groups, partition_id(request.partition)?)?;
        let chunks = stream_assignments(
            group,
            Arc::clone(config),
            reader,
            request.after,
            stop.clone(),
        );
        Ok(ReceiverStream::new(chunks))
    }
}

/// Streams assignments until either side ends the stream.
fn stream_assignments(
    group: Partition,
    config: Arc<Config>,
    reader: NodeIncarnation,
    mut after: u64,
    stop: CancellationToken,
) -> mpsc::Receiver<Result<proto::DealtChunk, Status>> {
    let (chunks, sent) = mpsc::channel(CHUNKS_MAX);
    magpie_task::spawn(async move {
        loop {
            let read = tokio::select! {
                () = stop.cancelled() => return,
                () = group.stopped() => return,
                () = chunks.closed() => return,
                read = next_assignments(&group, &config, reader, after) => read,
            };
            // Each deal has a copy of its filter, so only one chunk is converted at a time.
            let mut rest = read.assigned.into_iter();
            while rest.len() > 0 {
                let mut bytes = 0;
                let fitting = rest.as_slice().iter().take_while(|it| {
                    let fits = bytes < CHUNK_BYTES;
                    bytes += it.filter.as_str().len() + ASSIGNMENT_BYTES;
                    fits
                });
                let count = fitting.count();
                let deals = rest.by_ref().take(count).map(to_proto).collect();
                // Only the last chunk advances the index, so a reader that loses the stream requests all of them again.
                let upto = if rest.len() == 0 { read.upto } else { after };
                let may_wait = !read.is_awaited;
                let chunk = proto::DealtChunk {
                    upto,
                    deals,
                    may_wait,
                };
                if chunks.send(Ok(chunk)).await.is_err() {
                    return;
                }
            }
            after = read.upto;
        }
    });
    sent
}

fn to_proto(assigned: Assigned) -> proto::Dealt {
    proto::Dealt {
        member: assigned.member,
        membership: assigned.join_id.0.0,
        filter: assigned.filter.to_string(),
        position: assigned.position.0,
        qos: assigned.qos as u32,
        failures: assigned.failures.into(),
        index: assigned.index,
    }
}

/// Returns `None` if any assignment is invalid. Skipping it would leave its message with a member that never receives it.
fn from_chunk(chunk: proto::DealtChunk) -> Option<Read> {
    let deals: Option<_> = chunk.deals.into_iter().map(from_proto).collect();
    Some(Read {
        assigned: deals?,
        upto: chunk.upto,
        is_awaited: !chunk.may_wait,
    })
}

fn from_proto(assigned: proto::Dealt) -> Option<Assigned> {
    Some(Assigned {
        member: assigned.member,
        join_id: JoinId(Position(assigned.membership)),
        filter: TopicFilter::try_from(assigned.filter).ok()?,
        position: Position(assigned.position),
        qos: QoS::from_u8(u8::try_from(assigned.qos).ok()?)?,
        index: assigned.index,
        failures: u8::try_from(assigned.failures).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kit::replicas::publish;

    #[test]
    fn each_assignment_gets_the_message_at_its_position() {
        let item = |&position: &u64| {
            let publish = publish("publisher", "a", QoS::AtLeastOnce, bytes::Bytes::new());
            LogMessage::new(PartitionId(0), Position(position), publish)
        };
        let assignment = |&position: &u64| {
            let assigned = proto::Dealt {
                filter: "$share/g/a".to_owned(),
                position,
                ..proto::Dealt::default()
            };
            from_proto(assigned).expect("valid")
        };
        let found = [1, 2, 3];
        for wanted in [&found[..], &[3, 1, 2], &[1, 1, 2, 3], &[1, 2, 3, 4]] {
            let assigned = wanted.iter().map(assignment).collect();
            let pairs = pair(assigned, found.iter().map(item).collect());
            let got = pairs
                .into_iter()
                .map(|it| (it.assigned.position.0, it.message.map(|it| it.position.0)));
            let expected = wanted
                .iter()
                .map(|it| (*it, found.contains(it).then_some(*it)));
            assert_eq!(Vec::from_iter(got), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_read_that_is_repeated_from_its_first_chunk_returns_only_the_rest() {
        let read = [(4, 7, 1), (4, 7, 2), (4, 8, 1), (5, 6, 1)];
        for received in 0..=read.len() {
            let mut returned = Returned::default();
            let mut all = [&read[..received], &read].concat();
            all.retain(|&(index, position, membership)| {
                let assigned = proto::Dealt {
                    filter: "$share/g/a".to_owned(),
                    index,
                    position,
                    membership,
                    ..proto::Dealt::default()
                };
                returned.advance(&from_proto(assigned).expect("valid"))
            });
            assert_eq!(all, read);
        }
    }

    #[test]
    fn an_invalid_assignment_is_not_skipped() {
        let with_qos = |qos| proto::Dealt {
            filter: "$share/g/a".to_owned(),
            qos,
            ..proto::Dealt::default()
        };
        let count = |deals| {
            from_chunk(proto::DealtChunk {
                deals,
                ..Default::default()
            })
            .map(|it| it.assigned.len())
        };
        assert_eq!(count(vec![with_qos(1), with_qos(2)]), Some(2));
        assert_eq!(count(vec![with_qos(1), with_qos(3)]), None);
    }
}
