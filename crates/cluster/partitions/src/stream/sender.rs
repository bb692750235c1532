//! The task behind a stream: sends batches to the partition's current leader, and resends unanswered ones.
//!
//! It treats records as opaque bytes. A *link* here is the call to the leader, not a peer link of the direct class.
//!
//! ```text
//!   queued items ──► waiting ──► batch seq n ──► link to the leader ──► answer n ──► done
//!                                  ▲    (window)          │
//!                                  └──── link broken: again from the first unanswered
//! ```

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magpie_failpoint::fail_point;
use magpie_rpc::Incoming;
use magpie_state::partition::{AppendAnswer, PartitionAnswer};
use magpie_state::{NodeId, PartitionId};
use magpie_task::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::PendingWill;
use super::append::{Appended, propose_parts};
use super::batch::{Batch, Member};
use super::overdue::Overdue;
use super::refusals::MemoryRefusals;
use super::{Batches, Item, Rider};
use crate::index::PartitionIndex;
use crate::interface::group_ids::group_of;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::leaders::SILENT_AFTER;
use crate::{Fatal, Partitions, Submitted, proto};

const LOG: &str = "magpie_cluster::stream::sender";

/// Maximum number of batches in flight. The partition must remember more outcomes than this, to answer every batch that is resent.
const WINDOW: usize = 8;
const _: () = assert!((WINDOW as u64) < magpie_state::partition::ANSWERS_KEPT);
/// Interval between deadline checks.
const DEADLINES_EVERY: Duration = Duration::from_millis(200);

/// The task behind a [`Stream`](super::Stream).
pub(super) struct Sender {
    partition: PartitionId,
    partitions: Partitions,
    fatal: FatalSwitch,
    queued: mpsc::Receiver<Item>,
    /// Submissions that left the queue but are in no batch yet, and so were certainly not proposed.
    waiting: VecDeque<Item>,
    /// Batches without an answer, oldest first, with consecutive numbers.
    unanswered: VecDeque<Batch>,
    next_seq: u64,
    overdue: Arc<Overdue>,
    progress: watch::Sender<Batches>,
    pub(super) refusals: Arc<MemoryRefusals>,
    pub(super) rider: Arc<OnceLock<Rider>>,
}

/// The connection to the leader: the local Raft group, or a gRPC stream to another node.
enum Link {
    Local {
        group: magpie_raft::RaftGroup<magpie_state::partition::PartitionState>,
        index: Option<Arc<PartitionIndex>>,
        answers: Answers,
        answered: mpsc::Receiver<(u64, LinkAnswer)>,
    },
    Remote {
        batches: mpsc::Sender<proto::AppendBatch>,
        answered: Incoming<proto::AppendAnswer>,
    },
}

type Answers = mpsc::Sender<(u64, LinkAnswer)>;

#[expect(clippy::large_enum_variant, reason = "nearly every value is an answer")]
enum LinkAnswer {
    /// The partition's response, with the log index of the entry, which may be a duplicate of the batch.
    Answer(u64, AppendAnswer, Vec<PendingWill>),
    /// The node does not lead; it may name the one that does.
    NotLeader(Option<NodeId>),
    /// The link has failed.
    Broken,
}

/// Why the sender stopped using a link.
enum LinkEnd {
    Stopping,
    /// Reconnect, immediately or after a delay.
    Retry {
        pause: bool,
    },
}

