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
//!
//! Only a read shows which messages history [keeps](Kept). Every page reports it; a message that arrives before the first page is held, and a *probe*
//! reads just that. Queued messages that history lacks are delivered as usual. They are the oldest, so the first page waits for them.

mod narrow;
mod qos0;
mod read;
mod sift;
mod step;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use magpie_codec::{QoS, Text, TopicFilter};
use magpie_session::Delivery;
use magpie_state::partition::StoredSession;
use magpie_state::{PartitionId, Position, Replay, ReplayCursor, ReplayTerms};
pub use qos0::Qos0Cut;
pub(crate) use read::NoticeKind;
pub use read::{Kept, ReplayPage, ReplayPart, ReplayRead};

use crate::inbox::Inbox;
use crate::origin::{Origin, position_in};
use crate::weight::Weight;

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
    /// A step is being read, or has `arrived`.
    is_reading: bool,
    /// A step whose pages are not queued yet.
    arrived: Option<ReplayRead>,
    /// The cursors for which messages are held until a probe has found what history keeps.
    unprobed: BTreeSet<(u32, PartitionId)>,
    is_probing: bool,
    /// The partitions whose lanes have not yet read all messages that were queued when a replay started or resumed, and where those end.
    queued_ends: BTreeMap<PartitionId, Position>,
    /// Live messages must pass [`Inbox::sift`].
    pub(crate) is_sifting: bool,
    /// A cursor has changed, so messages that were sifted before must be sifted again.
    must_resift: bool,
    /// A replay has ended or resumed, so its terms may exceed what the client can have.
    must_narrow: bool,
    /// Live messages that wait for a probe, or for the first page of a round.
    held: Vec<Delivery>,
    /// Some of them follow the last round of a resumed step.
    holds_live: bool,
    /// The highest end of a finished cursor in each partition.
    ends: BTreeMap<PartitionId, Position>,
}

#[derive(Debug)]
struct Running {
    replay: Replay,
    /// One for each cursor.
    tracks: Vec<Track>,
    /// The client has received Session Present 0 after a restore. Its next SUBSCRIBE must replay again, to report what the restore has lost.
    is_repeatable: bool,
    /// `None` if no rule stores its QoS 0 messages, or if it `is_restored`.
    cut: Option<Qos0Cut>,
    /// An earlier connection has started it.
    is_restored: bool,
}

/// The part of a cursor's state that is not stored.
#[derive(Debug, Clone, Default)]
struct Track {
    /// The read in progress opens a round, or is the first of this connection.
    is_opening: bool,
    /// The messages that history kept at the last read, for each rule.
    kept: Option<Vec<Kept>>,
    /// Messages are held until `kept` is known.
    awaits_kept: bool,
    /// The lane may still have queued messages that are older than history.
    has_queued: bool,
    /// An earlier connection could not store its permission, so only the loss of all of it shows.
    lacks_terms: bool,
    /// The newest message that was queued before the SUBSCRIBE, and may have been discarded.
    discarded_upto: Position,
    /// Whether its previous page followed a gap; `None` before the first.
    had_gap: Option<bool>,
}

/// The pages that the client is receiving.
#[derive(Debug, Default)]
struct Step {
    parity: bool,
    /// An earlier connection opened it, and it has to be read again.
    is_resumed: bool,
    /// The cursors at which its pages begin.
    began: Vec<(u32, ReplayCursor)>,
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
    pub fn is_sifting(&self) -> bool {
        self.replays.as_ref().is_some_and(|it| it.is_sifting)
    }

    /// The session's replays, finished or not.
    pub fn replays(&self) -> impl Iterator<Item = &Replay> {
        let all = self.replays.iter().flat_map(|it| it.all.values());
        all.map(|it| &it.replay)
    }

    /// Whether the subscription to `filter` was last replayed from this starting point.
    pub fn has_replayed(&self, filter: &TopicFilter, start: &Text) -> bool {
        let all = self.replays.iter().flat_map(|it| it.all.values());
        let mut known = all.filter(|it| !it.is_repeatable).map(|it| &it.replay);
        known.any(|it| it.filter == *filter && it.start == *start && !it.is_ended())
    }

