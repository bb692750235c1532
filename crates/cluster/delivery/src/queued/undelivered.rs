//! Determines which messages are still needed, by querying the partitions that hold the sessions.
//!
//! Retention calls this before it trims the log or deletes kept messages. This module changes no state.

use std::collections::HashMap;
use std::time::Duration;

use magpie_codec::TopicName;
use magpie_partitions::groups::Groups;
use magpie_partitions::proto;
use magpie_partitions::query::{QueryContext, no_replica, partition_id, replica, unavailable};
use magpie_raft::RaftGroup;
use magpie_state::partition::PartitionState;
use magpie_state::{PartitionId, Position};
use parking_lot::Mutex;
use tonic::Status;

use super::claims::Claims;

/// The most bytes of Topic Names in one query.
const TOPIC_BYTES_MAX: usize = 1 << 20;
/// The most topics in one query.
const TOPICS_MAX: usize = 16_384;
/// The timeout of one query.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// In a reply: no session needs messages of the topic.
const NOBODY: u64 = u64::MAX;

/// Queries all partitions for the messages that their sessions need.
#[derive(Clone, Copy)]
pub struct UndeliveredQuery<'a> {
    /// Sends the queries to the partitions of the sessions.
    pub asking: QueryContext<'a>,
    /// The cluster's partition count.
    pub partitions: u16,
    /// Whether the query fails while a node has yet to report how far its clients have acknowledged the messages.
    pub awaits_reports: bool,
    /// Spares queries to a caller that asks about one partition repeatedly.
    pub sessionless: Option<&'a Sessionless>,
    /// The partitions that are not asked. The caller flags their sessions before it drops a message.
    pub ignored: &'a [PartitionId],
}

/// The partitions that had no persistent session, each with the end of the asking partition's log
/// before that reply. A later session is owed no message up to there.
#[derive(Default)]
pub struct Sessionless(Mutex<HashMap<u16, Position>>);

impl Sessionless {
    fn needs_nothing(&self, sessions: u16, upto: Position) -> bool {
        let is_known = self.0.lock().get(&sessions).is_some_and(|it| upto <= *it);
        magpie_failpoint::case!("a partition without sessions is not asked", is_known);
        is_known
    }
}

/// The messages of some topics that are still needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Undelivered {
    /// For each topic, in query order: the position above which its messages are needed, or `None` if none is.
    above: Vec<Option<Position>>,
    /// In-flight messages, which are needed regardless of subscriptions. In ascending order.
    inflight: Vec<Position>,
}

impl Undelivered {
    /// Whether the message at `position` is needed. `topic` is its topic's index in the query.
    pub(crate) fn is_needed(&self, topic: u32, position: Position) -> bool {
        self.above(topic).is_some_and(|above| position > above) || self.is_inflight(position)
    }

    /// The position above which a topic's messages are needed; `None` if none is, unless it is in flight.
    pub fn above(&self, topic: u32) -> Option<Position> {
        self.above[topic as usize]
    }

    pub(crate) fn is_inflight(&self, position: Position) -> bool {
        self.inflight.binary_search(&position).is_ok()
    }

    /// Adds the messages that the share groups of the topics' own partition have not dispatched yet, or have in flight.
    fn add_shares(&mut self, topics: &[TopicName], group: &RaftGroup<PartitionState>) {
        for (known, topic) in self.above.iter_mut().zip(topics) {
            let above = group.with_state(|state| state.share_groups().needed_above(topic));
            if let Some(above) = above {
                *known = Some(known.map_or(above, |known| known.min(above)));
            }
        }
        let numbers = topics.iter().zip(0..);
        let numbers: HashMap<&TopicName, usize> = numbers.collect();
        // Reads both under one lock. Otherwise a message that a member releases in between could be missed: it is no longer held, and its
        // topic has been rewound to before it.
        group.with_state(|state| {
            self.inflight.extend(state.share_groups().held());
            for (topic, after) in state.share_groups().behind() {
                if let Some(known) = numbers.get(topic).map(|number| &mut self.above[*number]) {
                    *known = Some(known.map_or(after, |known| known.min(after)));
                }
            }
        });
    }

