//! A session's delivery progress: its cursors, and its messages in flight.

use bytes::{BufMut, Bytes};
use magpie_codec::{PacketId, QoS};

use crate::wire::{Decoded, Wire, layout, put_count, put_some, read, read_if, read_list, read_u8};
use crate::{ClientId, DecodeError, Epoch, JoinId, PartitionId, Position};

/// A session's progress in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The partition whose log the positions refer to.
    pub partition: PartitionId,
    /// All messages for the session up to and including this position are done.
    pub floor: Position,
    /// The messages above `floor` that are done, ascending.
    pub done: Vec<Position>,
}

impl Cursor {
    /// Whether the message at `position` is done.
    pub fn is_done(&self, position: Position) -> bool {
        position <= self.floor || self.done.binary_search(&position).is_ok()
    }
}

/// The partition of a direct message in a session's inflight list. Such an entry holds only its Packet Identifier.
pub const NOWHERE: PartitionId = PartitionId(u16::MAX);

/// The progress that a node stores for a session when its connection ends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionProgress {
    /// Ascending by partition. The session has made no progress in a partition that is missing.
    pub cursors: Vec<Cursor>,
    /// The messages that were sent and are not done, in the order in which they were first sent.
    pub inflight: Vec<Inflight>,
}

/// A message in flight to the client. It keeps its Packet Identifier until it is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inflight {
    /// The Packet Identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// The partition of the message.
    pub partition: PartitionId,
    /// The position in that partition's log.
    pub position: Position,
    /// QoS of the delivery, 1 or 2.
    pub qos: QoS,
    /// The last completed step of the acknowledgement flow.
    pub stage: Stage,
    /// The share group member that the message is assigned to, if any. No cursor covers such a message. QoS 2 only.
    pub share: Option<JoinId>,
    /// The subscription that this copy of the message is for, as the inbox encodes it; 0 if that is not recorded. A message is done when all
    /// its copies are.
    pub copy: u32,
}

impl Inflight {
    /// The key that distinguishes this delivery from the session's others.
    pub const fn delivery(&self) -> (PartitionId, Position, Option<JoinId>, u32) {
        (self.partition, self.position, self.share, self.copy)
    }
}

/// Stage of a delivery that is not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The PUBLISH was sent, and is not acknowledged.
    Published,
    /// PUBREC was received. PUBREL is resent until PUBCOMP arrives.
    Released,
    /// PUBCOMP was received, so the Packet Identifier is free. The message's share group may not have recorded that yet.
    Done,
}

/// Binds the Packet Identifier of a QoS 2 delivery to its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Binding {
    /// The Packet Identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// The partition of the message.
    pub partition: PartitionId,
    /// The position in that partition's log.
    pub position: Position,
    /// As in [`Inflight::share`].
    pub share: Option<JoinId>,
    /// As in [`Inflight::copy`].
    pub copy: u32,
}

/// A session that has its own cursors, because it lags behind its node's cohort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Laggard {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// Epoch of its attachment.
    pub epoch: Epoch,
    /// Its cursors.
    pub progress: Vec<Cursor>,
}

impl SessionProgress {
    /// Appends the bytes to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        self.put(out);
    }

    /// The reverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        read(buf, "progress")
    }
}

layout! { struct SessionProgress { cursors, inflight } }
layout! { struct Cursor { partition, floor, done } }
layout! { struct Laggard { client, epoch, progress } }

/// Flags in the byte that also holds the QoS.
const RELEASED: u8 = 0x80;
const DONE: u8 = 0x40;
const SHARED: u8 = 0x20;
const COPY: u8 = 0x10;

impl Wire for Inflight {
    fn put(&self, out: &mut impl BufMut) {
        let stage = match self.stage {
            Stage::Published => 0,
            Stage::Released => RELEASED,
            Stage::Done => DONE,
        };
        let shared = if self.share.is_some() { SHARED } else { 0 };
        let copy = if self.copy != 0 { COPY } else { 0 };
        out.put_u8(self.qos as u8 | stage | shared | copy);
        self.packet_id.put(out);
        self.partition.put(out);
        self.position.put(out);
        put_some(out, self.share.as_ref());
        if self.copy != 0 {
            self.copy.put(out);
        }
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let flags = read_u8(buf, "inflight flags")?;
        Ok(Self {
            qos: QoS::from_u8(flags & !(RELEASED | DONE | SHARED | COPY))
                .ok_or(DecodeError::new("inflight flags", "unknown QoS"))?,
            stage: match flags & (RELEASED | DONE) {
                0 => Stage::Published,
                RELEASED => Stage::Released,
                _ => Stage::Done,
            },
            packet_id: read(buf, what)?,
            partition: read(buf, what)?,
            position: read(buf, what)?,
            share: read_if(flags & SHARED != 0, buf, what)?,
            copy: read_if(flags & COPY != 0, buf, what)?.unwrap_or(0),
        })
    }
}

pub(super) fn put_bindings(out: &mut impl BufMut, bindings: &[Binding], with_copies: bool) {
    put_count(out, bindings.len());
    for binding in bindings {
        binding.packet_id.put(out);
        binding.partition.put(out);
        binding.position.put(out);
        // 0 means none, because no member joins at the start of the log.
        binding.share.unwrap_or_default().put(out);
        if with_copies {
            binding.copy.put(out);
        }
    }
}

pub(super) fn read_bindings(
    buf: &mut Bytes,
    with_copies: bool,
) -> Result<Vec<Binding>, DecodeError> {
    const WHAT: &str = "bindings";
    read_list(buf, WHAT, |buf| {
        Ok(Binding {
            packet_id: read(buf, WHAT)?,
            partition: read(buf, WHAT)?,
            position: read(buf, WHAT)?,
            share: Some(JoinId::read(buf, WHAT)?).filter(|it| it.0 > Position::START),
            copy: read_if(with_copies, buf, WHAT)?.unwrap_or(0),
        })
    })
}
