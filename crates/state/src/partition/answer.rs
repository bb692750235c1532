//! What proposers learn from a partition.

use bytes::{BufMut, Bytes, BytesMut};

use crate::record::read_position;
use crate::wire::{
    put_count, put_node, read_flags, read_list, read_node, read_u8, read_u32, read_u64,
};
use crate::{DecodeError, Epoch, NodeIncarnation, Position};

/// Answer to any command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionAnswer {
    /// To an append.
    Append(AppendAnswer),
    /// The command has no more to say.
    Done,
    /// This version cannot read the command. Nobody is answered so: the replica stops.
    Unreadable(DecodeError),
}

/// What became of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendAnswer {
    /// The batch is in the log, by this command.
    Accepted(Outcome),
    /// The batch is in the log already, by an earlier command with the same sequence number.
    Duplicate {
        /// What that one had.
        outcome: Outcome,
        /// Its log index, in a state of version 2.
        index: Option<u64>,
    },
    /// A batch before this one is missing. Nothing changed; go on from `last + 1`.
    Gap {
        /// Sequence number of the last batch taken.
        last: u64,
    },
    /// The stream's life has been declared ended, or its node has a newer one. Nothing changed, and nothing will.
    Ended,
}

/// What the records of a batch came to, where there is more to say than that they are in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Ordinals (0-based) of publishes, and of records about a Session, that were refused because their client has a newer connection,
    /// and of attaches that a [limit](super::PartitionLimits) does not admit, ascending. Other records document what their refusal means.
    pub refused: Vec<u32>,
    /// Ordinals (0-based) of publishes that were taken before: a success for the publisher, and passed over by readers of the log.
    /// Ascending.
    pub duplicates: Vec<u32>,
    /// Ordinals (0-based) of publishes that were not taken, because they would be retained for one topic more than there may be: nobody gets
    /// them. Ascending.
    pub full: Vec<u32>,
    /// Ordinals (0-based) of attaches to a Session that belongs to another user, ascending.
    pub foreign: Vec<u32>,
    /// Answers to the batch's attaches, ascending by ordinal.
    pub attached: Vec<Attached>,
    /// Where those of the [repeated](Self::duplicates) ones were taken of which it is known: by ordinal, ascending. Since version 2.
    pub originals: Vec<(u32, Position)>,
    /// Ordinals (0-based) of publishes that were not taken, because their publisher has given their key to another message. Ascending. Since
    /// version 2.
    pub conflicting: Vec<u32>,
}

/// Answer to an attach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attached {
    /// Ordinal (0-based) of the record in its batch.
    pub ordinal: u32,
    /// Fence of this attachment.
    pub epoch: Epoch,
    /// Whether stored session state is resumed.
    pub session_present: bool,
    /// The attachment that this one replaced.
    pub superseded: Option<Superseded>,
    /// How many Sessions of this partition belong to its user now, if the client had none and gave a user name; 0: it adds none to them.
    pub owned: u32,
}

/// An attachment that was replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Superseded {
    /// Always lower than the epoch of the attach that replaced it.
    pub epoch: Epoch,
    /// The node, in which life, that held it.
    pub holder: NodeIncarnation,
}

impl Outcome {
    /// Whether there is nothing to say.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.refused.is_empty()
            && self.duplicates.is_empty()
            && self.full.is_empty()
            && self.foreign.is_empty()
            && self.attached.is_empty()
            && !self.has_more()
    }

    /// Whether there is something that 0.1.0 does not know.
    const fn has_more(&self) -> bool {
        !self.originals.is_empty() || !self.conflicting.is_empty()
    }

    /// Ordinals (0-based) of the records that readers of the log pass over, ascending.
    #[must_use]
    pub fn skipped(&self) -> Vec<u32> {
        let mut ordinals = self.refused.clone();
        ordinals.extend(&self.duplicates);
        ordinals.extend(&self.full);
        ordinals.extend(&self.conflicting);
        ordinals.sort_unstable();
        ordinals
    }

    /// Appends the outcome's bytes, but for [what version 2 has brought](Self::encode_more).
    pub(super) fn encode(&self, out: &mut impl BufMut) {
        put_ordinals(out, &self.refused);
        put_ordinals(out, &self.duplicates);
        put_ordinals(out, &self.full);
        put_ordinals(out, &self.foreign);
        out.put_u32_le(
            u32::try_from(self.attached.len()).expect("no more than a batch has records"),
        );
        for Attached {
            ordinal,
            epoch,
            session_present,
            superseded,
            owned,
        } in &self.attached
        {
            out.put_u32_le(*ordinal);
            out.put_u64_le(epoch.0);
            out.put_u8(
                u8::from(*session_present)
                    | u8::from(superseded.is_some()) << 1
                    | u8::from(*owned > 0) << 2,
            );
            if let Some(Superseded { epoch, holder }) = superseded {
                out.put_u64_le(epoch.0);
                put_node(out, *holder);
            }
            if *owned > 0 {
                out.put_u32_le(*owned);
            }
        }
    }

    /// The reverse of [`encode`](Self::encode).
    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let refused = read_ordinals(buf)?;
        let duplicates = read_ordinals(buf)?;
        let full = read_ordinals(buf)?;
        let foreign = read_ordinals(buf)?;
        let mut attached = Vec::new();
        for _ in 0..read_u32(buf, "attach answers")? {
            let ordinal = read_u32(buf, "ordinal")?;
            let epoch = Epoch(read_u64(buf, "epoch")?);
            let flags = read_flags(buf, "attach flags", 1 | 2 | 4)?;
            let superseded = match flags & 2 {
                0 => None,
                _ => Some(Superseded {
                    epoch: Epoch(read_u64(buf, "superseded epoch")?),
                    holder: read_node(buf, "superseded holder")?,
                }),
            };
            let owned = match flags & 4 {
                0 => 0,
                _ => read_u32(buf, "sessions of a user")?,
            };
            attached.push(Attached {
                ordinal,
                epoch,
                session_present: flags & 1 != 0,
                superseded,
                owned,
            });
        }
        Ok(Self {
            refused,
            duplicates,
            full,
            foreign,
            attached,
            ..Self::default()
        })
    }

    /// Appends what version 2 has brought.
    pub(super) fn encode_more(&self, out: &mut impl BufMut) {
        put_count(out, self.originals.len());
        for (ordinal, position) in &self.originals {
            out.put_u32_le(*ordinal);
            out.put_u64_le(position.0);
        }
        put_ordinals(out, &self.conflicting);
    }

    /// The reverse of [`encode_more`](Self::encode_more).
    pub(super) fn decode_more(&mut self, buf: &mut Bytes) -> Result<(), DecodeError> {
        self.originals = read_list(buf, "original positions", |buf| {
            Ok((read_u32(buf, "ordinal")?, read_position(buf)?))
        })?;
        self.conflicting = read_ordinals(buf)?;
        Ok(())
    }
}

