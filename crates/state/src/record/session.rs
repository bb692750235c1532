//! The encoding of the records about a client's connection and session.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::TopicFilter;

use super::progress::{
    put_bindings, put_inflight, put_laggards, put_places, read_bindings, read_inflight,
    read_laggards, read_places,
};
use super::share::read_join_id;
use super::{Record, SessionProgress, StoredSubscription, StoredWill, kind};
use crate::wire::{
    put_list, put_node, put_option, put_place, put_text, read_client, read_epoch, read_filter,
    read_flags, read_list, read_node, read_option, read_packet_id, read_place, read_text, read_u32,
    read_u64,
};
use crate::{ClientId, CloseKind, DecodeError, Epoch};

pub(super) fn encode(record: &Record, out: &mut BytesMut) {
    match record {
        Record::Attach {
            client,
            clean_start,
            session_expiry_s,
            will,
            owner,
            replaces,
        } => {
            out.put_u8(kind::ATTACH);
            put_text(out, &client.0);
            out.put_u8(
                u8::from(*clean_start)
                    | u8::from(will.is_some()) << 1
                    | u8::from(owner.is_some()) << 2
                    | u8::from(replaces.is_some()) << 3,
            );
            out.put_u32_le(*session_expiry_s);
            if let Some(will) = will {
                will.encode(out);
            }
            if let Some(owner) = owner {
                put_text(out, owner);
            }
            if let Some(epoch) = replaces {
                out.put_u64_le(epoch.0);
            }
        }
        Record::Detach {
            client,
            epoch,
            close_kind,
            session_expiry_s,
            last,
        } => {
            put_head(kind::DETACH, client, *epoch, out);
            out.put_u8(
                *close_kind as u8
                    | u8::from(session_expiry_s.is_some()) << 1
                    | u8::from(last.is_some()) << 2,
            );
            if let Some(seconds) = session_expiry_s {
                out.put_u32_le(*seconds);
            }
            if let Some(last) = last {
                last.encode(out);
            }
        }
        Record::SetExpiry {
            client,
            epoch,
            session_expiry_s,
        } => {
            put_head(kind::SET_EXPIRY, client, *epoch, out);
            out.put_u32_le(*session_expiry_s);
        }
        Record::CountLost {
            client,
            epoch,
            messages,
        } => {
            put_head(kind::COUNT_LOST, client, *epoch, out);
            out.put_u64_le(*messages);
        }
        Record::Subscribe {
            client,
            epoch,
            subscriptions,
        } => {
            put_head(kind::SUBSCRIBE, client, *epoch, out);
            put_subscriptions(out, subscriptions);
        }
        Record::Unsubscribe {
            client,
            epoch,
            filters,
            inflight,
        } => {
            put_head(kind::UNSUBSCRIBE, client, *epoch, out);
            put_filters(out, filters);
            put_inflight(out, inflight);
        }
        Record::SubscribeOffline {
            client,
            session,
            subscriptions,
            ended,
        } => {
            put_head(kind::SUBSCRIBE_OFFLINE, client, *session, out);
            put_subscriptions(out, subscriptions);
            put_filters(out, ended);
        }
        Record::Bind {
            client,
            epoch,
            bindings,
        } => {
            let with_copies = bindings.iter().any(|it| it.copy != 0);
            let kind = if with_copies {
                kind::BIND_COPIES
            } else {
                kind::BIND
            };
            put_head(kind, client, *epoch, out);
            put_bindings(out, bindings, with_copies);
        }
        Record::Received {
            client,
            epoch,
            packet_ids,
        } => {
            put_head(kind::RECEIVED, client, *epoch, out);
            put_list(out, packet_ids, |out, it| out.put_u16_le(it.number()));
        }
        Record::Progress {
            floors,
            laggards,
            joined,
        } => {
            out.put_u8(kind::PROGRESS);
            put_places(out, floors);
            put_laggards(out, laggards);
            put_list(out, joined, |out, (client, epoch)| {
                put_client_epoch(client, *epoch, out)
            });
        }
        Record::Release {
            client,
            session,
            packet_id,
        } => {
            put_head(kind::RELEASE, client, *session, out);
            put_option(out, *packet_id, |out, it| out.put_u16_le(it.number()));
        }
        Record::SettleShare {
            client,
            epoch,
            deliveries,
        } => {
            put_head(kind::SETTLE_SHARE, client, *epoch, out);
            put_list(out, deliveries, |out, (partition, join_id, position)| {
                put_place(out, (*partition, *position));
                out.put_u64_le(join_id.0.0);
            });
        }
        Record::Fence {
            client,
            epoch,
            against,
        } => {
            put_head(kind::FENCE, client, *epoch, out);
            put_node(out, *against);
        }
        Record::ClientSeen { client, at_ms } => {
            out.put_u8(kind::CLIENT_SEEN);
            put_text(out, &client.0);
            out.put_u64_le(*at_ms);
        }
        Record::NodeAlive { at_ms } => {
            out.put_u8(kind::NODE_ALIVE);
            out.put_u64_le(*at_ms);
        }
        Record::MarkDeleted { client } => {
            out.put_u8(kind::MARK_DELETED);
            put_text(out, &client.0);
        }
        Record::Unfence { client, epoch } => put_head(kind::UNFENCE, client, *epoch, out),
        Record::FenceStream { stream } => {
            out.put_u8(kind::FENCE_STREAM);
            put_node(out, *stream);
        }
        Record::ReportLost { .. }
        | Record::Publish(_)
        | Record::Replay(_)
        | Record::Schedule(_)
        | Record::TopicMembership(_)
        | Record::JoinShare { .. }
        | Record::LeaveShare { .. }
        | Record::DetachShare { .. }
        | Record::ShareDone { .. }
        | Record::PauseShare { .. }
        | Record::ResumeShare { .. }
        | Record::ShareTooLarge { .. }
        | Record::Erase { .. }
        | Record::EraseRetained { .. } => unreachable!("encoded elsewhere"),
    }
}

