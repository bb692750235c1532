//! Replays history for `$from/` subscriptions, and then changes over to live messages without a gap or a duplicate.
//!
//! A replay does not make live messages wait, because it may take longer than they can be queued. It *drops* those that history keeps, and
//! reads them from there in a further round. In each partition:
//!
//! ```text
//!       ┌───────── the round has more pages ─────────► Paging: live messages are dropped
//!       │                                                │
//!   Opening a round: live messages are held  ◄───────────┘
//!       │
//!       └── the round fits into one page ────────────► Finished: only live messages up to the round's end are dropped
//! ```
//!
//! A round ends at a read index that is taken after it was opened. So it has every message that was dropped before.

mod read;
mod sift;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::mem;

use magpie_codec::{QoS, Text, TopicFilter};
use magpie_session::{Delivery, Session};
use magpie_state::partition::StoredSession;
use magpie_state::{ClientId, PartitionId, Position, Replay, ReplayCursor};
pub use read::{ReplayPage, ReplayPart, ReplayRead};

use crate::grant::{Grant, Now};
use crate::inbox::Inbox;
use crate::origin::Origin;
use crate::queue::QueueLock;
use crate::weight::Weight;

/// The most pages in one step.
const PARTS_MAX: usize = 64;

/// The replays of one connection. They share one step at a time, which bounds their memory.
#[derive(Debug, Default)]
pub(crate) struct Replays {
    /// By number.
    all: BTreeMap<u32, Running>,
    /// The number of the newest replay.
    number: u32,
    /// The unfinished cursors, in the order in which they are read.
    turns: VecDeque<(u32, PartitionId)>,
    step: Step,
    is_reading: bool,
    /// Live messages must pass [`Inbox::sift`].
    pub(crate) is_sifting: bool,
    /// A cursor has changed, so messages that were sifted before must be sifted again.
    must_resift: bool,
    /// Live messages that wait for the first page of a round.
    held: Vec<Delivery>,
    /// The highest end of a finished cursor in each partition.
    ends: BTreeMap<PartitionId, Position>,
}

#[derive(Debug)]
struct Running {
    replay: Replay,
    /// One for each cursor.
    tracks: Vec<Track>,
}

/// The part of a cursor's state that is not stored.
#[derive(Debug, Clone, Default)]
struct Track {
    /// The read in progress opens a round.
    is_opening: bool,
    /// Whether its previous page followed a gap; `None` before the first.
    had_gap: Option<bool>,
}

/// The pages that the client is receiving.
#[derive(Debug, Default)]
struct Step {
    parity: bool,
    /// An earlier connection opened it, and it has to be read again.
    is_resumed: bool,
    /// The cursors after it, which the next step stores.
    advanced: Vec<(u32, ReplayCursor)>,
    /// The number of its unacknowledged QoS 1 and 2 messages.
    open: usize,
    /// Its messages that an earlier connection has sent.
    sent: HashSet<Origin>,
    /// Its acknowledged messages.
    done: Vec<Origin>,
    /// The amount by which the queue's limit is raised, so that its pages do not displace live messages.
    lent: Weight,
}

impl Inbox {
    /// Whether live messages must pass [`sift`](Self::sift) before they are delivered.
    #[inline]
    #[must_use]
    pub fn is_sifting(&self) -> bool {
        self.replays.as_ref().is_some_and(|it| it.is_sifting)
    }

    /// The session's replays, finished or not.
    pub fn replays(&self) -> impl Iterator<Item = &Replay> {
        let all = self.replays.iter().flat_map(|it| it.all.values());
        all.map(|it| &it.replay)
    }

    /// Whether the subscription to `filter` was last replayed from this starting point.
    #[must_use]
    pub fn has_replayed(&self, filter: &TopicFilter, start: &Text) -> bool {
        self.replays()
            .any(|it| it.filter == *filter && it.start == *start)
    }

    /// Allocates the number of a new replay.
    pub fn next_replay_number(&mut self) -> u32 {
        let replays = self.replays.get_or_insert_default();
        replays.number = replays.number.wrapping_add(1);
        replays.number
    }

    /// Starts a replay, which replaces an earlier one of its filter. The tails must already offer the messages of its subscription.
    pub fn start_replay(&mut self, replay: Replay) {
        self.end_replay(&replay.filter);
        self.replays.get_or_insert_default().add(replay);
    }

