//! The replays of a persistent session (`$from/` subscriptions), and their progress.
//!
//! A connection sends history in steps of a few pages. It commits each step before it sends it, and begins the next one when the client has
//! acknowledged everything. So the next connection reads the open step again, and skips what the session lists as sent.

use bytes::{BufMut, Bytes};
use magpie_codec::{Text, TopicFilter, TopicName};

use crate::wire::{Decoded, Wire, layout, put_some, read, read_compact, read_if};
use crate::{ClientId, Epoch, PartitionId, Position, ReplayTerms};

/// Marks the partition number of a replayed message in a session's inflight list and cursors.
pub const REPLAYED: u16 = 0x4000;

/// The replays of one session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredReplays {
    /// Alternates with each step. Replayed messages in flight carry it, which distinguishes the open step from the previous one.
    pub parity: bool,
    /// At most one for each subscription. A finished replay stays until the client unsubscribes, so that a repeated SUBSCRIBE is recognized.
    pub all: Vec<Replay>,
}

/// The replay of one subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replay {
    /// Distinguishes it from the session's other replays, and from an earlier one of the same filter.
    pub number: u32,
    /// The subscription's filter, without the prefix.
    pub filter: TopicFilter,
    /// The starting point as the client wrote it.
    pub start: Text,
    /// The starting time in Unix milliseconds, for cursors that have no position yet; 0 for all of history.
    pub from_ms: u64,
    /// The ids of the history rules that it reads. Other topics are delivered live from the start.
    pub rules: Vec<u64>,
    /// One for each partition that the filter can match, ascending.
    pub cursors: Vec<ReplayCursor>,
}

/// A replay's progress in one partition. It reads in rounds; each covers a range of positions, topic by topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayCursor {
    /// The partition.
    pub partition: PartitionId,
    /// The messages up to here are replayed, or precede the starting point.
    pub above: Position,
    /// The end of the current round; `None` before its first page.
    pub upto: Option<Position>,
    /// The end of the round's previous page.
    pub after: Option<(TopicName, Position)>,
    /// Live messages follow the current round.
    pub is_last: bool,
    /// The most messages of the page that begins here, if it belongs to the open step; otherwise 0.
    pub open: u32,
    /// The messages that the replay has promised.
    pub terms: ReplayTerms,
}

/// Changes the replays of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayRecord {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The epoch of the connection; a superseded one changes nothing.
    pub epoch: Epoch,
    /// The change.
    pub change: ReplayChange,
}

/// The content of a [`ReplayRecord`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayChange {
    /// Starts replays of stored subscriptions. Each replaces an earlier one of its filter.
    Begin(Vec<Replay>),
    /// The previous step is acknowledged, and the next one opens.
    Step {
        /// See [`StoredReplays::parity`].
        parity: bool,
        /// The cursors that have changed, each with the number of its replay. A later entry wins.
        cursors: Vec<(u32, ReplayCursor)>,
    },
    /// [Ends](Replay::end) the replays with these numbers, whose subscriptions stay. Each is removed once it is finished.
    End(Vec<u32>),
}

layout! { struct StoredReplays { parity, all } }
layout! {
    struct Replay { number, filter: read_compact, start: read_compact, from_ms, rules, cursors }
}
layout! { struct ReplayRecord { client, epoch, change } }
layout! {
    enum ReplayChange {
        1 => Begin(replays) since REPLAYS with (replays),
        2 => Step { parity, cursors } since REPLAYS with (cursors),
        3 => End(numbers) since REPLAY_TERMS,
    }
}

impl StoredReplays {
    /// Applies a change. Cursors of a replay that has ended or was replaced are ignored.
    pub fn apply(&mut self, change: ReplayChange) {
        match change {
            ReplayChange::Begin(replays) => {
                for replay in replays {
                    self.all.retain(|it| it.filter != replay.filter);
                    self.all.push(replay);
                }
            }
            ReplayChange::Step { parity, cursors } => {
                self.parity = parity;
                for (number, mut cursor) in cursors {
                    if let Some(replay) = self.all.iter_mut().find(|it| it.number == number)
                        && let Some(at) = replay.cursor_of(cursor.partition)
                    {
                        // The step may have been read before the end.
                        cursor.terms.is_ended |= replay.cursors[at].terms.is_ended;
                        replay.cursors[at] = cursor;
                    }
                }
            }
            ReplayChange::End(numbers) => {
                let ended = self
                    .all
                    .iter_mut()
                    .filter(|it| numbers.contains(&it.number));
                ended.for_each(Replay::end);
            }
        }
        self.all
            .retain(|it| !(it.is_ended() && it.cursors.iter().all(ReplayCursor::is_finished)));
    }
}

impl Replay {
    /// The index of a partition's cursor.
    pub fn cursor_of(&self, partition: PartitionId) -> Option<usize> {
        self.cursors
            .binary_search_by_key(&partition, |it| it.partition)
            .ok()
    }

    /// The time before which the cursor with this index skips messages, in Unix milliseconds.
    pub fn from_ms_at(&self, at: usize) -> u64 {
        match self.cursors[at].above {
            Position::START => self.from_ms,
            _ => 0,
        }
    }

    /// Records that the client has unsubscribed, although its subscription stays. See [`ReplayTerms::is_ended`].
    pub fn end(&mut self) {
        for cursor in &mut self.cursors {
            cursor.terms.is_ended = true;
        }
    }

    /// Whether [`end`](Self::end) was called.
    pub fn is_ended(&self) -> bool {
        self.cursors.first().is_some_and(|it| it.terms.is_ended)
    }
}

impl ReplayCursor {
    /// Whether the last round is read to its end.
    pub fn is_finished(&self) -> bool {
        self.is_last && self.open == 0 && self.upto == Some(self.above)
    }

    /// The cursor of a replay that reads nothing more.
    #[must_use]
    pub fn into_finished(self) -> Self {
        Self {
            upto: Some(self.above),
            after: None,
            is_last: true,
            open: 0,
            ..self
        }
    }

    /// The position up to which all topics of the replay's `filter` are read. With a wildcard, each further topic begins at the start of the round.
    pub fn reached(&self, filter: &TopicFilter) -> Position {
        let after = self.after.as_ref().filter(|_| filter.is_exact());
        after.map_or(self.above, |(_, position)| *position)
    }

    fn has_terms(&self) -> bool {
        self.terms != ReplayTerms::default()
    }
}

impl Wire for ReplayCursor {
    fn put(&self, out: &mut impl BufMut) {
        self.partition.put(out);
        self.above.put(out);
        self.open.put(out);
        let flags = [
            self.upto.is_some(),
            self.after.is_some(),
            self.is_last,
            self.has_terms(),
        ];
        flags.put(out);
        put_some(out, self.upto.as_ref());
        put_some(out, self.after.as_ref());
        if self.has_terms() {
            self.terms.put(out);
        }
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let (partition, above) = read(buf, what)?;
        let open = read(buf, what)?;
        let [has_upto, has_after, is_last, has_terms] = read(buf, what)?;
        Ok(Self {
            partition,
            above,
            open,
            is_last,
            upto: read_if(has_upto, buf, what)?,
            after: read_if(has_after, buf, what)?
                .map(|(topic, position)| (TopicName::compact(&topic), position)),
            terms: read_if(has_terms, buf, what)?.unwrap_or_default(),
        })
    }
}
