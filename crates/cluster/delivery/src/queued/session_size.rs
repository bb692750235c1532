//! Measures a session's queue across partitions, and computes what to drop when it exceeds the limit.
//!
//! Each partition is queried on the local replica, or else on its leader. This module deletes nothing; `session_limit` proposes the result.

use std::io;
use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::groups::Groups;
use magpie_partitions::index::{Cut, PartitionIndex, QueueSize, WaitingFor};
use magpie_partitions::proto;
use magpie_partitions::proto::weigh_request::Measure;
use magpie_partitions::query::{
    QueryContext, no_replica, partition_id, topic_filters, unavailable,
};
use magpie_state::partition::StoredSession;
use magpie_state::{PartitionId, Position, partition_of};
use tonic::Status;

/// The timeout of one query.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The most filters in one query.
const FILTERS_MAX: usize = 65_536;

/// Queries the partitions for the size of a session's queue.
pub(crate) struct SessionSizeQuery<'a> {
    pub(crate) asking: QueryContext<'a>,
    /// The cluster's partition count.
    pub(crate) partitions: u16,
}

/// The messages that a session must lose: the cut position in each partition, and their total size.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) upto: Vec<(PartitionId, Position)>,
    pub(crate) weight: QueueSize,
}

impl SessionSizeQuery<'_> {
    /// The bytes of messages in each partition; `u64::MAX` for one that does not tell.
    pub(crate) async fn held(&self) -> Vec<u64> {
        let sizes = (0..self.partitions)
            .map(PartitionId)
            .map(async |partition| {
                if let Some(index) = self.asking.groups.index(partition) {
                    return held_bytes(&index);
                }
                let question = proto::WeighRequest {
                    partition: partition.0.into(),
                    ..Default::default()
                };
                let reply = self.asking.leader(partition, question, ANSWER_WITHIN).await;
                reply.and_then(|it| it.held_bytes).unwrap_or(u64::MAX)
            });
        join_all(Vec::from_iter(sizes)).await
    }

    /// Selects the oldest messages above `limit` bytes, plus a margin so that the session does not exceed it again at once. Positions of
    /// different partitions are not comparable, so each partition loses in proportion to its queue. Returns `None` if the session is
    /// within the limit or a partition does not respond. `held` is the result of [`held`](Self::held).
    pub(crate) async fn excess(
        &self,
        session: &StoredSession,
        held: &[u64],
        limit: u64,
    ) -> Option<Excess> {
        let all = (0..self.partitions).map(PartitionId);
        let questions: Vec<_> = all
            .filter_map(|partition| {
                Some((partition, queue_in(session, partition, self.partitions)?))
            })
            .collect();
        let sizes = questions
            .iter()
            .map(|(partition, _)| held[usize::from(partition.0)]);
        if sizes.fold(0, u64::saturating_add) <= limit {
            return None;
        }
        let mut bound = 0;
        for (partition, of) in &questions {
            bound += self
                .ask(*partition, of, Measure::Topics, 0)
                .await?
                .weight
                .bytes;
        }
        if bound <= limit {
            return None;
        }
        let mut weights = Vec::with_capacity(questions.len());
        for (partition, of) in &questions {
            let weight = self.ask(*partition, of, Measure::Exact, 0).await?.weight;
            weights.push(weight.bytes);
        }
        let total: u64 = weights.iter().sum();
        if total <= limit {
            return None;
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
        if let Some(index) = self.asking.groups.index(partition) {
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
        let reply = self.asking.leader(partition, question, ANSWER_WITHIN);
        let reply = reply.await?;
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

fn held_bytes(index: &PartitionIndex) -> u64 {
    let size = index.size();
    size.kept_bytes + size.young_bytes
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

magpie_partitions::query!(batched WeighRequest -> WeighReply: weigh, serve);

/// Serves the query of a node that has no replica.
async fn serve(groups: &Groups, request: proto::WeighRequest) -> Result<proto::WeighReply, Status> {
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
    Ok(proto::WeighReply {
        messages: cut.weight.messages,
        bytes: cut.weight.bytes,
        upto: cut.upto.0,
        held_bytes: Some(held_bytes(&index)),
    })
}