    /// Ends the replay of a subscription, if it has one, and withdraws its unsent messages.
    pub(crate) fn end_replay(&mut self, filter: &TopicFilter) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        let ended = replays
            .all
            .extract_if(.., |_, it| it.replay.filter == *filter)
            .next();
        let Some((number, Running { replay, .. })) = ended else {
            return;
        };
        replays.turns.retain(|(of, _)| *of != number);
        replays.must_resift = true;
        let Step { advanced, open, .. } = &mut replays.step;
        // Within a step, only one replay can match a topic.
        let is_its = |partition| {
            advanced
                .iter()
                .any(|(of, it)| (*of, it.partition) == (number, partition))
        };
        self.batch.retain(|delivery| {
            let is_withdrawn = matches!(delivery.token.into(), Origin::Replayed(partition, ..) if is_its(partition))
                && replay.filter.matches(&delivery.message.topic);
            if is_withdrawn {
                self.freed += Weight::of(delivery);
                *open = open.saturating_sub(usize::from(delivery.qos > QoS::AtMostOnce));
            }
            !is_withdrawn
        });
    }

    /// Returns the next step to read, once the client has completed the previous one. It must come back by
    /// [`handle_replayed`](Self::handle_replayed), even if reading fails.
    #[inline]
    pub fn poll_replay(&mut self, queue: &impl QueueLock) -> Option<ReplayRead> {
        let replays = self.replays.as_mut().filter(|it| it.wants_step())?;
        let is_replayed = |it: &Delivery| matches!(it.token.into(), Origin::Replayed(..));
        if self.batch.iter().any(is_replayed) {
            return None;
        }
        let lent = mem::take(&mut replays.step.lent);
        queue.with_queue(|queue| {
            queue.held -= mem::take(&mut self.freed);
            queue.limit -= lent;
        });
        Some(replays.begin_step())
    }

    /// Queues the pages of a step. A persistent session must have committed its [change](ReplayRead::change).
    pub fn handle_replayed(
        &mut self,
        queue: &impl QueueLock,
        read: ReplayRead,
        client: &ClientId,
        session: &Session,
        now: Now,
    ) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        (replays.is_reading, replays.must_resift) = (false, true);
        if read.change().is_some() {
            replays.step = Step {
                parity: read.parity,
                ..Step::default()
            };
        }
        let mut deliveries = Vec::new();
        for part in read.parts {
            replays.take_part(part, client, session, now, &mut deliveries);
        }
        let step = &mut replays.step;
        let sent = mem::take(&mut step.sent);
        step.is_resumed = false;
        for delivery in deliveries {
            if !sent.contains(&delivery.token.into()) {
                step.open += usize::from(delivery.qos > QoS::AtMostOnce);
                step.lent += Weight::of(&delivery);
                self.batch.push_back(delivery);
            }
        }
        queue.with_queue(|queue| {
            queue.limit += step.lent;
            queue.held += step.lent;
        });
    }
}

impl Replays {
    /// Continues the replays of a stored session. `sent` are the replayed messages that it lists, each with whether it is sent again under
    /// its packet id. A replay at QoS 0 ends with its connection, because nothing tells which messages the client has received.
    pub(crate) fn restore(
        stored: &StoredSession,
        mut sent: Vec<(Origin, bool)>,
    ) -> Option<Box<Self>> {
        let mut replays = Self {
            number: stored.replays.all.iter().map(|it| it.number).max()?,
            ..Self::default()
        };
        for replay in &stored.replays.all {
            let all = &stored.subscriptions;
            let at = all.binary_search_by(|it| it.filter.cmp(&replay.filter));
            if at.is_ok_and(|at| all[at].options.qos > QoS::AtMostOnce) {
                replays.add(replay.clone());
            }
        }
        // The partition lists a QoS 2 delivery in a cursor once its packet id is reused.
        for cursor in &stored.cursors {
            if let Origin::Replayed(..) = Origin::at(cursor.partition, cursor.floor) {
                sent.extend(
                    cursor
                        .done
                        .iter()
                        .map(|it| (Origin::at(cursor.partition, *it), false)),
                );
            }
        }
        let parity = stored.replays.parity;
        sent.retain(|(origin, _)| matches!(origin, Origin::Replayed(.., of) if *of == parity));
        let done = sent.iter().filter(|(_, is_open)| !is_open);
        let mut cursors = replays.all.values().flat_map(|it| &it.replay.cursors);
        let is_resumed = cursors.any(|it| it.open > 0);
        replays.step = Step {
            parity,
            is_resumed,
            open: sent.iter().filter(|(_, is_open)| *is_open).count(),
            done: done.map(|(origin, _)| *origin).collect(),
            sent: sent.iter().map(|(origin, _)| *origin).collect(),
            ..Step::default()
        };
        Some(Box::new(replays))
    }