    fn nobody(topics: usize) -> Self {
        Self {
            above: vec![None; topics],
            inflight: Vec::new(),
        }
    }

    /// Merges one partition's reply: a message is needed if any partition needs it.
    fn add(&mut self, from: usize, reply: &proto::NeededReply) {
        for (known, above) in self.above[from..].iter_mut().zip(&reply.above) {
            if *above != NOBODY {
                let above = Position(*above);
                *known = Some(known.map_or(above, |known| known.min(above)));
            }
        }
        self.inflight
            .extend(reply.inflight.iter().copied().map(Position));
    }
}

impl UndeliveredQuery<'_> {
    /// Queries all partition leaders for the holders of each topic. Returns `None` if one did not
    /// respond.
    pub(super) async fn claims(
        &self,
        partition: PartitionId,
        group: &RaftGroup<PartitionState>,
        topics: &[TopicName],
    ) -> Option<Vec<Claims>> {
        let request = proto::NeededRequest {
            partition: u32::from(partition.0),
            wants_claims: true,
            ..Default::default()
        };
        let mut all = vec![Claims::default(); topics.len()];
        let merge = |_, from: usize, reply: &proto::NeededReply| {
            for claim in &reply.claims {
                if let Some(claims) = all[from..].get_mut(claim.topic as usize) {
                    claims.add(Position(claim.above), &claim.user, claim.is_backend);
                }
            }
        };
        let asked = Vec::from_iter(0..self.partitions);
        self.ask_leaders(&asked, request, topics, merge).await?;
        let mut shared = Undelivered::nobody(topics.len());
        shared.add_shares(topics, group);
        for (claims, above) in all.iter_mut().zip(shared.above) {
            if let Some(above) = above {
                claims.add(above, "", true);
            }
        }
        Some(all)
    }

    /// Queries all partition leaders about the messages of some topics in `partition`, up to the position `last`. Returns `None` if one
    /// did not respond; the caller must then assume that every message is needed.
    pub async fn ask(
        &self,
        partition: PartitionId,
        group: &RaftGroup<PartitionState>,
        topics: &[TopicName],
        last: Option<Position>,
    ) -> Option<Undelivered> {
        let committed = Position::end_of(group.applied());
        let mut asked = Vec::from_iter(0..self.partitions);
        // A share group assigns old messages to new sessions.
        if let Some((known, last)) = self.sessionless.zip(last)
            && group.with_state(|it| it.share_groups().generation()) == 0
        {
            asked.retain(|it| !known.needs_nothing(*it, last));
        }
        let pushed = group.with_state(|state| state.push_cursor().map(|it| it.after));
        let pushed = pushed.filter(|it| Some(*it) < last);
        let last = last.filter(|_| self.awaits_reports);
        let mut needed = Undelivered::nobody(topics.len());
        let request = proto::NeededRequest {
            partition: u32::from(partition.0),
            reported_upto: last.map(|it| it.0),
            pushed_upto: pushed.map(|it| it.0),
            ..Default::default()
        };
        let merge = |sessions, from, reply: &proto::NeededReply| {
            needed.add(from, reply);
            if let Some(known) = self.sessionless.filter(|_| reply.has_no_sessions) {
                known.0.lock().insert(sessions, committed);
            }
        };
        self.ask_leaders(&asked, request, topics, merge).await?;
        if group.with_state(|it| it.share_groups().generation()) > 0 {
            needed.add_shares(topics, group);
        }
        needed.inflight.sort_unstable();
        Some(needed)
    }

    /// Sends `request` for batches of `topics`. `merge` gets each reply with its partition and the
    /// index of its first topic.
    async fn ask_leaders(
        &self,
        partitions: &[u16],
        request: proto::NeededRequest,
        topics: &[TopicName],
        mut merge: impl FnMut(u16, usize, &proto::NeededReply),
    ) -> Option<()> {
        let mut partitions = partitions.to_vec();
        partitions.retain(|it| !self.ignored.contains(&PartitionId(*it)));
        let mut from = 0;
        while from < topics.len() {
            // The other partitions would search their sessions in vain.
            let outages = &self.asking.leaders.outages;
            outages
                .check(partitions.iter().copied().map(PartitionId))
                .ok()?;
            let mut bytes = 0;
            let some = topics[from..].iter().take(TOPICS_MAX).take_while(|topic| {
                bytes += topic.as_str().len() + 4;
                bytes <= TOPIC_BYTES_MAX
            });
            let some = &topics[from..from + some.count().max(1)];
            let asked = partitions.iter().map(|&sessions| {
                let request = proto::NeededRequest {
                    sessions: u32::from(sessions),
                    topics: some.iter().map(|topic| topic.as_str().to_owned()).collect(),
                    ..request
                };
                self.asking
                    .leader(PartitionId(sessions), request, ANSWER_WITHIN)
            });
            let replies = futures::future::join_all(Vec::from_iter(asked)).await;
            for (sessions, reply) in partitions.iter().zip(replies) {
                let reply = reply?;
                if reply.is_pending || reply.above.len() != some.len() {
                    return None;
                }
                merge(*sessions, from, &reply);
            }
            from += some.len();
        }
        Some(())
    }
}