impl Sender {
    pub(super) fn new(
        partition: PartitionId,
        partitions: Partitions,
        fatal: FatalSwitch,
        queued: mpsc::Receiver<Item>,
        overdue: Arc<Overdue>,
        progress: watch::Sender<Batches>,
    ) -> Self {
        Self {
            partition,
            partitions,
            fatal,
            queued,
            waiting: VecDeque::new(),
            unanswered: VecDeque::new(),
            next_seq: 1,
            overdue,
            progress,
            refusals: Arc::default(),
            rider: Arc::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let stop = self.partitions.stop.clone();
        let mut deadlines = magpie_task::ticks(DEADLINES_EVERY);
        loop {
            let end = match self.connect().await {
                Some((leader, link)) => self.drive(leader, link, &mut deadlines).await,
                None => LinkEnd::Retry { pause: true },
            };
            match end {
                LinkEnd::Stopping => break,
                LinkEnd::Retry { pause: false } => {}
                LinkEnd::Retry { pause: true } => {
                    let mut leaders = self.partitions.leaders.changes();
                    tokio::select! {
                        () = stop.cancelled() => break,
                        () = leaders.next() => {}
                        () = Backoff::Prompt.pause() => {}
                    }
                }
            }
            while let Ok(item) = self.queued.try_recv() {
                self.waiting.push_back(item);
            }
            self.expire_deadlines();
        }
        self.close();
    }

    /// Opens a link to the leader, if one is known and reachable.
    async fn connect(&mut self) -> Option<(NodeId, Link)> {
        let leader = self.partitions.leaders.leader(group_of(self.partition))?;
        if leader == self.partitions.local.node {
            let group = self.partitions.groups.partition(self.partition)?;
            let (answers, answered) = mpsc::channel(2 * WINDOW);
            return Some((
                leader,
                Link::Local {
                    group,
                    index: self.partitions.groups.any_index(self.partition),
                    answers,
                    answered,
                },
            ));
        }
        let (batches, requests) = mpsc::channel(2 * WINDOW);
        // The first message only names the partition. Real batches are numbered from 1.
        let hello = proto::AppendBatch {
            partition: u32::from(self.partition.0),
            ..Default::default()
        };
        batches.send(hello).await.ok()?;
        let requests = ReceiverStream::new(requests);
        let opening = self.partitions.calls.open(self.partition, leader, requests);
        let answered = opening.await.ok()?;
        Some((leader, Link::Remote { batches, answered }))
    }

    /// Sends batches over one link until it fails, the leader changes, or the node stops.
    async fn drive(
        &mut self,
        leader: NodeId,
        mut link: Link,
        deadlines: &mut tokio::time::Interval,
    ) -> LinkEnd {
        let stop = self.partitions.stop.clone();
        let mut leaders = self.partitions.leaders.changes();
        // Start again at the oldest unanswered batch. The partition drops duplicates.
        let mut sent = 0;
        let mut items = Vec::new();
        loop {
            while sent < WINDOW {
                if sent == self.unanswered.len() && !self.make_batch() {
                    break;
                }
                debug_assert!(
                    self.unanswered.len() <= WINDOW,
                    "the link's channels hold a whole window"
                );
                self.unanswered[sent].sent = Instant::now();
                // Sending waits when the group stops committing. The timeout lets deadlines expire meanwhile.
                match tokio::time::timeout(DEADLINES_EVERY, self.send(&mut link, sent)).await {
                    Ok(true) => {}
                    Ok(false) => return LinkEnd::Retry { pause: true },
                    Err(_) if stop.is_cancelled() => return LinkEnd::Stopping,
                    Err(_) => {
                        self.expire_deadlines();
                        if self.partitions.leaders.leader(group_of(self.partition)) != Some(leader)
                        {
                            return LinkEnd::Retry { pause: false };
                        }
                        continue;
                    }
                }
                sent += 1;
            }
            let room = self.unanswered.len() < 2 * WINDOW;
            tokio::select! {
                biased;
                () = stop.cancelled() => return LinkEnd::Stopping,
                (seq, answer) = link.next() => match self.handle(seq, answer) {
                    Ok(answered) => sent -= answered.min(sent),
                    Err(end) => return end,
                },
                taken = self.queued.recv_many(&mut items, super::QUEUED_MAX), if room => {
                    if taken == 0 {
                        return LinkEnd::Stopping;
                    }
                    self.waiting.extend(items.drain(..));
                }
                () = leaders.next() => {
                    if self.partitions.leaders.leader(group_of(self.partition)) != Some(leader) {
                        return LinkEnd::Retry { pause: false };
                    }
                }
                _ = deadlines.tick(), if !self.unanswered.is_empty() => {
                    self.expire_deadlines();
                    let leads_here = matches!(&link, Link::Local { group, .. } if group.is_leader());
                    if !leads_here && self.is_stalled() {
                        return LinkEnd::Retry { pause: true };
                    }
                }
            }
        }
    }

    /// Whether to abandon this link: the oldest batch is late and the leader is unresponsive. A leader that is only slow still has the
    /// proposal, and resending would add to its load.
    fn is_stalled(&self) -> bool {
        let oldest = self.unanswered.front();
        let leaders = &self.partitions.leaders;
        oldest.is_some_and(|batch| batch.sent.elapsed() > SILENT_AFTER)
            && !leaders.is_led(group_of(self.partition))
    }

    /// Builds a batch from the waiting submissions. Returns false if there are none.
    fn make_batch(&mut self) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        // The lock orders this with `has_unanswered`: once a node has applied a mark and reported
        // an empty stream, it builds no batch with a client's message.
        let mut is_refused = false;
        self.progress.send_if_modified(|it| {
            is_refused = self.partitions.outages().contains(self.partition)
                && self.waiting.iter().any(|it| !it.outlasts_outage);
            if !is_refused {
                it.built = self.next_seq;
            }
            // No task waits for this number.
            false
        });
        if is_refused {
            self.expire_deadlines();
            return self.make_batch();
        }
        let batch = Batch::take(self.next_seq, &mut self.waiting);
        let mut batch = batch.expect("a submission is waiting");
        if let Some(rider) = self.rider.get() {
            batch.carry(rider);
        }
        fail_point!("stream.batched", [batch.records()]);
        debug_assert!(
            self.unanswered
                .back()
                .is_none_or(|last| last.seq + 1 == batch.seq),
            "sequence numbers have no gaps"
        );
        self.next_seq += 1;
        self.unanswered.push_back(batch);
        true
    }

