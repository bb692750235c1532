//! The encoding of records. The first byte is the record's kind; released values never change.

use bytes::{BufMut, Bytes, BytesMut};

use super::progress::{put_bindings, read_bindings};
use super::{CloseKind, Publish, Record};
use crate::wire::{
    Decoded, Wire, layout, put_count, put_some, read, read_client, read_epoch, read_flags, read_if,
    read_list, read_u8,
};
use crate::{DecodeError, Version};

layout! {
    enum Record {
        2 => Fence { client, epoch, against } since FIRST,
        3 => Unfence { client, epoch } since FIRST,
        5 => LeaveShare { filter, member, session, sent } since FIRST,
        8 => Subscribe { client, epoch, subscriptions } since FIRST with (subscriptions),
        9 => Unsubscribe { client, epoch, filters, inflight } since FIRST with (inflight),
        11 => Received { client, epoch, packet_ids } since FIRST,
        12 => Progress { floors, laggards, joined } since FIRST,
        13 => Release { client, session, packet_id } since FIRST,
        15 => DetachShare { member, sent } since FIRST,
        16 => ShareDone { done } since FIRST,
        17 => FenceStream { stream } since FIRST,
        20 => ReportLost { partition, topics } since FIRST,
        22 => SubscribeOffline { client, session, subscriptions, ended }
            since SERVER_SUBSCRIPTIONS with (subscriptions),
        23 => SetExpiry { client, epoch, session_expiry_s } since EXPIRY_UPDATES,
        24 => ShareTooLarge { member, join_id, position, packet_bytes_max } since SHARE_DECLINES,
        25 => EraseRetained { topic, owner } since ERASURE,
        27 => PauseShare { member, sent } since SHARE_PAUSES,
        28 => ResumeShare { member } since SHARE_PAUSES,
        29 => ShareFailed(failure) since DEAD_LETTERS,
        30 => TopicMembership(record) since MEMBERSHIPS with (record),
        31 => CountLost { client, epoch, messages } since LOSS_COUNTS,
        40 => ClientSeen { client, at_ms } since LAST_SEEN,
        41 => NodeAlive { at_ms } since LAST_SEEN,
        42 => MarkDeleted { client } since SESSION_DELETION_MARKS,
        43 => Connection(record) since CONNECTION_EVENTS with (record),
        50 => Loss(record) since LOSS_FLAGS with (record),
        61 => Erase { erasure, at_ms } since ERASURE with (erasure),
        62 => Qos0Lost { loss, preceding } since QOS0_GAPS,
        70 => Replay(record) since REPLAYS with (record),
        71 => Schedule(record) since SCHEDULED_MESSAGES with (record),
        72 => DelayedWill(will) since DELAYED_WILLS with (will.publish),
    }
    except {
        Publish(publish) since FIRST with (publish),
        JoinShare { filter, member, qos, session, in_order }
            since FIRST with (Version::ORDERED_SHARES.when(*in_order)),
        Attach { client, clean_start, session_expiry_s, will, owner, replaces_foreign, replaces }
            since FIRST with (
                will,
                Version::CONDITIONAL_ATTACH.when(replaces.is_some()),
                Version::SESSION_REPLACEMENT.when(*replaces_foreign)
            ),
        Detach { client, epoch, close_kind, session_expiry_s, last }
            since FIRST with (close_kind, last),
        Bind { client, epoch, bindings } since FIRST with (bindings),
        SettleShare { client, epoch, deliveries } since FIRST,
    }
}

pub(super) const PUBLISH: u8 = 1;
const JOIN_SHARE: u8 = 4;
const ATTACH: u8 = 6;
const DETACH: u8 = 7;
const BIND: u8 = 10;
const SETTLE_SHARE: u8 = 14;
const JOIN_SHARE_IN_ORDER: u8 = 21;
const BIND_COPIES: u8 = 26;

