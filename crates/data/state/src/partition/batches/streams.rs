//! The ordered, deduplicated streams that write to a partition: one for each node incarnation and for each outbox.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, Bytes};

use crate::partition::command::answer::Outcome;
use crate::partition::{Changed, table};
use crate::wire::{Wire, finish, put_count, read, read_list, read_u8, read_u32, read_u64};
use crate::{DecodeError, Incarnation, NodeId, NodeIncarnation};

/// The number of recent batches whose answers a stream keeps, to answer retries. A sender must have fewer batches in flight.
pub const ANSWERS_KEPT: u64 = 32;

/// For each node, the stream of the newest incarnation that has written here or was ended.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    by_node: BTreeMap<NodeId, Stream>,
}

#[derive(Debug)]
struct Stream {
    incarnation: Incarnation,
    /// Whether the incarnation was ended. The entry stays, so that its late batches are always rejected.
    ended: bool,
    /// The sequence number of the last applied batch; 0 before the first.
    last: u64,
    /// The sequence numbers and outcomes of the latest batches, oldest first. [Plain](Outcome::is_empty) outcomes are left out.
    outcomes: VecDeque<(u64, Outcome)>,
    /// The log indexes of the latest batches, oldest first.
    indexes: VecDeque<u64>,
}

/// The result of checking a batch's sequence number.
pub(crate) enum Sequence {
    /// The batch is the next one of its stream.
    Next,
    /// The batch was already applied, with this outcome and, if known, at this log index.
    Repeat {
        outcome: Outcome,
        index: Option<u64>,
    },
    /// Earlier batches are missing.
    Gap { last: u64 },
    /// The stream's incarnation has ended.
    Ended,
}

impl Streams {
    pub(super) fn check_sequence(&self, stream: NodeIncarnation, seq: u64) -> Sequence {
        let last = match self.by_node.get(&stream.node) {
            Some(known) if known.incarnation == stream.incarnation => {
                if known.ended {
                    return Sequence::Ended;
                }
                if seq <= known.last {
                    magpie_failpoint::case!(
                        "a node repeats its last batch",
                        seq == known.last && !stream.is_outbox()
                    );
                    magpie_failpoint::case!(
                        "an outbox repeats its last batch",
                        seq == known.last && stream.is_outbox()
                    );
                    let outcome = known.outcomes.iter().find(|(of, _)| *of == seq);
                    let outcome = outcome.map(|(_, outcome)| outcome.clone());
                    return Sequence::Repeat {
                        outcome: outcome.unwrap_or_default(),
                        index: known.index_of(seq),
                    };
                }
                known.last
            }
            Some(known) if known.incarnation.counter >= stream.incarnation.counter => {
                return Sequence::Ended;
            }
            _ => 0,
        };
        if seq == last + 1 {
            Sequence::Next
        } else {
            Sequence::Gap { last }
        }
    }

    /// The sequence number of the last batch applied from an outbox; 0 before the first.
    pub(crate) fn last(&self, outbox: NodeIncarnation) -> u64 {
        self.by_node.get(&outbox.node).map_or(0, |it| it.last)
    }

    /// The known incarnation of the stream's node, if it is older and has not been ended.
    pub(super) fn older_stream(&self, stream: NodeIncarnation) -> Option<NodeIncarnation> {
        let known = self.by_node.get(&stream.node)?;
        let older = known.incarnation.counter < stream.incarnation.counter && !known.ended;
        older.then_some(NodeIncarnation {
            node: stream.node,
            incarnation: known.incarnation,
        })
    }

    /// Records an applied batch. `index` is its log index, if the data format stores that.
    pub(crate) fn taken(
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

    pub(crate) fn end(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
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

    /// Whether the incarnation was ended, or replaced by a newer one.
    pub(crate) fn is_ended(&self, stream: NodeIncarnation) -> bool {
        self.by_node.get(&stream.node).is_some_and(|known| {
            if known.incarnation == stream.incarnation {
                known.ended
            } else {
                known.incarnation.counter >= stream.incarnation.counter
            }
        })
    }

    pub(crate) fn live(&self) -> impl Iterator<Item = NodeIncarnation> + '_ {
        let live = self.by_node.iter().filter(|(_, stream)| !stream.ended);
        live.map(|(node, stream)| NodeIncarnation {
            node: *node,
            incarnation: stream.incarnation,
        })
        .filter(|stream| !stream.is_outbox())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_node.keys().map(|node| key(*node))
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let node = NodeId(u64::from_le_bytes(key.try_into().ok()?));
        let stream = self.by_node.get(&node)?;
        let mut out = Vec::new();
        stream.incarnation.put(&mut out);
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
    pub(crate) fn last_of_row(
        key: Bytes,
        value: &Bytes,
    ) -> Result<(NodeIncarnation, u64), DecodeError> {
        let mut streams = Self::default();
        streams.load(key, value.clone())?;
        let (node, stream) = streams.by_node.pop_first().expect("a row was loaded");
        let incarnation = stream.incarnation;
        Ok((NodeIncarnation { node, incarnation }, stream.last))
    }

    pub(crate) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let node = NodeId(read_u64(&mut key, "node")?);
        let value = &mut value;
        let mut stream = Stream::new(read(value, "incarnation")?);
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
