//! Determines which messages are still needed, by querying the partitions that hold the sessions.
//!
//! Retention calls this before it trims the log or deletes kept messages. This module changes no state.
//! A partition is asked only about the topics that the summary of its filters matches (ADR 45).

mod known;
pub(crate) mod serve;

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_partitions::Partitions;
use magpie_raft::RaftGroup;
use magpie_state::partition::{FilterSummary, HashedTopic, PartitionState};
use magpie_state::{PartitionId, Position};

pub use self::known::KnownSessions;
use self::known::summary_of;
use super::claims::Claims;
use crate::proto;

/// The topics that are matched against the share groups before other tasks may run.
const SHARE_STEP: Size<usize> = Size::new(128, "trim", 2);
/// The most bytes of Topic Names in one query. Every leader sends a copy to every partition at once.
const TOPIC_BYTES_MAX: usize = 256 << 10;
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
    pub partitions: &'a Partitions,
    /// Whether the query fails while a node has yet to report how far its clients have acknowledged the messages.
    pub awaits_reports: bool,
    /// Spares queries to a caller that asks about one partition repeatedly.
    pub known: Option<&'a KnownSessions>,
    /// The partitions that are not asked. The caller flags their sessions before it drops a message.
    pub ignored: &'a [PartitionId],
}

/// While this stays the same, so do the answers about the messages up to one position.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Revisions {
    upto: Position,
    share_groups: u64,
    pushed: Option<Position>,
    /// The revision of each partition that was asked.
    sessions: Vec<(u16, u64)>,
}

