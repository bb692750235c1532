//! A session's row of a checkpoint or snapshot.

use bytes::{BufMut, Bytes};

use super::session::{Attachment, DelayedWill, Expiry, Rare, Session, Subscription, Will};
use crate::record::{StoredReplays, StoredSubscription, put_subscription};
use crate::wire::{
    Decoded, Wire, finish, layout, put_bytes, put_list, put_some, put_text, read, read_bytes,
    read_epoch, read_flags, read_if, read_text, read_u8, read_u32, read_u64,
};
use crate::{ClientId, DecodeError, Position};

const DURABLE: u8 = 1;
const ATTACHED: u8 = 2;
const JOINED: u8 = 4;
const WILL: u8 = 8;
const DELAYED_WILL: u8 = 16;
const DISPLACED_WILL: u8 = 32;
const LOST: u8 = 64;
const OWNED: u8 = 128;

/// The flags of a second byte, which follows the fields of data format 1 unless it is 0. Since data format 2.
const ANNOUNCED: u8 = 1;
/// Since data format 4. The fields of these flags follow that byte.
const PREVIOUS_EXPIRY: u8 = 2;
const EARLIER_OPTIONS: u8 = 4;
const REPLAYS: u8 = 8;
/// Since data format 8. Its field is the last of these.
const CREDIT: u8 = 16;
const MEMBERSHIP_REVISION: u8 = 32;
/// Since data format 4. The time is the first field after the flags.
const LAST_SEEN: u8 = 64;
/// Since data format 4.
const RESTORED: u8 = 128;

/// The flags of a third byte, which follows the fields of the second unless it is 0. Since data
/// format 9.
const LOSS: u8 = 1;

pub(super) fn encode(session: &Session) -> Vec<u8> {
    let mut out = Vec::with_capacity(128);
    let attachment = session.attachment.as_deref();
    let will = attachment.and_then(|attachment| attachment.will.as_ref());
    let displaced = attachment.and_then(|attachment| attachment.displaced.as_ref());
    let delayed = session.rare.as_ref().and_then(|rare| rare.will.as_ref());
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    out.put_u8(
        flag(session.is_persistent, DURABLE)
            | flag(attachment.is_some(), ATTACHED)
            | flag(attachment.is_some_and(|it| it.is_joined), JOINED)
            | flag(will.is_some(), WILL)
            | flag(displaced.is_some(), DISPLACED_WILL)
            | flag(delayed.is_some(), DELAYED_WILL)
            | flag(session.lost() > 0, LOST)
            | flag(session.owner.is_some(), OWNED),
    );
    out.put_u64_le(session.incarnation.0);
    out.put_u32_le(session.expiry_s);
    out.put_u64_le(session.ends_at);
    if let Some(attachment) = attachment {
        out.put_u64_le(attachment.epoch.0);
        attachment.holder.put(&mut out);
    }
    if let Some(will) = will {
        out.put_u32_le(will.delay_s);
        put_bytes(&mut out, &will.record);
    }
    for will in displaced.into_iter().chain(delayed) {
        out.put_u64_le(will.due);
        put_bytes(&mut out, &will.record);
    }
    if session.lost() > 0 {
        out.put_u64_le(session.lost());
    }
    if let Some(owner) = &session.owner {
        put_text(&mut out, owner);
    }
    put_list(&mut out, &session.subscriptions[..]);
    session.cursors.put(&mut out);
    put_list(&mut out, session.inflight());
    let previous = attachment.and_then(|attachment| attachment.previous);
    let earlier = session.earlier_subscriptions();
    let revision = attachment.map_or(Position::START, |it| it.membership_revision);
    let credit_bytes = attachment.map_or(0, |it| it.credit_bytes);
    let more = flag(credit_bytes > 0, CREDIT)
        | flag(session.is_announced, ANNOUNCED)
        | flag(session.is_restored, RESTORED)
        | flag(session.last_seen_ms > 0, LAST_SEEN)
        | flag(previous.is_some(), PREVIOUS_EXPIRY)
        | flag(revision > Position::START, MEMBERSHIP_REVISION)
        | flag(session.replays().is_some(), REPLAYS)
        | flag(!earlier.is_empty(), EARLIER_OPTIONS);
    let third = flag(session.loss().is_some(), LOSS);
    if more != 0 || third != 0 {
        out.put_u8(more);
    }
    if session.last_seen_ms > 0 {
        out.put_u64_le(session.last_seen_ms);
    }
    put_some(&mut out, previous.as_ref());
    if revision > Position::START {
        out.put_u64_le(revision.0);
    }
    if !earlier.is_empty() {
        earlier.put(&mut out);
    }
    if let Some(replays) = session.replays() {
        replays.put(&mut out);
    }
    if credit_bytes > 0 {
        out.put_u32_le(credit_bytes);
    }
    if third != 0 {
        out.put_u8(third);
    }
    put_some(&mut out, session.loss().as_ref());
    out
}