magpie_partitions::query!(NeededRequest -> NeededReply: needed, serve);

/// Serves the query for the sessions of a partition that this node leads.
///
/// The read is linearizable: it takes a read index after the query arrives, and waits until that is applied. A subscription that the reply
/// misses therefore commits after the query, its SUBACK is sent later still, and it is owed no message committed before the query. Known
/// subscriptions can only need fewer of these messages over time: floors and a subscription's `since` never decrease, even when a session
/// is taken over or a node stops. The caller may therefore act on the reply at any later time.
async fn serve(
    groups: &Groups,
    request: proto::NeededRequest,
) -> Result<proto::NeededReply, Status> {
    let sessions = partition_id(request.sessions)?;
    let partition = partition_id(request.partition)?;
    if request.topics.len() > TOPICS_MAX {
        return Err(Status::invalid_argument("too many topics"));
    }
    let group = replica(groups, sessions)?;
    group.catch_up().await.map_err(unavailable)?;
    let mut above = Vec::with_capacity(request.topics.len());
    let mut claims = Vec::new();
    let access = if request.wants_claims {
        let control = groups.control().ok_or_else(no_replica)?;
        Some(control.with_state(|state| state.access().snapshot()))
    } else {
        None
    };
    for (number, topic) in (0..).zip(request.topics) {
        let topic =
            TopicName::try_from(topic).map_err(|_| Status::invalid_argument("not a topic name"))?;
        if let Some(upto) = request.reported_upto
            && group.with_state(|it| {
                it.recipients()
                    .awaits_progress(partition, &topic, Position(upto))
            })
        {
            return Ok(proto::NeededReply {
                is_pending: true,
                ..Default::default()
            });
        }
        // Releases the state lock between topics, because a topic with many sessions is slow to check.
        let mut needed = group.with_state(|state| state.sessions().needed_above(partition, &topic));
        // A replay discards live messages as acknowledged, but their push events are still due. The push cursor limits what it keeps.
        if let Some(pushed) = request.pushed_upto.map(Position)
            && let Some(needed) = needed.as_mut().filter(|it| **it > pushed)
            && let Some(awaited) =
                group.with_state(|it| it.recipients().replays_await_above(partition, &topic))
        {
            magpie_failpoint::case!(
                "a trim keeps a replayed message for push",
                awaited < *needed
            );
            *needed = awaited.clamp(pushed, *needed);
        }
        above.push(needed.map_or(NOBODY, |above| above.0));
        if let Some(access) = &access {
            let found = group.with_state(|it| Claims::of(it.sessions(), access, partition, &topic));
            claims.extend(
                found
                    .0
                    .into_iter()
                    .map(|(above, holder)| proto::QueueClaim {
                        topic: number,
                        above: above.0,
                        user: holder.user,
                        is_backend: holder.is_backend,
                    }),
            );
        }
        tokio::task::consume_budget().await;
    }
    let inflight =
        group.with_state(|state: &PartitionState| state.sessions().inflight_in(partition));
    Ok(proto::NeededReply {
        above,
        inflight: inflight.into_iter().map(|position| position.0).collect(),
        is_pending: false,
        claims,
        has_no_sessions: group.with_state(|it| it.sessions().stored_count() == 0),
    })
}