/// One reply of a partition.
struct Answer {
    /// For each topic of the request, its index in the caller's list.
    topics: Vec<usize>,
    reply: proto::NeededReply,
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
    async fn add_shares(&mut self, topics: &[TopicName], group: &RaftGroup<PartitionState>) {
        if !has_share_groups(group) {
            return;
        }
        for (count, (known, topic)) in (1..).zip(self.above.iter_mut().zip(topics)) {
            if count % SHARE_STEP.get() == 0 {
                tokio::task::yield_now().await;
            }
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
    fn add(&mut self, Answer { topics, reply }: Answer) {
        for (topic, above) in topics.into_iter().zip(&reply.above) {
            if *above != NOBODY {
                let known = &mut self.above[topic];
                let above = Position(*above);
                *known = Some(known.map_or(above, |known| known.min(above)));
            }
        }
        self.inflight
            .extend(reply.inflight.iter().copied().map(Position));
    }
}

impl<'a> UndeliveredQuery<'a> {
    /// A query that asks every partition, and awaits no report.
    pub const fn new(partitions: &'a Partitions) -> Self {
        Self {
            partitions,
            awaits_reports: false,
            known: None,
            ignored: &[],
        }
    }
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
        let merge = |answer: Answer| {
            for claim in &answer.reply.claims {
                if let Some(topic) = answer.topics.get(claim.topic as usize) {
                    all[*topic].add(Position(claim.above), &claim.user, claim.is_backend);
                }
            }
        };
        let asked = self.concerned(group, None);
        self.ask_leaders(group, &asked, &request, topics, merge)
            .await?;
        let mut shared = Undelivered::nobody(topics.len());
        shared.add_shares(topics, group).await;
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
        let asked = self.concerned(group, last);
        let request = proto::NeededRequest {
            partition: u32::from(partition.0),
            reported_upto: last.filter(|_| self.awaits_reports).map(|it| it.0),
            pushed_upto: pushed_below(group, last).map(|it| it.0),
            upto: last.map(|it| it.0),
            ..Default::default()
        };
        let mut needed = Undelivered::nobody(topics.len());
        self.ask_leaders(group, &asked, &request, topics, |it| needed.add(it))
            .await?;
        needed.add_shares(topics, group).await;
        needed.inflight.sort_unstable();
        Some(needed)
    }

    /// Queries all partition leaders for the revisions of their needs for the messages of
    /// `partition` up to `upto`. Returns `None` if one did not respond.
    pub(super) async fn revisions(
        &self,
        partition: PartitionId,
        group: &RaftGroup<PartitionState>,
        upto: Position,
    ) -> Option<Revisions> {
        let asked = self.concerned(group, Some(upto));
        self.check_outages(&asked)?;
        let revisions = asked.iter().map(async |&sessions| {
            let request = proto::NeededRequest {
                sessions: u32::from(sessions),
                partition: u32::from(partition.0),
                upto: Some(upto.0),
                wants_only_revision: true,
                ..Default::default()
            };
            Some((
                sessions,
                self.send(group, sessions, request).await?.revision?,
            ))
        });
        let revisions = join_all(Vec::from_iter(revisions)).await;
        Some(Revisions {
            upto,
            share_groups: group.with_state(|it| it.share_groups().needs_revision()),
            pushed: pushed_below(group, Some(upto)),
            sessions: revisions.into_iter().collect::<Option<_>>()?,
        })
    }

    /// The partitions whose sessions may need a message up to `last`.
    fn concerned(&self, group: &RaftGroup<PartitionState>, last: Option<Position>) -> Vec<u16> {
        let mut asked = Vec::from_iter(0..self.partitions.count());
        asked.retain(|it| !self.ignored.contains(&PartitionId(*it)));
        // A share group assigns old messages to new sessions.
        if let Some((known, last)) = self.known.zip(last)
            && !has_share_groups(group)
        {
            asked.retain(|it| !known.needs_nothing(*it, last));
        }
        asked
    }

    /// Sends `request` to the `partitions` for batches of `topics`, and passes each reply to `merge`.
    async fn ask_leaders(
        &self,
        group: &RaftGroup<PartitionState>,
        partitions: &[u16],
        request: &proto::NeededRequest,
        topics: &[TopicName],
        mut merge: impl FnMut(Answer),
    ) -> Option<()> {
        let mut from = 0;
        while from < topics.len() && !partitions.is_empty() {
            self.check_outages(partitions)?;
            let mut bytes = 0;
            let some = topics[from..].iter().take(TOPICS_MAX).take_while(|topic| {
                bytes += topic.as_str().len() + 4;
                bytes <= TOPIC_BYTES_MAX
            });
            let numbers = from..from + some.count().max(1);
            debug_assert!(numbers.len() <= TOPICS_MAX && numbers.end <= topics.len());
            from = numbers.end;
            let batch = Vec::from_iter(numbers.map(|it| (it, HashedTopic::new(&topics[it]))));
            let asked = partitions.iter().map(|&sessions| {
                let send = move |numbers: &[usize]| {
                    let names = numbers.iter().map(|it| topics[*it].as_str().to_owned());
                    let request = proto::NeededRequest {
                        sessions: u32::from(sessions),
                        topics: names.collect(),
                        ..*request
                    };
                    self.send(group, sessions, request)
                };
                let guess = self.known.map(|it| it.summary(sessions));
                ask_matching(&batch, guess.unwrap_or_default(), send)
            });
            for answers in join_all(Vec::from_iter(asked)).await {
                answers?.into_iter().for_each(&mut merge);
            }
        }
        Some(())
    }

    /// Fails if one of the `partitions` is unavailable. The others would search their sessions in vain.
    fn check_outages(&self, partitions: &[u16]) -> Option<()> {
        let partitions = partitions.iter().copied().map(PartitionId);
        self.partitions.outages().check(partitions).ok()
    }

    /// Sends one request to the leader of the partition `sessions`.
    async fn send(
        &self,
        group: &RaftGroup<PartitionState>,
        sessions: u16,
        request: proto::NeededRequest,
    ) -> Option<proto::NeededReply> {
        let committed = Position::end_of(group.applied());
        let count = request.topics.len();
        magpie_metrics::RETENTION_QUERY_TOPICS_TOTAL.increment(count as u64);
        let reply = self
            .partitions
            .calls
            .leader(PartitionId(sessions), request, ANSWER_WITHIN)
            .await
            .ok()?;
        if reply.is_pending || reply.above.len() != count {
            return None;
        }
        if let Some(known) = self.known {
            known.note(sessions, &reply, committed);
        }
        Some(reply)
    }
}

/// Asks one partition about those topics of `batch` that its sessions may need. `send` gets their
/// numbers.
///
/// The first request has the topics that match the guessed `summary`. It is sent even if there are
/// none, because the reply lists the messages in flight. A topic is withheld for good only if the
/// summary in a reply does not match it.
async fn ask_matching<F: Future<Output = Option<proto::NeededReply>>>(
    batch: &[(usize, HashedTopic)],
    mut summary: FilterSummary,
    send: impl Fn(&[usize]) -> F,
) -> Option<Vec<Answer>> {
    let mut withheld = Vec::from_iter(batch);
    let mut answers = Vec::new();
    loop {
        let matching = withheld.extract_if(.., |(_, topic)| summary.may_match(topic));
        let topics = Vec::from_iter(matching.map(|(number, _)| *number));
        if topics.is_empty() && !answers.is_empty() {
            break;
        }
        let reply = send(&topics).await?;
        let previous = std::mem::replace(&mut summary, summary_of(&reply));
        answers.push(Answer { topics, reply });
        if summary == previous {
            break;
        }
    }
    magpie_failpoint::case!("a retention query leaves topics out", !withheld.is_empty());
    magpie_failpoint::case!("a changed summary repeats a query", answers.len() > 1);
    Some(answers)
}

/// Whether the partition has had a share group since this replica was loaded.
fn has_share_groups(group: &RaftGroup<PartitionState>) -> bool {
    group.with_state(|it| it.share_groups().generation()) > 0
}

/// The push cursor, if events are due for messages up to `last`.
fn pushed_below(group: &RaftGroup<PartitionState>, last: Option<Position>) -> Option<Position> {
    let pushed = group.with_state(|state| state.push_cursor().map(|it| it.after));
    pushed.filter(|it| Some(*it) < last)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt as _;
    use magpie_state::partition::FilterShape;

    use super::known::encode_summary;
    use super::*;

    /// Matches the topics with one of these numbers of levels.
    fn of_depths(depths: &[usize]) -> FilterSummary {
        let shapes = depths.iter().map(|depth| FilterShape {
            levels: vec![Vec::new(); *depth],
            is_open: false,
        });
        FilterSummary(shapes.collect())
    }

    /// The requests about the topics 1 to 3, each with that many levels, if the guess and the
    /// replies have these summaries.
    fn requests(guess: &[usize], replies: &[Option<&[usize]>]) -> Vec<Vec<usize>> {
        let topics = ["a", "a/b", "a/b/c"].map(|it| HashedTopic::new(&TopicName::from_static(it)));
        let batch = Vec::from_iter((1..).zip(topics));
        let replies = RefCell::new(replies.iter());
        let send = |_: &[usize]| {
            let reply = replies.borrow_mut().next().map(|it| proto::NeededReply {
                summary: it.map(of_depths).map(encode_summary),
                ..Default::default()
            });
            std::future::ready(reply)
        };
        let answers = ask_matching(&batch, of_depths(guess), send).now_or_never();
        let answers = answers.flatten().expect("there are enough replies");
        answers.into_iter().map(|it| it.topics).collect()
    }

    #[test]
    fn a_topic_is_withheld_only_by_the_summary_of_the_last_reply() {
        assert_eq!(requests(&[2], &[Some(&[2])]), [[2]]);
        assert_eq!(requests(&[2], &[Some(&[])]), [[2]]);
        assert_eq!(requests(&[], &[Some(&[])]), [[0; 0]]);
        let growing: [Option<&[usize]>; 3] = [Some(&[1, 2]), Some(&[3]), Some(&[1, 2, 3])];
        assert_eq!(requests(&[2], &growing), [[2], [1], [3]]);
    }

    #[test]
    fn a_node_without_a_summary_is_asked_about_every_topic() {
        assert_eq!(requests(&[2], &[None, None]), [vec![2], vec![1, 3]]);
    }
}
