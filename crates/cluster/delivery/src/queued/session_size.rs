//! Measures a session's queue across partitions, and computes what to drop when it exceeds the limit.
//!
//! Each partition is queried on the local replica, or else on its leader. This module deletes nothing; `session_limit` proposes the result.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::TopicFilter;
use magpie_partitions::Partitions;
use magpie_partitions::groups::Groups;
use magpie_partitions::index::{Cut, PartitionIndex, QueueSize, WaitingFor};
use magpie_partitions::query::{no_replica, partition_id, topic_filters, unavailable};
use magpie_state::partition::StoredSession;
use magpie_state::{PartitionId, Position, partition_of};
use tonic::Status;

use crate::proto;
use crate::proto::weigh_request::Measure;

/// The timeout of one query.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The most filters in one query.
const FILTERS_MAX: usize = 65_536;
/// [`WithinLimit`] is cleared when it has this many bytes of filters and positions.
const WITHIN_BYTES_MAX: usize = 256 << 10;

/// Queries the partitions for the size of a session's queue.
pub(crate) struct SessionSizeQuery<'a> {
    pub(crate) partitions: &'a Partitions,
}

/// The messages that a session must lose: the cut position in each partition, and their total size.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) upto: Vec<(PartitionId, Position)>,
    pub(crate) weight: QueueSize,
}

/// The messages that one partition holds for all sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Held {
    /// `u64::MAX` if the partition does not tell.
    pub(crate) bytes: u64,
    /// No message is above this position; `None` if the partition does not tell.
    pub(crate) newest: Option<Position>,
}

/// The queues that one round has found within the limit. A queue with the same filters that begins
/// no earlier is within it too, so many sessions with one wide filter need few measurements.
#[derive(Default)]
pub(crate) struct WithinLimit {
    /// For the filters of a session, where each one's queue begins in each of its partitions.
    starts: HashMap<Vec<TopicFilter>, Vec<Position>>,
    bytes: usize,
}

type Queues = [(PartitionId, WaitingFor)];

impl WithinLimit {
    fn contains(&self, session: &StoredSession, queues: &Queues) -> bool {
        let known = self.starts.get(&filters(session));
        known.is_some_and(|known| starts(queues).zip(known).all(|(own, known)| own >= *known))
    }

    fn insert(&mut self, session: &StoredSession, queues: &Queues) {
        let filters = filters(session);
        // Exact filters are cheap to measure. Messages that are done may be queued for others.
        if filters.iter().all(TopicFilter::is_exact)
            || queues.iter().any(|(_, it)| !it.done.is_empty())
        {
            return;
        }
        if self.bytes >= WITHIN_BYTES_MAX {
            *self = Self::default();
        }
        let starts = Vec::from_iter(starts(queues));
        let texts: usize = filters.iter().map(|it| it.as_str().len()).sum();
        self.bytes += texts + size_of_val(&*filters) + size_of_val(&*starts);
        self.starts.insert(filters, starts);
    }
}

fn filters(session: &StoredSession) -> Vec<TopicFilter> {
    session.queueing().map(|it| it.filter.clone()).collect()
}

fn starts(queues: &Queues) -> impl Iterator<Item = Position> {
    let queues = queues.iter().map(|(_, it)| it);
    queues.flat_map(|of| of.filters.iter().map(|(_, since)| of.floor.max(*since)))
}