    async fn send(&mut self, link: &mut Link, at: usize) -> bool {
        let batch = &self.unanswered[at];
        let mut message = proto::AppendBatch {
            partition: u32::from(self.partition.0),
            seq: batch.seq,
            count: batch.count,
            has_control: batch.has_control,
            ..Default::default()
        };
        match link {
            Link::Remote { batches, .. } => {
                message.records = batch.records();
                batches.send(message).await.is_ok()
            }
            Link::Local {
                group,
                index,
                answers,
                ..
            } => {
                let seq = message.seq;
                let answers = answers.clone();
                propose_parts(group, index.as_deref(), self.partitions.local, message, &batch.parts, move |outcome| {
                    let answer = match outcome {
                        Ok(Appended {
                            index,
                            answer: PartitionAnswer::Append(answer),
                            last_words,
                        }) => LinkAnswer::Answer(index, answer, last_words),
                        Ok(Appended { answer, .. }) => {
                            tracing::error!(target: LOG, ?answer, "unexpected response to an append");
                            LinkAnswer::Broken
                        }
                        Err(magpie_raft::ProposeError::NotLeader { leader }) => {
                            LinkAnswer::NotLeader(leader)
                        }
                        Err(_) => LinkAnswer::Broken,
                    };
                    // The channel holds a whole window, so this fails only if the link was abandoned.
                    let _ = answers.try_send((seq, answer));
                })
                .await;
                true
            }
        }
    }

    /// Handles a response, and returns how many batches it completed.
    fn handle(&mut self, seq: u64, answer: LinkAnswer) -> Result<usize, LinkEnd> {
        let (index, outcome, last_words) = match answer {
            LinkAnswer::Answer(index, AppendAnswer::Accepted(outcome), last_words) => {
                (Some(index), outcome, last_words)
            }
            LinkAnswer::Answer(_, AppendAnswer::Duplicate { outcome, index }, last_words) => {
                (index, outcome, last_words)
            }
            LinkAnswer::Answer(_, AppendAnswer::Gap { last }, _) => {
                let first = self
                    .unanswered
                    .front()
                    .map_or(self.next_seq, |batch| batch.seq);
                if last.saturating_add(1) < first {
                    tracing::error!(target: LOG, partition = %self.partition, last, first, "the partition is missing batches that it had accepted");
                }
                return Err(LinkEnd::Retry { pause: false });
            }
            LinkAnswer::Answer(_, AppendAnswer::Ended, _) => {
                let why = "a partition declared this incarnation of the node down";
                self.fatal.trip(Fatal::Down(why.to_owned()));
                return Err(LinkEnd::Stopping);
            }
            LinkAnswer::NotLeader(leader) => {
                if let Some(leader) = leader {
                    self.partitions
                        .leaders
                        .hint(group_of(self.partition), leader);
                }
                return Err(LinkEnd::Retry { pause: true });
            }
            LinkAnswer::Broken => return Err(LinkEnd::Retry { pause: true }),
        };
        // Answers come in order, so the answered batch is the oldest, or was answered over an earlier link.
        match self.unanswered.front() {
            Some(batch) if batch.seq == seq => {}
            Some(batch) if batch.seq < seq => return Err(LinkEnd::Retry { pause: true }),
            _ => return Ok(0),
        }
        if let Some(batch) = self.unanswered.pop_front() {
            self.progress.send_modify(|it| it.answered = seq);
            self.overdue.settle(&batch.given_up());
            self.refusals.note(self.partition, &batch, &outcome);
            batch.complete(index, &outcome, &last_words);
        }
        Ok(1)
    }