pub(super) fn decode(kind: u8, buf: &mut Bytes) -> Result<Record, DecodeError> {
    match kind {
        kind::ATTACH => decode_attach(buf),
        kind::DETACH => decode_detach(buf),
        kind::PROGRESS => Ok(Record::Progress {
            floors: read_places(buf)?,
            laggards: read_laggards(buf)?,
            joined: read_list(buf, "joined", read_client_epoch)?,
        }),
        kind::CLIENT_SEEN => Ok(Record::ClientSeen {
            client: read_client(buf)?,
            at_ms: read_u64(buf, "wall clock")?,
        }),
        kind::NODE_ALIVE => Ok(Record::NodeAlive {
            at_ms: read_u64(buf, "wall clock")?,
        }),
        kind::MARK_DELETED => Ok(Record::MarkDeleted {
            client: read_client(buf)?,
        }),
        kind::FENCE_STREAM => Ok(Record::FenceStream {
            stream: read_node(buf, "refused stream")?,
        }),
        kind::SET_EXPIRY
        | kind::COUNT_LOST
        | kind::SUBSCRIBE
        | kind::UNSUBSCRIBE
        | kind::SUBSCRIBE_OFFLINE
        | kind::BIND
        | kind::BIND_COPIES
        | kind::RECEIVED
        | kind::RELEASE
        | kind::SETTLE_SHARE
        | kind::FENCE
        | kind::UNFENCE => {
            let (client, epoch) = read_client_epoch(buf)?;
            decode_of(kind, client, epoch, buf)
        }
        _ => Err(DecodeError::new("record kind", "unknown")),
    }
}

