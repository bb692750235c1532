//! The results that a partition returns to the proposers of commands, and their wire format.

use bytes::{BufMut, Bytes, BytesMut};

use crate::wire::{Decoded, Wire, layout, put_some, read, read_if, read_u8, read_u64};
use crate::{DecodeError, Epoch, NodeIncarnation, Position};

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionAnswer {
    /// The result of an append.
    Append(AppendAnswer),
    /// The command was applied, and has no other result.
    Done,
    /// This release cannot decode the command. No proposer receives this answer, because the replica stops.
    Unreadable(DecodeError),
}

/// The result of appending a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendAnswer {
    /// This command applied the batch.
    Accepted(Outcome),
    /// The batch is a duplicate: an earlier command with the same sequence number applied it.
    Duplicate {
        /// The outcome of the original.
        outcome: Outcome,
        /// The log index of the original.
        index: Option<u64>,
    },
    /// An earlier batch is missing. Nothing changed, and the sender must resume at `last + 1`.
    Gap {
        /// The sequence number of the last applied batch.
        last: u64,
    },
    /// The stream's incarnation was ended, or its node has a newer one. Nothing changed, and a retry cannot succeed.
    Ended,
}

/// The results of a batch's records. A record that is not listed was accepted. Ordinals count from 0, and all lists ascend by ordinal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Publishes and session records that were rejected because their client has a newer connection, and attaches that exceed a
    /// [limit](crate::partition::PartitionLimits). Other records document what their rejection means.
    pub refused: Vec<u32>,
    /// Duplicate publishes. The publisher receives a successful acknowledgement, and readers of the log skip them.
    pub duplicates: Vec<u32>,
    /// Publishes that were rejected at a [limit](crate::partition::PartitionLimits) on retained messages or idempotency keys. They are not delivered.
    pub full: Vec<u32>,
    /// Attaches to a session that belongs to another user.
    pub foreign: Vec<u32>,
    /// The results of the accepted attaches.
    pub attached: Vec<Attached>,
    /// The position of the original of each [duplicate](Self::duplicates), where it is known.
    pub originals: Vec<(u32, Position)>,
    /// Publishes that were rejected because their idempotency key belongs to another message. Other records document when they conflict.
    pub conflicting: Vec<u32>,
    /// Records that were rejected for another reason.
    pub rejected: Vec<(u32, Rejection)>,
}

/// Why a partition has rejected a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The original of an edit was erased after it was verified.
    OriginalErased = 1,
    /// The verification is too old to be confirmed. A retry can succeed.
    Outdated = 2,
    /// Too many erasures are pending, in all or of this user.
    ErasuresFull = 3,
    /// The partition has too many scheduled messages.
    ScheduleFull = 4,
    /// The user has too many scheduled messages in the partition.
    UserScheduleFull = 5,
    /// The user has used up today's quota of a history rule.
    HistoryQuota = 6,
    /// The state has reached its [ceiling](crate::partition::MemoryShare). This also rejects an attach, a
    /// subscription, or a join.
    MemoryFull = 7,
    /// The index of queued messages has reached its ceiling.
    IndexFull = 8,
    /// As [`MemoryFull`](Self::MemoryFull), because the disks are short of space. Since data format 10.
    DiskFull = 9,
}

impl Rejection {
    const ALL: [Self; 9] = [
        Self::OriginalErased,
        Self::Outdated,
        Self::ErasuresFull,
        Self::ScheduleFull,
        Self::UserScheduleFull,
        Self::HistoryQuota,
        Self::MemoryFull,
        Self::IndexFull,
        Self::DiskFull,
    ];
}

/// The result of an accepted attach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The ordinal of the record in its batch, from 0.
    pub ordinal: u32,
    /// The fencing token of this attachment.
    pub epoch: Epoch,
    /// Whether a stored session was resumed.
    pub session_present: bool,
    /// The attachment that this one replaced.
    pub superseded: Option<Superseded>,
    /// Whether the session of that attachment was not persistent.
    pub supersedes_clean: bool,
    /// The newest connection on each holder that an earlier attach replaced, and that has not detached yet.
    pub earlier: Vec<Superseded>,
    /// The number of sessions that the user now owns in this partition. It is 0 if the client already had a session or gave no user name.
    pub owned: u32,
}