impl SessionSizeQuery<'_> {
    /// The messages in each partition.
    pub(crate) async fn held(&self) -> Vec<Held> {
        let sizes = self.partitions.all().map(async |partition| {
            if let Some(index) = self.partitions.groups.index(partition) {
                return held_in(&index);
            }
            let question = proto::WeighRequest {
                partition: partition.0.into(),
                ..Default::default()
            };
            let reply = self
                .partitions
                .calls
                .leader(partition, question, ANSWER_WITHIN)
                .await;
            let reply = reply.unwrap_or_default();
            Held {
                bytes: reply.held_bytes.unwrap_or(u64::MAX),
                newest: reply.newest.map(Position),
            }
        });
        join_all(Vec::from_iter(sizes)).await
    }

    /// Selects the oldest messages above `limit` bytes, plus a margin so that the session does not exceed it again at once. Positions of
    /// different partitions are not comparable, so each partition loses in proportion to its queue. The excess is empty if the session is
    /// within the limit. Returns `None` if a partition does not respond. `held` is the result of [`held`](Self::held).
    pub(crate) async fn excess(
        &self,
        session: &StoredSession,
        held: &[Held],
        limit: u64,
        within: &mut WithinLimit,
    ) -> Option<Excess> {
        let all = self.partitions.all();
        let questions: Vec<_> = all
            .filter_map(|partition| {
                Some((
                    partition,
                    queue_in(session, partition, self.partitions.count())?,
                ))
            })
            .collect();
        let sizes = questions
            .iter()
            .map(|(partition, _)| held[usize::from(partition.0)].bytes);
        if sizes.fold(0, u64::saturating_add) <= limit || within.contains(session, &questions) {
            return Some(Excess::default());
        }
        let excess = self.measure(&questions, limit).await?;
        if excess.upto.is_empty() {
            within.insert(session, &questions);
        }
        Some(excess)
    }

    async fn measure(&self, questions: &Queues, limit: u64) -> Option<Excess> {
        let mut bound = 0;
        for (partition, of) in questions {
            bound += self
                .ask(*partition, of, Measure::Topics, 0)
                .await?
                .weight
                .bytes;
        }
        if bound <= limit {
            return Some(Excess::default());
        }
        let mut weights = Vec::with_capacity(questions.len());
        for (partition, of) in questions {
            let weight = self.ask(*partition, of, Measure::Exact, 0).await?.weight;
            weights.push(weight.bytes);
        }
        let total: u64 = weights.iter().sum();
        if total <= limit {
            return Some(Excess::default());
        }
        let surplus = u128::from(total - limit + limit / 16);
        let mut excess = Excess::default();
        for ((partition, of), bytes) in questions.iter().zip(weights) {
            let part = surplus * u128::from(bytes) / u128::from(total.max(1));
            let part = u64::try_from(part).unwrap_or(u64::MAX);
            if part == 0 {
                continue;
            }
            let cut = self.ask(*partition, of, Measure::Cut, part).await?;
            excess.upto.push((*partition, cut.upto));
            excess.weight.messages += cut.weight.messages;
            excess.weight.bytes += cut.weight.bytes;
        }
        Some(excess)
    }

    async fn ask(
        &self,
        partition: PartitionId,
        of: &WaitingFor,
        measure: Measure,
        bytes: u64,
    ) -> Option<Cut> {
        if let Some(index) = self.partitions.groups.index(partition) {
            return weigh(&index, of, measure, bytes).await.ok();
        }
        let question = proto::WeighRequest {
            partition: u32::from(partition.0),
            filters: of
                .filters
                .iter()
                .map(|(it, _)| it.as_str().to_owned())
                .collect(),
            since: of.filters.iter().map(|(_, since)| since.0).collect(),
            floor: of.floor.0,
            done: of.done.iter().map(|it| it.0).collect(),
            measure: measure.into(),
            bytes,
        };
        let reply = self
            .partitions
            .calls
            .leader(partition, question, ANSWER_WITHIN);
        let reply = reply.await.ok()?;
        Some(Cut {
            upto: Position(reply.upto),
            weight: QueueSize {
                messages: reply.messages,
                bytes: reply.bytes,
            },
        })
    }
}

/// Describes a session's queue in a partition; `None` if no subscription queues messages there.
pub(super) fn queue_in(
    session: &StoredSession,
    partition: PartitionId,
    partitions: u16,
) -> Option<WaitingFor> {
    let concerned = session.queueing().filter(|it| {
        !it.filter.is_exact() || partition_of(it.filter.filter(), partitions) == partition
    });
    let filters: Vec<_> = concerned
        .map(|it| {
            let here = it.since.iter().find(|(of, _)| *of == partition);
            let since = here.map_or(Position::START, |(_, since)| *since);
            (it.filter.clone(), since)
        })
        .collect();
    if filters.is_empty() {
        return None;
    }
    let cursor = session.cursors.iter().find(|it| it.partition == partition);
    let mut done = cursor.map(|cursor| cursor.done.clone()).unwrap_or_default();
    // In-flight messages are never dropped.
    let inflight = session.inflight.iter();
    let inflight = inflight.filter(|it| it.partition == partition);
    done.extend(inflight.map(|it| it.position));
    done.sort_unstable();
    Some(WaitingFor {
        filters,
        floor: cursor.map_or(Position::START, |cursor| cursor.floor),
        done,
    })
}

fn held_in(index: &PartitionIndex) -> Held {
    let size = index.size();
    Held {
        bytes: size.kept_bytes + size.young_bytes,
        newest: Some(size.newest),
    }
}

async fn weigh(
    index: &PartitionIndex,
    of: &WaitingFor,
    measure: Measure,
    bytes: u64,
) -> io::Result<Cut> {
    let weight = match measure {
        Measure::Topics => QueueSize {
            messages: 0,
            bytes: index.weigh_topics(of).await?,
        },
        Measure::Exact => index.weigh(of).await?,
        Measure::Cut => return index.cut(of, bytes).await,
    };
    Ok(Cut {
        upto: Position::START,
        weight,
    })
}

/// Serves the query of a node that has no replica.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::WeighRequest,
) -> Result<proto::WeighReply, Status> {
    let partition = partition_id(request.partition)?;
    let measure = request.measure();
    let index = groups.index(partition).ok_or_else(no_replica)?;
    if request.filters.len() != request.since.len() || request.filters.len() > FILTERS_MAX {
        return Err(Status::invalid_argument("too many filters"));
    }
    let filters = topic_filters(request.filters)?;
    let since = request.since.into_iter().map(Position);
    let of = WaitingFor {
        filters: filters.into_iter().zip(since).collect(),
        floor: Position(request.floor),
        done: request.done.into_iter().map(Position).collect(),
    };
    let cut = weigh(&index, &of, measure, request.bytes).await;
    let cut = cut.map_err(unavailable)?;
    let held = held_in(&index);
    Ok(proto::WeighReply {
        messages: cut.weight.messages,
        bytes: cut.weight.bytes,
        upto: cut.upto.0,
        held_bytes: Some(held.bytes),
        newest: held.newest.map(|it| it.0),
    })
}