const ACCEPTED: u8 = 1;
const GAP: u8 = 2;
const APPEND_ENDED: u8 = 3;
const DONE: u8 = 4;
const UNREADABLE: u8 = 5;
const DUPLICATE: u8 = 6;
const ACCEPTED_MORE: u8 = 7;
const DUPLICATE_AT: u8 = 8;

impl PartitionAnswer {
    /// Bytes for the way back to a proposer on another node.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Append(AppendAnswer::Accepted(outcome)) => {
                let has_more = outcome.has_more();
                out.put_u8(if has_more { ACCEPTED_MORE } else { ACCEPTED });
                outcome.encode(&mut out);
                if has_more {
                    outcome.encode_more(&mut out);
                }
            }
            Self::Append(AppendAnswer::Duplicate { outcome, index }) => {
                out.put_u8(index.map_or(DUPLICATE, |_| DUPLICATE_AT));
                outcome.encode(&mut out);
                if let Some(index) = index {
                    outcome.encode_more(&mut out);
                    out.put_u64_le(*index);
                }
            }
            Self::Append(AppendAnswer::Gap { last }) => {
                out.put_u8(GAP);
                out.put_u64_le(*last);
            }
            Self::Append(AppendAnswer::Ended) => out.put_u8(APPEND_ENDED),
            Self::Done => out.put_u8(DONE),
            Self::Unreadable(_) => out.put_u8(UNREADABLE),
        }
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(mut buf: Bytes) -> Result<Self, DecodeError> {
        let buf = &mut buf;
        Ok(match read_u8(buf, "answer kind")? {
            ACCEPTED => Self::Append(AppendAnswer::Accepted(Outcome::decode(buf)?)),
            DUPLICATE => Self::Append(AppendAnswer::Duplicate {
                outcome: Outcome::decode(buf)?,
                index: None,
            }),
            ACCEPTED_MORE => {
                let mut outcome = Outcome::decode(buf)?;
                outcome.decode_more(buf)?;
                Self::Append(AppendAnswer::Accepted(outcome))
            }
            DUPLICATE_AT => {
                let mut outcome = Outcome::decode(buf)?;
                outcome.decode_more(buf)?;
                let index = Some(read_u64(buf, "index")?);
                Self::Append(AppendAnswer::Duplicate { outcome, index })
            }
            GAP => Self::Append(AppendAnswer::Gap {
                last: read_u64(buf, "last sequence number")?,
            }),
            APPEND_ENDED => Self::Append(AppendAnswer::Ended),
            DONE => Self::Done,
            UNREADABLE => {
                Self::Unreadable(DecodeError::new("command", "the replica cannot decode it"))
            }
            _ => return Err(DecodeError::new("answer kind", "unknown")),
        })
    }
}

/// Ordinals of records within a batch, counted.
pub(super) fn put_ordinals(out: &mut impl BufMut, ordinals: &[u32]) {
    out.put_u32_le(u32::try_from(ordinals.len()).expect("no more than a batch has records"));
    for ordinal in ordinals {
        out.put_u32_le(*ordinal);
    }
}

/// The reverse of [`put_ordinals`].
pub(super) fn read_ordinals(buf: &mut Bytes) -> Result<Vec<u32>, DecodeError> {
    let count = read_u32(buf, "ordinals")?;
    (0..count).map(|_| read_u32(buf, "ordinal")).collect()
}