    /// Fails the submissions that are past their deadline: as not proposed if they are in no batch yet, otherwise as unknown. Their batches
    /// are still sent, because sequence numbers must have no gaps. The mark of an outage ends all deadlines.
    fn expire_deadlines(&mut self) {
        let deadline = self.partitions.config.publish_deadline;
        let is_unavailable = self.partitions.outages().contains(self.partition);
        let has_expired = |queued: Instant| is_unavailable || queued.elapsed() > deadline;
        let mut lasting = Vec::new();
        while let Some(item) = self.waiting.pop_front_if(|it| has_expired(it.queued)) {
            if item.outlasts_outage {
                lasting.push(item);
            } else if is_unavailable {
                (item.done)(Submitted::Unavailable(self.partition));
            } else {
                (item.done)(Submitted::NotProposed);
            }
        }
        for item in lasting.into_iter().rev() {
            self.waiting.push_front(item);
        }
        let mut given_up = Vec::new();
        let members = self
            .unanswered
            .iter_mut()
            .flat_map(|batch| &mut batch.members);
        let is_late = |member: &&mut Member| !member.is_patient && has_expired(member.queued);
        for member in members.filter(is_late) {
            if let Some(done) = member.done.take() {
                given_up.push((member.client.clone(), done));
            }
        }
        // Mark them overdue before the callbacks run: a callback may lead to a detach or takeover that checks at once.
        let clients = given_up.iter().filter_map(|(client, _)| client.clone());
        self.overdue.give_up(clients.collect());
        given_up
            .into_iter()
            .for_each(|(_, done)| done(Submitted::Unknown));
    }

    /// Fails all submissions when the node stops: as not proposed if they are in no batch, otherwise as unknown.
    fn close(mut self) {
        self.queued.close();
        self.overdue.close();
        while let Ok(item) = self.queued.try_recv() {
            self.waiting.push_back(item);
        }
        self.waiting
            .into_iter()
            .for_each(|item| (item.done)(Submitted::NotProposed));
        let members = self.unanswered.into_iter().flat_map(|batch| batch.members);
        members
            .filter_map(|member| member.done)
            .for_each(|done| done(Submitted::Unknown));
    }
}

impl Link {
    async fn next(&mut self) -> (u64, LinkAnswer) {
        match self {
            Self::Local { answered, .. } => {
                answered.recv().await.unwrap_or((0, LinkAnswer::Broken))
            }
            Self::Remote { answered, .. } => match answered.message().await {
                Ok(Some(reply)) if reply.answer.is_empty() => {
                    let leader = (reply.leader != 0).then_some(NodeId(reply.leader));
                    (reply.seq, LinkAnswer::NotLeader(leader))
                }
                Ok(Some(reply)) => match PartitionAnswer::decode(reply.answer) {
                    Ok(PartitionAnswer::Append(answer)) => {
                        let wills = reply.last_words.into_iter().map(Into::into).collect();
                        (reply.seq, LinkAnswer::Answer(reply.index, answer, wills))
                    }
                    _ => (reply.seq, LinkAnswer::Broken),
                },
                Ok(None) | Err(_) => (0, LinkAnswer::Broken),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_state::{EncodedRecords, Record};
    use tokio::sync::Semaphore;
    use tokio::time::sleep;

    use super::*;
    use crate::kit::silent_leader::SilentLeader;
    use crate::stream::Records;

    const PARTITION: PartitionId = PartitionId(0);

    /// A sender with one batch on the way.
    fn sender(partitions: Partitions) -> Sender {
        let (_, queued) = mpsc::channel(1);
        let mut sender = Sender::new(
            PARTITION,
            partitions,
            FatalSwitch::default(),
            queued,
            Arc::new(Overdue::new()),
            watch::Sender::default(),
        );
        sender.waiting.push_back(Item {
            records: Records::new(EncodedRecords::of(&[Record::NodeAlive { at_ms: 1 }]), None),
            queued: Instant::now(),
            outlasts_outage: false,
            done: Box::new(|_| ()),
            _bytes: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        });
        assert!(sender.make_batch());
        sender
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_to_a_silent_leader_is_given_up_when_another_is_elected() {
        let leader = SilentLeader::of(PARTITION);
        let mut sender = sender(leader.partitions.clone());
        let link = leader.replace_during(sender.connect()).await;
        assert!(link.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_proves_itself_is_waited_for_however_slow_its_disk_is() {
        let sender = sender(SilentLeader::of(PARTITION).partitions);
        let leaders = &sender.partitions.leaders;
        for _ in 0..10 {
            sleep(Duration::from_secs(1)).await;
            leaders.confirm(group_of(PARTITION), NodeId(2), 1, Instant::now());
            assert!(!sender.is_stalled());
        }
        sleep(2 * SILENT_AFTER).await;
        assert!(sender.is_stalled(), "nothing is heard of it any more");
    }
}