fn decode_of(
    kind: u8,
    client: ClientId,
    epoch: Epoch,
    buf: &mut Bytes,
) -> Result<Record, DecodeError> {
    Ok(match kind {
        kind::SET_EXPIRY => Record::SetExpiry {
            client,
            epoch,
            session_expiry_s: read_u32(buf, "session expiry")?,
        },
        kind::COUNT_LOST => Record::CountLost {
            client,
            epoch,
            messages: read_u64(buf, "lost messages")?,
        },
        kind::SUBSCRIBE => Record::Subscribe {
            client,
            epoch,
            subscriptions: read_subscriptions(buf)?,
        },
        kind::UNSUBSCRIBE => Record::Unsubscribe {
            client,
            epoch,
            filters: read_filters(buf)?,
            inflight: read_inflight(buf)?,
        },
        kind::SUBSCRIBE_OFFLINE => Record::SubscribeOffline {
            client,
            session: epoch,
            subscriptions: read_subscriptions(buf)?,
            ended: read_filters(buf)?,
        },
        kind::BIND | kind::BIND_COPIES => Record::Bind {
            client,
            epoch,
            bindings: read_bindings(buf, kind == kind::BIND_COPIES)?,
        },
        kind::RECEIVED => Record::Received {
            client,
            epoch,
            packet_ids: read_list(buf, "packet ids", read_packet_id)?,
        },
        kind::RELEASE => Record::Release {
            client,
            session: epoch,
            packet_id: read_option(buf, "release", read_packet_id)?,
        },
        kind::SETTLE_SHARE => Record::SettleShare {
            client,
            epoch,
            deliveries: read_list(buf, "settled", |buf| {
                let (partition, position) = read_place(buf)?;
                Ok((partition, read_join_id(buf)?, position))
            })?,
        },
        kind::FENCE => Record::Fence {
            client,
            epoch,
            against: read_node(buf, "fenced stream")?,
        },
        kind::UNFENCE => Record::Unfence { client, epoch },
        _ => return Err(DecodeError::new("record kind", "unknown")),
    })
}

fn decode_attach(buf: &mut Bytes) -> Result<Record, DecodeError> {
    let client = read_client(buf)?;
    let flags = read_flags(buf, "attach flags", 1 | 2 | 4 | 8)?;
    Ok(Record::Attach {
        client,
        clean_start: flags & 1 != 0,
        session_expiry_s: read_u32(buf, "session expiry")?,
        will: match flags & 2 {
            0 => None,
            _ => Some(Box::new(StoredWill::decode(buf)?)),
        },
        owner: match flags & 4 {
            0 => None,
            _ => Some(read_text(buf, "owner")?),
        },
        replaces: match flags & 8 {
            0 => None,
            _ => Some(read_epoch(buf)?),
        },
    })
}

/// The bits of a detach's flags that hold the [`CloseKind`].
const CLOSE_KIND: u8 = 1 | 8;

fn decode_detach(buf: &mut Bytes) -> Result<Record, DecodeError> {
    let (client, epoch) = read_client_epoch(buf)?;
    let flags = read_flags(buf, "detach flags", CLOSE_KIND | 2 | 4)?;
    Ok(Record::Detach {
        client,
        epoch,
        close_kind: match flags & CLOSE_KIND {
            0 => CloseKind::Unclean,
            1 => CloseKind::Clean,
            8 => CloseKind::Unused,
            _ => return Err(DecodeError::new("departure", "unknown")),
        },
        session_expiry_s: match flags & 2 {
            0 => None,
            _ => Some(read_u32(buf, "session expiry")?),
        },
        last: match flags & 4 {
            0 => None,
            _ => Some(Box::new(SessionProgress::decode(buf)?)),
        },
    })
}

pub(super) fn put_subscriptions(out: &mut BytesMut, subscriptions: &[StoredSubscription]) {
    put_list(out, subscriptions, |out, it| it.encode(out));
}

pub(super) fn read_subscriptions(buf: &mut Bytes) -> Result<Vec<StoredSubscription>, DecodeError> {
    read_list(buf, "subscriptions", StoredSubscription::decode)
}

pub(super) fn put_filters(out: &mut BytesMut, filters: &[TopicFilter]) {
    put_list(out, filters, |out, filter| put_text(out, filter.as_str()));
}

pub(super) fn read_filters(buf: &mut Bytes) -> Result<Vec<TopicFilter>, DecodeError> {
    read_list(buf, "topic filters", |buf| read_filter(buf, "topic filter"))
}

fn put_head(kind: u8, client: &ClientId, epoch: Epoch, out: &mut BytesMut) {
    out.put_u8(kind);
    put_client_epoch(client, epoch, out);
}

fn put_client_epoch(client: &ClientId, epoch: Epoch, out: &mut BytesMut) {
    put_text(out, &client.0);
    out.put_u64_le(epoch.0);
}

fn read_client_epoch(buf: &mut Bytes) -> Result<(ClientId, Epoch), DecodeError> {
    Ok((read_client(buf)?, read_epoch(buf)?))
}
