//! The exactly-once, ordered streams into a partition: one per life of a node.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, Bytes};

use super::answer::Outcome;
use super::{Changed, table};
use crate::wire::{finish, put_count, read_incarnation, read_list, read_u8, read_u32, read_u64};
use crate::{DecodeError, Incarnation, NodeId, NodeIncarnation};

/// How many answers to the latest batches a stream keeps for repeats. A sender has fewer batches than this on the way.
pub const ANSWERS_KEPT: u64 = 32;

/// The newest life of each node that has written here, or was declared ended.
#[derive(Debug, Default)]
pub(super) struct Streams {
    by_node: BTreeMap<NodeId, Stream>,
}

#[derive(Debug)]
struct Stream {
    incarnation: Incarnation,
    /// Declared ended: kept, so that late batches of that life are refused for good.
    ended: bool,
    /// Sequence number of the last batch taken; 0 before the first.
    last: u64,
    /// Outcomes of the latest batches, oldest first, by sequence number. A plain outcome is not kept.
    outcomes: VecDeque<(u64, Outcome)>,
    /// Log indexes of the latest batches, the last one at the end: of those that were taken in a state of version 2.
    indexes: VecDeque<u64>,
}

/// What a batch's sequence number means.
pub(super) enum Turn {
    /// The one that is due.
    Next,
    /// Taken before, with this outcome, and there, if that is known.
    Repeat {
        outcome: Outcome,
        index: Option<u64>,
    },
    /// Batches before it are missing.
    Gap { last: u64 },
    /// Of a life that is over.
    Ended,
}

impl Streams {
    pub(super) fn turn(&self, stream: NodeIncarnation, seq: u64) -> Turn {
        let last = match self.by_node.get(&stream.node) {
            Some(known) if known.incarnation == stream.incarnation => {
                if known.ended {
                    return Turn::Ended;
                }
                if seq <= known.last {
                    let outcome = known.outcomes.iter().find(|(of, _)| *of == seq);
                    let outcome = outcome.map(|(_, outcome)| outcome.clone());
                    return Turn::Repeat {
                        outcome: outcome.unwrap_or_default(),
                        index: known.index_of(seq),
                    };
                }
                known.last
            }
            Some(known) if known.incarnation.counter >= stream.incarnation.counter => {
                return Turn::Ended;
            }
            _ => 0,
        };
        if seq == last + 1 {
            Turn::Next
        } else {
            Turn::Gap { last }
        }
    }

    /// The sequence number of the last batch taken from an outbox; 0 before the first.
    pub(super) fn last(&self, outbox: NodeIncarnation) -> u64 {
        self.by_node.get(&outbox.node).map_or(0, |it| it.last)
    }

    /// The known life of the stream's node, if it is an older one that was not declared ended.
    pub(super) fn older_stream(&self, stream: NodeIncarnation) -> Option<NodeIncarnation> {
        let known = self.by_node.get(&stream.node)?;
        let older = known.incarnation.counter < stream.incarnation.counter && !known.ended;
        older.then_some(NodeIncarnation {
            node: stream.node,
            incarnation: known.incarnation,
        })
    }

    /// `index`: where, in a state that may say so.
    pub(super) fn taken(
        &mut self,
        stream: NodeIncarnation,
        seq: u64,
        outcome: &Outcome,
        index: Option<u64>,
        changed: &mut Changed,
    ) {
        changed.insert(key(stream.node));
        let entry = self
            .by_node
            .entry(stream.node)
            .or_insert_with(|| Stream::new(stream.incarnation));
        if entry.incarnation != stream.incarnation {
            *entry = Stream::new(stream.incarnation);
        }
        entry.last = seq;
        let forgotten = seq.saturating_sub(ANSWERS_KEPT);
        while entry
            .outcomes
            .front()
            .is_some_and(|(of, _)| *of <= forgotten)
        {
            entry.outcomes.pop_front();
        }
        if !outcome.is_empty() {
            entry.outcomes.push_back((seq, outcome.clone()));
        }
        if let Some(index) = index {
            if entry.indexes.len() as u64 == ANSWERS_KEPT {
                entry.indexes.pop_front();
            }
            entry.indexes.push_back(index);
        }
    }