    /// Returns the replay of `filter` with only its unfinished cursors, as they were before the open step.
    pub fn rest_of_replay(&self, filter: &TopicFilter) -> Option<Replay> {
        let mut rest = self.replays().find(|it| it.filter == *filter)?.clone();
        for (number, cursor) in &self.replays.as_ref()?.step.began {
            if *number == rest.number
                && let Some(at) = rest.cursor_of(cursor.partition)
            {
                rest.cursors[at] = ReplayCursor {
                    terms: rest.cursors[at].terms.clone(),
                    ..cursor.clone()
                };
            }
        }
        rest.cursors.retain(|it| !it.is_finished());
        Some(rest)
    }

    /// Allocates the number of a new replay.
    pub fn next_replay_number(&mut self) -> u32 {
        let replays = self.replays.get_or_insert_default();
        replays.number = replays.number.wrapping_add(1);
        replays.number
    }

    /// Starts a replay, which replaces an earlier one of its filter. The tails must already offer the messages of its subscription. Unless that
    /// `is_new`, messages may be queued for it.
    pub fn start_replay(&mut self, replay: Replay, is_new: bool, cut: Option<Qos0Cut>) {
        self.remove_replay(&replay.filter);
        let track = |_: &ReplayCursor| Track {
            has_queued: !is_new,
            ..Track::default()
        };
        self.replays.get_or_insert_default().add(replay, cut, track);
    }
}

impl Replays {
    /// Continues the replays of a stored session. `sent` are the replayed messages that it lists, each with whether it is resent under its packet id.
    /// A replay at QoS 0 ends with its connection, because it is unknown which messages the client has received.
    pub(crate) fn restore(
        stored: &StoredSession,
        mut sent: Vec<(Origin, bool)>,
    ) -> Option<Box<Self>> {
        let mut replays = Self {
            number: stored.replays.all.iter().map(|it| it.number).max()?,
            must_narrow: true,
            ..Self::default()
        };
        let mut advanced = Vec::new();
        for mut replay in stored.replays.all.iter().cloned() {
            let all = &stored.subscriptions;
            // A suspended subscription is not listed.
            let Ok(at) = all.binary_search_by(|it| it.filter.cmp(&replay.filter)) else {
                continue;
            };
            if all[at].options.qos == QoS::AtMostOnce {
                // The end is stored, or the replay would return once the subscription has a higher QoS.
                let unfinished = replay.cursors.into_iter().filter(|it| !it.is_finished());
                advanced.extend(unfinished.map(|it| (replay.number, it.into_finished())));
                continue;
            }
            for cursor in &mut replay.cursors {
                // The subscription had no permission for live messages while it was suspended.
                let since = position_in(&all[at].since, cursor.partition);
                cursor.terms.live_above = since.max(cursor.terms.live_above);
            }
            replays.add(replay, None, |cursor| Track {
                has_queued: true,
                lacks_terms: cursor.terms == ReplayTerms::default(),
                discarded_upto: cursor.terms.live_above,
                ..Track::default()
            });
        }
        for running in replays.all.values_mut() {
            running.is_repeatable = stored.is_restored;
            running.is_restored = true;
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
            advanced,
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

    fn add(
        &mut self,
        replay: Replay,
        cut: Option<Qos0Cut>,
        track: impl Fn(&ReplayCursor) -> Track,
    ) {
        let tracks: Vec<_> = replay.cursors.iter().map(track).collect();
        for (cursor, track) in replay.cursors.iter().zip(&tracks) {
            self.enqueue(replay.number, cursor);
            if track.has_queued {
                self.queued_ends
                    .insert(cursor.partition, Position(u64::MAX));
            }
        }
        (self.is_sifting, self.must_resift) = (true, true);
        self.all.insert(
            replay.number,
            Running {
                replay,
                tracks,
                is_repeatable: false,
                cut,
                is_restored: false,
            },
        );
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
}

impl Running {
    /// The page that begins at one of its cursors.
    fn part(&self, at: usize) -> ReplayPart {
        ReplayPart {
            is_restored: self.is_restored,
            is_cut_unconfirmed: self.cut.as_ref().is_some_and(|it| !it.is_confirmed),
            ..ReplayPart::of(&self.replay, at)
        }
    }
}

impl Step {
    /// Whether messages of its pages are still in the inbox's `batch`.
    fn has_unsent(&self, batch: &VecDeque<Delivery>) -> bool {
        let is_replayed = |it: &Delivery| matches!(it.token.into(), Origin::Replayed(..));
        self.lent.messages > 0 && batch.iter().any(is_replayed)
    }
}