impl Record {
    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Publish(publish) => publish.encode(out),
            Self::JoinShare {
                filter,
                member,
                qos,
                session,
                in_order,
            } => {
                out.put_u8(if *in_order {
                    JOIN_SHARE_IN_ORDER
                } else {
                    JOIN_SHARE
                });
                filter.put(out);
                member.put(out);
                qos.put(out);
                session.put(out);
            }
            Self::Attach {
                client,
                clean_start,
                session_expiry_s,
                will,
                owner,
                replaces_foreign,
                replaces,
            } => {
                out.put_u8(ATTACH);
                client.put(out);
                let flags = [
                    *clean_start,
                    will.is_some(),
                    owner.is_some(),
                    replaces.is_some(),
                    *replaces_foreign,
                ];
                flags.put(out);
                session_expiry_s.put(out);
                put_some(out, will.as_ref());
                put_some(out, owner.as_ref());
                put_some(out, replaces.as_ref());
            }
            Self::Detach {
                client,
                epoch,
                close_kind,
                session_expiry_s,
                last,
            } => {
                out.put_u8(DETACH);
                client.put(out);
                epoch.put(out);
                out.put_u8(
                    *close_kind as u8
                        | u8::from(session_expiry_s.is_some()) << 1
                        | u8::from(last.is_some()) << 2,
                );
                put_some(out, session_expiry_s.as_ref());
                put_some(out, last.as_ref());
            }
            Self::Bind {
                client,
                epoch,
                bindings,
            } => {
                let with_copies = bindings.iter().any(|it| it.copy != 0);
                out.put_u8(if with_copies { BIND_COPIES } else { BIND });
                client.put(out);
                epoch.put(out);
                put_bindings(out, bindings, with_copies);
            }
            Self::SettleShare {
                client,
                epoch,
                deliveries,
            } => {
                out.put_u8(SETTLE_SHARE);
                client.put(out);
                epoch.put(out);
                put_count(out, deliveries.len());
                for (partition, join_id, position) in deliveries {
                    partition.put(out);
                    position.put(out);
                    join_id.put(out);
                }
            }
            _ => self.put_listed(out),
        }
    }

    /// Decodes the first record of `buf`, and advances past it. Payloads and names are slices of
    /// `buf`.
    ///
    /// # Errors
    /// The bytes are invalid, or of a newer data format.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        match read_u8(buf, "record kind")? {
            PUBLISH => Publish::decode_body(buf).map(Self::Publish),
            kind @ (JOIN_SHARE | JOIN_SHARE_IN_ORDER) => Ok(Self::JoinShare {
                filter: read(buf, "share group")?,
                member: read(buf, "share member")?,
                qos: read(buf, "share member")?,
                session: read(buf, "share member")?,
                in_order: kind == JOIN_SHARE_IN_ORDER,
            }),
            ATTACH => read_attach(buf),
            DETACH => read_detach(buf),
            kind @ (BIND | BIND_COPIES) => Ok(Self::Bind {
                client: read_client(buf)?,
                epoch: read_epoch(buf)?,
                bindings: read_bindings(buf, kind == BIND_COPIES)?,
            }),
            SETTLE_SHARE => Ok(Self::SettleShare {
                client: read_client(buf)?,
                epoch: read_epoch(buf)?,
                deliveries: read_list(buf, "settled", |buf| {
                    let (partition, position) = read(buf, "settled")?;
                    Ok((partition, read(buf, "settled")?, position))
                })?,
            }),
            kind => Self::read_listed(kind, buf, "record kind"),
        }
    }
}

fn read_attach(buf: &mut Bytes) -> Decoded<Record> {
    let client = read_client(buf)?;
    let [
        clean_start,
        has_will,
        has_owner,
        has_epoch,
        replaces_foreign,
    ] = read(buf, "attach flags")?;
    Ok(Record::Attach {
        client,
        clean_start,
        session_expiry_s: read(buf, "session expiry")?,
        will: read_if(has_will, buf, "will")?,
        owner: read_if(has_owner, buf, "owner")?,
        replaces_foreign,
        replaces: read_if(has_epoch, buf, "epoch")?,
    })
}

/// The bits of a detach's flags that hold the [`CloseKind`].
const CLOSE_KIND: u8 = 1 | 8;

fn read_detach(buf: &mut Bytes) -> Decoded<Record> {
    let (client, epoch) = read(buf, "detach")?;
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
        session_expiry_s: read_if(flags & 2 != 0, buf, "session expiry")?,
        last: read_if(flags & 4 != 0, buf, "progress")?,
    })
}
