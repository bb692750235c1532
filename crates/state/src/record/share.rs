//! The encoding of the records about share groups.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Record, kind};
use crate::wire::{
    put_list, put_option, put_text, read_client, read_epoch, read_filter, read_list, read_option,
    read_qos, read_u32, read_u64,
};
use crate::{ClientId, DecodeError, Epoch, JoinId, Position};

/// The persistent session that is a member of a share group, and its current connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareSession {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// Incarnation of the session: the epoch of the attach that created it.
    pub session: Epoch,
    /// The epoch of the connection. The group ignores the member's records from older connections.
    pub epoch: Epoch,
}

pub(super) fn encode(record: &Record, out: &mut BytesMut) {
    match record {
        Record::JoinShare {
            filter,
            member,
            qos,
            session,
            in_order,
        } => {
            out.put_u8(if *in_order {
                kind::JOIN_SHARE_IN_ORDER
            } else {
                kind::JOIN_SHARE
            });
            put_text(out, filter.as_str());
            out.put_u64_le(*member);
            out.put_u8(*qos as u8);
            put_session(out, session.as_ref());
        }
        Record::LeaveShare {
            filter,
            member,
            session,
            sent,
        } => {
            out.put_u8(kind::LEAVE_SHARE);
            put_text(out, filter.as_str());
            out.put_u64_le(*member);
            put_session(out, session.as_ref());
            put_option(out, sent.as_deref(), put_assignments);
        }
        Record::DetachShare { member, sent } => {
            out.put_u8(kind::DETACH_SHARE);
            out.put_u64_le(*member);
            put_option(out, sent.as_deref(), put_assignments);
        }
        Record::ShareDone { done } => {
            out.put_u8(kind::SHARE_DONE);
            put_list(out, done, |out, (join_id, positions)| {
                out.put_u64_le(join_id.0.0);
                put_positions(out, positions);
            });
        }
        Record::ShareTooLarge {
            member,
            join_id,
            position,
            packet_bytes_max,
        } => {
            out.put_u8(kind::SHARE_TOO_LARGE);
            out.put_u64_le(*member);
            out.put_u64_le(join_id.0.0);
            out.put_u64_le(position.0);
            out.put_u32_le(*packet_bytes_max);
        }
        Record::PauseShare { member, sent } => {
            out.put_u8(kind::PAUSE_SHARE);
            out.put_u64_le(*member);
            put_assignments(out, sent);
        }
        Record::ResumeShare { member } => {
            out.put_u8(kind::RESUME_SHARE);
            out.put_u64_le(*member);
        }
        _ => unreachable!("encoded elsewhere"),
    }
}

pub(super) fn decode(kind: u8, buf: &mut Bytes) -> Result<Record, DecodeError> {
    Ok(match kind {
        kind::JOIN_SHARE | kind::JOIN_SHARE_IN_ORDER => Record::JoinShare {
            filter: read_filter(buf, "share group")?,
            member: read_u64(buf, "share member")?,
            qos: read_qos(buf, "share member")?,
            session: read_session(buf)?,
            in_order: kind == kind::JOIN_SHARE_IN_ORDER,
        },
        kind::LEAVE_SHARE => Record::LeaveShare {
            filter: read_filter(buf, "share group")?,
            member: read_u64(buf, "share member")?,
            session: read_session(buf)?,
            sent: read_option(buf, "sent", read_assignments)?,
        },
        kind::DETACH_SHARE => Record::DetachShare {
            member: read_u64(buf, "share member")?,
            sent: read_option(buf, "sent", read_assignments)?,
        },
        kind::SHARE_DONE => Record::ShareDone {
            done: read_list(buf, "done", |buf| {
                Ok((read_join_id(buf)?, read_positions(buf)?))
            })?,
        },
        kind::SHARE_TOO_LARGE => Record::ShareTooLarge {
            member: read_u64(buf, "share member")?,
            join_id: read_join_id(buf)?,
            position: read_position(buf)?,
            packet_bytes_max: read_u32(buf, "maximum packet size")?,
        },
        kind::PAUSE_SHARE => Record::PauseShare {
            member: read_u64(buf, "share member")?,
            sent: read_assignments(buf)?,
        },
        kind::RESUME_SHARE => Record::ResumeShare {
            member: read_u64(buf, "share member")?,
        },
        _ => return Err(DecodeError::new("record kind", "unknown")),
    })
}

pub(crate) fn put_session(out: &mut impl BufMut, session: Option<&ShareSession>) {
    put_option(out, session, |out, it| {
        put_text(out, &it.client.0);
        out.put_u64_le(it.session.0);
        out.put_u64_le(it.epoch.0);
    });
}

pub(crate) fn read_session(buf: &mut Bytes) -> Result<Option<ShareSession>, DecodeError> {
    read_option(buf, "share member", |buf| {
        Ok(ShareSession {
            client: read_client(buf)?,
            session: read_epoch(buf)?,
            epoch: read_epoch(buf)?,
        })
    })
}

pub(crate) fn read_join_id(buf: &mut Bytes) -> Result<JoinId, DecodeError> {
    read_position(buf).map(JoinId)
}

pub(crate) fn read_position(buf: &mut Bytes) -> Result<Position, DecodeError> {
    read_u64(buf, "position").map(Position)
}

fn put_assignments(out: &mut impl BufMut, sent: &[(JoinId, Position)]) {
    put_list(out, sent, |out, (join_id, position)| {
        out.put_u64_le(join_id.0.0);
        out.put_u64_le(position.0);
    });
}

fn read_assignments(buf: &mut Bytes) -> Result<Vec<(JoinId, Position)>, DecodeError> {
    read_list(buf, "sent", |buf| {
        Ok((read_join_id(buf)?, read_position(buf)?))
    })
}

pub(crate) fn put_positions(out: &mut impl BufMut, positions: &[Position]) {
    put_list(out, positions, |out, position| out.put_u64_le(position.0));
}

pub(crate) fn read_positions(buf: &mut Bytes) -> Result<Vec<Position>, DecodeError> {
    read_list(buf, "positions", read_position)
}
