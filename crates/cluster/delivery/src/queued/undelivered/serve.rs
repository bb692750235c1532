//! Answers a query for needed messages, on the leader of the partition that holds the sessions.

use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{no_replica, partition_id, replica, unavailable};
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::{
    FilterSummary, InflightSearch, LowestNeed, Need, NeedsByFilter, NeedsRevision, Sessions,
};
use magpie_state::{PartitionId, Position};
use tonic::Status;

use super::known::encode_summary;
use super::{NOBODY, TOPICS_MAX};
use crate::proto;
use crate::queued::claims::Claims;

/// The topics and subscriptions that a query visits before it lets other tasks run.
const STEP: Size<usize> = Size::new(2048, "trim", 8);
/// Larger tallies are not kept for the next query of their partition. That bounds their memory, and
/// suffices for about a hundred popular filters.
const KEPT_TALLIES_BYTES_MAX: usize = 16 << 10;

/// Serves the query for the sessions of a partition that this node leads.
///
/// The read is linearizable: it takes a read index after the query arrives, and waits until that is applied. A subscription that the reply
/// misses therefore commits after the query, its SUBACK is sent later still, and it is owed no message committed before the query. Known
/// subscriptions can only need fewer of these messages over time: floors and a subscription's `since` never decrease, even when a session
/// is taken over or a node stops. The caller may therefore act on the reply at any later time.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::NeededRequest,
) -> Result<proto::NeededReply, Status> {
    let sessions = partition_id(request.sessions)?;
    let partition = partition_id(request.partition)?;
    if request.topics.len() > TOPICS_MAX {
        return Err(Status::invalid_argument("too many topics"));
    }
    let topics = request.topics.into_iter().map(TopicName::try_from);
    let topics: Result<Vec<_>, _> = topics.collect();
    let topics = topics.map_err(|_| Status::invalid_argument("not a topic name"))?;
    let group = replica(groups, sessions)?;
    group.catch_up().await.map_err(unavailable)?;
    let upto = Position(request.upto.unwrap_or(u64::MAX));
    let term = group.leadership().term;
    let mut reply = group.with_state(|state| proto::NeededReply {
        has_no_sessions: state.sessions().stored_count() == 0,
        summary: Some(encode_summary(FilterSummary::of(state.sessions()))),
        revision: Some(NeedsRevision::of(state.sessions(), partition).digest(term, upto)),
        ..Default::default()
    });
    if request.wants_only_revision {
        return Ok(reply);
    }
    let mut search = Search {
        group: &group,
        partition,
        budget: STEP.get(),
    };
    if let Some(reported) = request.reported_upto
        && search.awaits_progress(&topics, Position(reported)).await
    {
        reply.is_pending = true;
        return Ok(reply);
    }
    let kept = groups.needs(sessions).ok_or_else(no_replica)?;
    let needs = kept.lock().remove(&partition);
    let mut needs = needs.unwrap_or_else(|| NeedsByFilter::new(partition));
    group.with_state(|state| needs.refresh(state.sessions(), upto));
    let pushed = request.pushed_upto.map(Position);
    reply.above = search.needed_above(&topics, pushed, &mut needs).await;
    if needs.memory() <= KEPT_TALLIES_BYTES_MAX {
        kept.lock().insert(partition, needs);
    }
    if request.wants_claims {
        reply.claims = search.claims(groups, &topics).await?;
    } else {
        // This comes last, because a subscription that ends meanwhile leaves messages in flight.
        reply.inflight = search.inflight().await;
    }
    Ok(reply)
}

/// Reads the sessions for one query, and releases the state lock and the thread after each step.
struct Search<'a> {
    group: &'a Partition,
    /// The partition of the topics.
    partition: PartitionId,
    /// The work that is left of the current step.
    budget: usize,
}

impl Search<'_> {
    async fn awaits_progress(&mut self, topics: &[TopicName], upto: Position) -> bool {
        let mut needs = NeedsByFilter::new(self.partition);
        let add = |awaits: &mut bool, need: Need<'_>| *awaits |= need.awaits_progress(upto);
        for topic in topics {
            let awaits = self.finish(|sessions, budget| needs.step(sessions, topic, budget, add));
            if awaits.await {
                return true;
            }
        }
        false
    }

    async fn needed_above(
        &mut self,
        topics: &[TopicName],
        pushed: Option<Position>,
        needs: &mut NeedsByFilter<LowestNeed>,
    ) -> Vec<u64> {
        let mut all = Vec::with_capacity(topics.len());
        for topic in topics {
            let mut lowest = self
                .finish(|sessions, budget| needs.step(sessions, topic, budget, LowestNeed::add))
                .await;
            // A replay discards live messages as acknowledged, but their push events are still due.
            // The push cursor limits what it keeps.
            if let Some(pushed) = pushed
                && let Some(needed) = lowest.above.as_mut().filter(|it| **it > pushed)
                && let Some(awaited) = lowest.replayed_above
            {
                magpie_failpoint::case!(
                    "a trim keeps a replayed message for push",
                    awaited < *needed
                );
                *needed = awaited.clamp(pushed, *needed);
            }
            all.push(lowest.above.map_or(NOBODY, |above| above.0));
        }
        all
    }

    async fn claims(
        &mut self,
        groups: &Groups,
        topics: &[TopicName],
    ) -> Result<Vec<proto::QueueClaim>, Status> {
        let control = groups.control().ok_or_else(no_replica)?;
        let access = control.with_state(|state| state.access().snapshot());
        let add = |claims: &mut Claims, need: Need<'_>| claims.add_need(&need, &access);
        let mut needs = NeedsByFilter::new(self.partition);
        let mut all = Vec::new();
        for (number, topic) in (0..).zip(topics) {
            let claims = self.finish(|sessions, budget| needs.step(sessions, topic, budget, add));
            let Claims(claims) = claims.await;
            all.extend(claims.into_iter().map(|(above, holder)| proto::QueueClaim {
                topic: number,
                above: above.0,
                user: holder.user,
                is_backend: holder.is_backend,
            }));
        }
        Ok(all)
    }

    async fn inflight(&mut self) -> Vec<u64> {
        let partition = self.partition;
        let mut search = InflightSearch::default();
        let positions = self.finish(|sessions, budget| search.step(sessions, partition, budget));
        positions.await.into_iter().map(|it| it.0).collect()
    }

    /// Repeats `step` until it has a result.
    async fn finish<T>(&mut self, mut step: impl FnMut(&Sessions, &mut usize) -> Option<T>) -> T {
        loop {
            if self.budget == 0 {
                tokio::task::yield_now().await;
                self.budget = STEP.get();
            }
            let budget = &mut self.budget;
            if let Some(result) = self.group.with_state(|it| step(it.sessions(), budget)) {
                return result;
            }
        }
    }
}
