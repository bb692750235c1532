//! A session's delivery progress: its cursors, and its messages in flight.

use bytes::{BufMut, Bytes};
use magpie_codec::{PacketId, QoS};

use super::share::{put_positions, read_join_id, read_positions};
use crate::wire::{
    put_list, put_place, put_text, read_client, read_epoch, read_list, read_packet_id, read_place,
    read_u8, read_u32,
};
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
    #[must_use]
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
    /// its copies are. Since data format 4.
    pub copy: u32,
}

impl Inflight {
    /// The key that distinguishes this delivery from the session's others.
    #[must_use]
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
        put_cursors(out, &self.cursors);
        put_inflight(out, &self.inflight);
    }

    /// The reverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            cursors: read_cursors(buf)?,
            inflight: read_inflight(buf)?,
        })
    }
}

pub(crate) fn put_cursors(out: &mut impl BufMut, cursors: &[Cursor]) {
    put_list(out, cursors, |out, cursor| {
        put_place(out, (cursor.partition, cursor.floor));
        put_positions(out, &cursor.done);
    });
}

pub(crate) fn read_cursors(buf: &mut Bytes) -> Result<Vec<Cursor>, DecodeError> {
    read_list(buf, "cursors", |buf| {
        let (partition, floor) = read_place(buf)?;
        let done = read_positions(buf)?;
        Ok(Cursor {
            partition,
            floor,
            done,
        })
    })
}

/// Flags in the byte that also holds the QoS.
const RELEASED: u8 = 0x80;
const DONE: u8 = 0x40;
const SHARED: u8 = 0x20;
const COPY: u8 = 0x10;

pub(crate) fn put_inflight(out: &mut impl BufMut, inflight: &[Inflight]) {
    put_list(out, inflight, |out, inflight| {
        let stage = match inflight.stage {
            Stage::Published => 0,
            Stage::Released => RELEASED,
            Stage::Done => DONE,
        };
        let shared = if inflight.share.is_some() { SHARED } else { 0 };
        let copy = if inflight.copy != 0 { COPY } else { 0 };
        out.put_u8(inflight.qos as u8 | stage | shared | copy);
        out.put_u16_le(inflight.packet_id.number());
        put_place(out, (inflight.partition, inflight.position));
        if let Some(share) = inflight.share {
            out.put_u64_le(share.0.0);
        }
        if inflight.copy != 0 {
            out.put_u32_le(inflight.copy);
        }
    });
}

pub(crate) fn read_inflight(buf: &mut Bytes) -> Result<Vec<Inflight>, DecodeError> {
    read_list(buf, "inflight", |buf| {
        let flags = read_u8(buf, "inflight flags")?;
        let qos = QoS::from_u8(flags & !(RELEASED | DONE | SHARED | COPY))
            .ok_or(DecodeError::new("inflight flags", "unknown QoS"))?;
        let packet_id = read_packet_id(buf)?;
        let (partition, position) = read_place(buf)?;
        Ok(Inflight {
            packet_id,
            partition,
            position,
            qos,
            stage: match flags & (RELEASED | DONE) {
                0 => Stage::Published,
                RELEASED => Stage::Released,
                _ => Stage::Done,
            },
            share: match flags & SHARED {
                0 => None,
                _ => Some(read_join_id(buf)?),
            },
            copy: match flags & COPY {
                0 => 0,
                _ => read_u32(buf, "copy")?,
            },
        })
    })
}

pub(super) fn put_bindings(out: &mut impl BufMut, bindings: &[Binding], with_copies: bool) {
    put_list(out, bindings, |out, binding| {
        out.put_u16_le(binding.packet_id.number());
        put_place(out, (binding.partition, binding.position));
        // 0 means none, because no member joins at the start of the log.
        out.put_u64_le(binding.share.map_or(0, |share| share.0.0));
        if with_copies {
            out.put_u32_le(binding.copy);
        }
    });
}

pub(super) fn read_bindings(
    buf: &mut Bytes,
    with_copies: bool,
) -> Result<Vec<Binding>, DecodeError> {
    read_list(buf, "bindings", |buf| {
        let packet_id = read_packet_id(buf)?;
        let (partition, position) = read_place(buf)?;
        let share = read_join_id(buf)?;
        Ok(Binding {
            packet_id,
            partition,
            position,
            share: (share.0 > Position::START).then_some(share),
            copy: match with_copies {
                true => read_u32(buf, "copy")?,
                false => 0,
            },
        })
    })
}

pub(super) fn put_laggards(out: &mut impl BufMut, laggards: &[Laggard]) {
    put_list(out, laggards, |out, laggard| {
        put_text(out, &laggard.client.0);
        out.put_u64_le(laggard.epoch.0);
        put_cursors(out, &laggard.progress);
    });
}

pub(super) fn read_laggards(buf: &mut Bytes) -> Result<Vec<Laggard>, DecodeError> {
    read_list(buf, "laggards", |buf| {
        Ok(Laggard {
            client: read_client(buf)?,
            epoch: read_epoch(buf)?,
            progress: read_cursors(buf)?,
        })
    })
}

/// Writes one position per partition, such as `since` or floors.
pub(crate) fn put_places(out: &mut impl BufMut, places: &[(PartitionId, Position)]) {
    put_list(out, places, |out, place| put_place(out, *place));
}

/// The reverse of [`put_places`].
pub(crate) fn read_places(buf: &mut Bytes) -> Result<Vec<(PartitionId, Position)>, DecodeError> {
    read_list(buf, "positions by partition", read_place)
}