    pub(super) fn end(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        let entry = self
            .by_node
            .entry(stream.node)
            .or_insert_with(|| Stream::new(stream.incarnation));
        if entry.incarnation.counter > stream.incarnation.counter {
            return;
        }
        *entry = Stream {
            ended: true,
            ..Stream::new(stream.incarnation)
        };
        changed.insert(key(stream.node));
    }

    /// Whether that life is over: declared so, or followed by another.
    pub(super) fn is_ended(&self, stream: NodeIncarnation) -> bool {
        self.by_node.get(&stream.node).is_some_and(|known| {
            if known.incarnation == stream.incarnation {
                known.ended
            } else {
                known.incarnation.counter >= stream.incarnation.counter
            }
        })
    }

    pub(super) fn live(&self) -> impl Iterator<Item = NodeIncarnation> + '_ {
        let live = self.by_node.iter().filter(|(_, stream)| !stream.ended);
        live.map(|(node, stream)| NodeIncarnation {
            node: *node,
            incarnation: stream.incarnation,
        })
        .filter(|stream| !stream.is_outbox())
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_node.keys().map(|node| key(*node))
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let node = NodeId(u64::from_le_bytes(key.try_into().ok()?));
        let stream = self.by_node.get(&node)?;
        let mut out = Vec::new();
        out.put_u64_le(stream.incarnation.counter);
        out.put_u64_le(stream.incarnation.nonce);
        out.put_u8(u8::from(stream.ended));
        out.put_u64_le(stream.last);
        out.put_u32_le(u32::try_from(stream.outcomes.len()).expect("bounded by ANSWERS_KEPT"));
        for (seq, outcome) in &stream.outcomes {
            out.put_u64_le(*seq);
            outcome.encode(&mut out);
        }
        if !stream.indexes.is_empty() {
            put_count(&mut out, stream.indexes.len());
            stream.indexes.iter().for_each(|it| out.put_u64_le(*it));
            for (_, outcome) in &stream.outcomes {
                outcome.encode_more(&mut out);
            }
        }
        Some(out)
    }

    /// The stream that a row describes, and the sequence number of its last batch.
    pub(super) fn last_of_row(
        key: Bytes,
        value: &Bytes,
    ) -> Result<(NodeIncarnation, u64), DecodeError> {
        let mut streams = Self::default();
        streams.load(key, value.clone())?;
        let (node, stream) = streams.by_node.pop_first().expect("a row was loaded");
        let incarnation = stream.incarnation;
        Ok((NodeIncarnation { node, incarnation }, stream.last))
    }

    pub(super) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let node = NodeId(read_u64(&mut key, "node")?);
        let value = &mut value;
        let mut stream = Stream::new(read_incarnation(value, "incarnation")?);
        stream.ended = read_u8(value, "ended")? != 0;
        stream.last = read_u64(value, "sequence number")?;
        for _ in 0..read_u32(value, "outcomes")? {
            let seq = read_u64(value, "sequence number")?;
            stream.outcomes.push_back((seq, Outcome::decode(value)?));
        }
        if !value.is_empty() {
            stream.indexes = read_list(value, "indexes", |buf| read_u64(buf, "index"))?.into();
            for (_, outcome) in &mut stream.outcomes {
                outcome.decode_more(value)?;
            }
            finish(value, "stream")?;
        }
        self.by_node.insert(node, stream);
        Ok(())
    }
}

impl Stream {
    fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            ended: false,
            last: 0,
            outcomes: VecDeque::new(),
            indexes: VecDeque::new(),
        }
    }

    fn index_of(&self, seq: u64) -> Option<u64> {
        let back = usize::try_from(self.last.checked_sub(seq)?).ok()?;
        let at = self.indexes.len().checked_sub(back + 1)?;
        self.indexes.get(at).copied()
    }
}

fn key(node: NodeId) -> Vec<u8> {
    let mut key = vec![table::STREAM];
    key.put_u64_le(node.0);
    key
}