    /// Records that a replayed message is acknowledged or discarded.
    pub(crate) fn finish(&mut self, origin: Origin) {
        if matches!(origin, Origin::Replayed(.., parity) if parity == self.step.parity) {
            self.step.open = self.step.open.saturating_sub(1);
            self.step.done.push(origin);
        }
    }

    /// The messages of the open step that the next connection must not send.
    pub(crate) fn done(&self) -> impl Iterator<Item = Origin> {
        self.step.done.iter().copied()
    }

    fn add(&mut self, replay: Replay) {
        for cursor in &replay.cursors {
            self.enqueue(replay.number, cursor);
        }
        (self.is_sifting, self.must_resift) = (true, true);
        let tracks = vec![Track::default(); replay.cursors.len()];
        self.all.insert(replay.number, Running { replay, tracks });
    }

    /// A round is read to its end before others begin, so that few cursors have to store a topic.
    fn enqueue(&mut self, number: u32, cursor: &ReplayCursor) {
        if cursor.is_finished() {
            let end = self.ends.entry(cursor.partition).or_default();
            *end = cursor.above.max(*end);
        } else if cursor.upto.is_some() {
            self.turns.push_front((number, cursor.partition));
        } else {
            self.turns.push_back((number, cursor.partition));
        }
    }

    fn wants_step(&self) -> bool {
        let Step {
            is_resumed,
            advanced,
            open,
            ..
        } = &self.step;
        let has_work = !self.turns.is_empty() || !advanced.is_empty();
        !self.is_reading && (*is_resumed || *open == 0 && has_work)
    }

    fn begin_step(&mut self) -> ReplayRead {
        let is_resumed = self.step.is_resumed;
        let mut parts: Vec<ReplayPart> = Vec::new();
        for (number, partition) in &self.turns {
            let running = self
                .all
                .get_mut(number)
                .expect("a replay ends with its turns");
            let at = running
                .replay
                .cursor_of(*partition)
                .expect("a turn is that of a cursor");
            let part = ReplayPart::of(&running.replay, at);
            // A message must not be in a step twice, because its origin identifies it there.
            let overlaps = |it: &ReplayPart| {
                it.cursor.partition == *partition && it.filter.overlaps(&part.filter)
            };
            let is_wanted = match is_resumed {
                true => part.cursor.open > 0,
                false if parts.len() == PARTS_MAX => break,
                false => !parts.iter().any(overlaps),
            };
            if is_wanted {
                running.tracks[at].is_opening = part.cursor.upto.is_none();
                parts.push(part);
            }
        }
        self.is_reading = true;
        ReplayRead::new(
            !self.step.parity,
            is_resumed,
            mem::take(&mut self.step.advanced),
            parts,
        )
    }

    fn take_part(
        &mut self,
        part: ReplayPart,
        client: &ClientId,
        session: &Session,
        now: Now,
        deliveries: &mut Vec<Delivery>,
    ) {
        let (number, partition) = (part.number, part.cursor.partition);
        let Some(Running { replay, tracks }) = self.all.get_mut(&number) else {
            return;
        };
        let at = replay
            .cursor_of(partition)
            .expect("a part is that of a cursor");
        tracks[at].is_opening = false;
        let Some(page) = part.page else {
            return;
        };
        // One notice stands for all partitions at the start, and for consecutive pages of one partition.
        let is_noticed = tracks[at]
            .had_gap
            .unwrap_or_else(|| tracks.iter().any(|it| it.had_gap == Some(true)));
        tracks[at].had_gap = Some(page.notice.is_some());
        if let Some(state) = session.subscription(&replay.filter)
            && let Some(grant) = Grant::of([*state])
        {
            let notice = page.notice.iter().filter(|_| !is_noticed);
            // [MQTT-3.8.3-3]
            let items = page
                .items
                .iter()
                .filter(|it| !(state.options.no_local && it.publisher == *client));
            deliveries.extend(notice.chain(items).map(|item| {
                let origin = Origin::Replayed(partition, item.position, self.step.parity);
                grant
                    .clone()
                    .delivery(item, item.qos.min(grant.qos), origin, now)
            }));
        }
        let mut cursor = part.cursor;
        (cursor.open, cursor.after) = (0, page.next);
        if cursor.after.is_none() {
            cursor.above = cursor.upto.unwrap_or(page.upto);
            cursor.upto = cursor.upto.filter(|_| cursor.is_last);
        }
        replay.cursors[at] = cursor.clone();
        self.turns.retain(|turn| *turn != (number, partition));
        self.enqueue(number, &cursor);
        self.step.advanced.push((number, cursor));
    }
}