/// An attachment that a takeover replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Superseded {
    /// Always lower than the epoch of the attach that replaced it.
    pub epoch: Epoch,
    /// The node incarnation that held the connection.
    pub holder: NodeIncarnation,
}

layout! { struct Superseded { epoch, holder } }

impl Wire for Attached {
    fn put(&self, out: &mut impl BufMut) {
        self.ordinal.put(out);
        self.epoch.put(out);
        let flags = [
            self.session_present,
            self.superseded.is_some(),
            self.owned > 0,
            !self.earlier.is_empty(),
            self.supersedes_clean,
        ];
        flags.put(out);
        put_some(out, self.superseded.as_ref());
        if self.owned > 0 {
            self.owned.put(out);
        }
        if !self.earlier.is_empty() {
            self.earlier.put(out);
        }
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let (ordinal, epoch) = read(buf, what)?;
        let [
            session_present,
            has_superseded,
            has_owned,
            has_earlier,
            supersedes_clean,
        ] = read(buf, what)?;
        Ok(Self {
            ordinal,
            epoch,
            session_present,
            superseded: read_if(has_superseded, buf, what)?,
            supersedes_clean,
            owned: read_if(has_owned, buf, what)?.unwrap_or(0),
            earlier: read_if(has_earlier, buf, what)?.unwrap_or_default(),
        })
    }
}

impl Outcome {
    /// Whether every record was accepted without a result of its own.
    pub const fn is_empty(&self) -> bool {
        self.refused.is_empty()
            && self.duplicates.is_empty()
            && self.full.is_empty()
            && self.foreign.is_empty()
            && self.attached.is_empty()
            && !self.has_more()
    }

    /// Whether a field is set that release 0.1.0 cannot decode.
    const fn has_more(&self) -> bool {
        !self.originals.is_empty() || !self.conflicting.is_empty() || !self.rejected.is_empty()
    }

    /// The ordinals of the records that readers of the log must skip, ascending.
    pub fn skipped(&self) -> Vec<u32> {
        let mut ordinals = self.refused.clone();
        ordinals.extend(&self.duplicates);
        ordinals.extend(&self.full);
        ordinals.extend(&self.conflicting);
        ordinals.extend(self.rejected.iter().map(|it| it.0));
        ordinals.sort_unstable();
        ordinals
    }

    /// Encodes the fields of data format 1. [`encode_more`](Self::encode_more) encodes the others.
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        self.refused.put(out);
        self.duplicates.put(out);
        self.full.put(out);
        self.foreign.put(out);
        self.attached.put(out);
    }

    pub(crate) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            refused: read(buf, "ordinals")?,
            duplicates: read(buf, "ordinals")?,
            full: read(buf, "ordinals")?,
            foreign: read(buf, "ordinals")?,
            attached: read(buf, "attach answers")?,
            ..Self::default()
        })
    }

    /// Encodes the fields that data format 2 added.
    pub(crate) fn encode_more(&self, out: &mut impl BufMut) {
        self.originals.put(out);
        // An ordinal has 16 bits, so a rejection is stored as a conflict with its reason above them.
        let rejected = self
            .rejected
            .iter()
            .map(|(ordinal, why)| (*why as u32) << 16 | ordinal);
        Vec::from_iter(self.conflicting.iter().copied().chain(rejected)).put(out);
    }

    pub(crate) fn decode_more(&mut self, buf: &mut Bytes) -> Result<(), DecodeError> {
        self.originals = read(buf, "original positions")?;
        self.conflicting = read(buf, "ordinals")?;
        for number in self.conflicting.extract_if(.., |it| *it >> 16 != 0) {
            let why = Rejection::ALL
                .into_iter()
                .find(|it| *it as u32 == number >> 16);
            self.rejected.push((
                number & 0xffff,
                why.ok_or(DecodeError::new("rejection", "unknown"))?,
            ));
        }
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
    /// Encodes the answer for a proposer on another node.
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

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// The bytes are malformed, or come from a newer release.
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