pub(super) fn decode(client: &ClientId, buf: &mut Bytes) -> Result<Session, DecodeError> {
    let flags = read_u8(buf, "session flags")?;
    let incarnation = read_epoch(buf)?;
    let expiry_s = read_u32(buf, "session expiry")?;
    let mut session = Session::new(client, incarnation, expiry_s);
    session.is_persistent = flags & DURABLE != 0;
    session.ends_at = read_u64(buf, "session end")?;
    if flags & ATTACHED != 0 {
        session.attachment = Some(Box::new(Attachment {
            epoch: read_epoch(buf)?,
            holder: read(buf, "holder")?,
            is_joined: flags & JOINED != 0,
            will: match flags & WILL {
                0 => None,
                _ => Some(Will {
                    delay_s: read_u32(buf, "will delay")?,
                    record: read_bytes(buf, "will")?[..].into(),
                }),
            },
            displaced: read_delayed(buf, flags & DISPLACED_WILL != 0)?,
            previous: None,
            membership_revision: Position::START,
            credit_bytes: 0,
        }));
    }
    let delayed = read_delayed(buf, flags & DELAYED_WILL != 0)?;
    let lost = read_if(flags & LOST != 0, buf, "lost messages")?.unwrap_or(0);
    if flags & OWNED != 0 {
        session.owner = Some((&*read_text(buf, "owner")?).into());
    }
    session.subscriptions = Vec::read(buf, "subscriptions")?.into();
    session.cursors = read(buf, "cursors")?;
    let mut inflight: Vec<_> = read(buf, "inflight")?;
    inflight.shrink_to_fit();
    if delayed.is_some() || !inflight.is_empty() || lost > 0 {
        session.rare = Some(Box::new(Rare {
            inflight,
            will: delayed,
            lost,
            loss: None,
            replays: StoredReplays::default(),
        }));
    }
    if !buf.is_empty() {
        decode_more(&mut session, buf)?;
    }
    Ok(session)
}

/// Reads the fields that were added after data format 1.
fn decode_more(session: &mut Session, buf: &mut Bytes) -> Result<(), DecodeError> {
    let known = ANNOUNCED
        | CREDIT
        | RESTORED
        | LAST_SEEN
        | MEMBERSHIP_REVISION
        | PREVIOUS_EXPIRY
        | EARLIER_OPTIONS
        | REPLAYS;
    let flags = read_flags(buf, "more session flags", known)?;
    session.is_announced = flags & ANNOUNCED != 0;
    session.is_restored = flags & RESTORED != 0;
    if flags & LAST_SEEN != 0 {
        session.last_seen_ms = read_u64(buf, "last seen")?;
    }
    if flags & PREVIOUS_EXPIRY != 0 {
        let attachment = session.attachment.as_mut();
        let attachment = attachment.ok_or(DecodeError::new("previous expiry", "no attachment"))?;
        attachment.previous = Some(read(buf, "previous expiry")?);
    }
    if flags & MEMBERSHIP_REVISION != 0 {
        let attachment = session.attachment.as_mut();
        let attachment =
            attachment.ok_or(DecodeError::new("membership revision", "no attachment"))?;
        attachment.membership_revision = Position(read_u64(buf, "membership revision")?);
    }
    if flags & EARLIER_OPTIONS != 0 {
        for earlier in Vec::<StoredSubscription>::read(buf, "earlier options")? {
            let at = session.position_of(earlier.filter.as_str());
            let at = at.map_err(|_| DecodeError::new("earlier options", "no subscription"))?;
            session.subscriptions[at].earlier.push(&earlier);
        }
    }
    if flags & REPLAYS != 0 {
        session.rare.get_or_insert_default().replays = read(buf, "stored replays")?;
    }
    if flags & CREDIT != 0 {
        let attachment = session.attachment.as_mut();
        let attachment = attachment.ok_or(DecodeError::new("credit", "no attachment"))?;
        attachment.credit_bytes = read_u32(buf, "credit")?;
    }
    if !buf.is_empty() {
        let flags = read_flags(buf, "third session flags", LOSS)?;
        session.set_loss(read_if(flags & LOSS != 0, buf, "loss")?);
    }
    finish(buf, "session")
}

fn read_delayed(buf: &mut Bytes, is_there: bool) -> Result<Option<DelayedWill>, DecodeError> {
    if !is_there {
        return Ok(None);
    }
    Ok(Some(DelayedWill {
        due: read_u64(buf, "will delay")?,
        record: read_bytes(buf, "will")?[..].into(),
    }))
}

layout! { struct Expiry { interval_s, ends_at } }

impl Wire for Subscription {
    fn put(&self, out: &mut impl BufMut) {
        put_subscription(
            out,
            &self.filter,
            self.options,
            self.id,
            &self.since,
            self.basis,
        );
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read(buf, what).map(|stored| Self::new(&stored))
    }
}
