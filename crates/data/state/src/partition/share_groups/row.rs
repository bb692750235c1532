//! The rows of share groups in checkpoints and snapshots: one for each group, member, open message, and topic that is behind.
//!
//! Since data format 3, an ordered group's row ends with its round, and the row of each of its open messages with the topic.
//! Since data format 4, a member's row may end with its Maximum Packet Size (0 if unknown), and then with a flag that it is paused.
//! Since data format 10, there are rows for failures, and for the dead letters that block topics.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use magpie_codec::{TopicFilter, TopicName};

use super::ShareMemberId;
use super::derived::Derived;
use super::group::{ShareGroup, ShareMember};
use super::open::Open;
use super::order::BLOCKED;
use crate::partition::table;
use crate::wire::{
    Wire, layout, put_text, read, read_bool, read_filter, read_if, read_position, read_topic,
    read_u8, read_u32, read_u64,
};
use crate::{DecodeError, JoinId, Position, ShareGroupId};

const GROUP: u8 = 0;
const MEMBER: u8 = 1;
const OPEN: u8 = 2;
const BEHIND: u8 = 3;
const FAILURES: u8 = 4;
const LETTERS_IN_A_ROW: u8 = 5;
const BLOCKING: u8 = 6;
// `letters/row.rs` encodes these two.
pub(super) const LETTERS: u8 = 7;
pub(super) const LETTER: u8 = 8;

layout! { struct ShareMemberId { stream, member } }

type Groups = BTreeMap<ShareGroupId, ShareGroup>;

pub(super) fn group_key(group: ShareGroupId) -> Vec<u8> {
    key(GROUP, group, None)
}

pub(super) fn member_key(group: ShareGroupId, member: JoinId) -> Vec<u8> {
    key(MEMBER, group, Some(member.0))
}

pub(super) fn open_key(group: ShareGroupId, position: Position) -> Vec<u8> {
    key(OPEN, group, Some(position))
}

pub(super) fn behind_key(group: ShareGroupId, topic: &TopicName) -> Vec<u8> {
    let mut key = key(BEHIND, group, None);
    key.put_slice(topic.as_str().as_bytes());
    key
}

pub(super) fn failures_key(group: ShareGroupId, position: Position) -> Vec<u8> {
    key(FAILURES, group, Some(position))
}

pub(super) fn letters_in_a_row_key(group: ShareGroupId) -> Vec<u8> {
    key(LETTERS_IN_A_ROW, group, None)
}

pub(super) fn blocked_key(group: ShareGroupId, letter: Position) -> Vec<u8> {
    key(BLOCKING, group, Some(letter))
}

/// The keys of the rows that a group's failures have added, without those of unwanted messages.
pub(super) fn keys_of_failures(
    group: &ShareGroup,
    is_wanted: impl Fn(&Position) -> bool + Copy,
) -> impl Iterator<Item = Vec<u8>> {
    let counted = group.failures.counts.keys().copied().filter(is_wanted);
    let blocking = group.blocking().filter(is_wanted);
    let has_letters = group.failures.letters_in_a_row > 0;
    counted
        .map(|it| failures_key(group.id, it))
        .chain(blocking.map(|it| blocked_key(group.id, it)))
        .chain(has_letters.then(|| letters_in_a_row_key(group.id)))
}

pub(super) fn key(kind: u8, group: ShareGroupId, of: Option<Position>) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.put_slice(&[table::SHARE_GROUP, kind]);
    key.put_u64_le(group.0.0);
    if let Some(of) = of {
        key.put_u64_le(of.0);
    }
    key
}

pub(super) fn keys(groups: &Groups) -> impl Iterator<Item = Vec<u8>> + '_ {
    groups.values().flat_map(|group| {
        let members = group
            .members
            .keys()
            .map(|member| member_key(group.id, *member));
        let open = group
            .open
            .positions()
            .map(|position| open_key(group.id, position));
        let behind = group.order.iter().flat_map(|order| order.behind.keys());
        let behind = behind.map(|topic| behind_key(group.id, topic));
        [group_key(group.id)]
            .into_iter()
            .chain(members)
            .chain(open)
            .chain(behind)
            .chain(keys_of_failures(group, |_| true))
    })
}

pub(super) fn value(groups: &Groups, key: &[u8]) -> Option<Vec<u8>> {
    let mut key = Bytes::copy_from_slice(key);
    let (kind, group) = read_key(&mut key).ok()?;
    let group = groups.get(&group)?;
    let mut out = Vec::new();
    match kind {
        GROUP => {
            out.put_u64_le(group.next.0);
            put_text(&mut out, group.filter.as_str());
            if let Some(order) = &group.order {
                out.put_u64_le(order.round);
            }
        }
        MEMBER => {
            let member = group
                .members
                .get(&JoinId::read(&mut key, "share member").ok()?)?;
            member.qos.put(&mut out);
            member.session.put(&mut out);
            member.at.put(&mut out);
            if member.packet_bytes_max.is_some() || member.is_paused {
                out.put_u32_le(member.packet_bytes_max.unwrap_or(0));
            }
            if member.is_paused {
                out.put_u8(1);
            }
        }
        FAILURES => out.put_u8(*group.failures.counts.get(&read_position(&mut key).ok()?)?),
        LETTERS_IN_A_ROW => out.put_u8(Some(group.failures.letters_in_a_row).filter(|it| *it > 0)?),
        BLOCKING => {
            let letter = read_position(&mut key).ok()?;
            let topic = group
                .topic_of(letter)
                .filter(|_| group.open.get(letter).is_none())?;
            put_text(&mut out, topic.as_str());
        }
        BEHIND => {
            let order = group.order.as_ref()?;
            out.put_u64_le(order.behind.get(&read_name(key).ok()?)?.0);
        }
        _ => {
            let position = read_position(&mut key).ok()?;
            let open = group.open.get(position)?;
            out.put_u8(open.published as u8);
            out.put_u8(open.qos as u8);
            out.put_u64_le(open.assigned);
            // 0 stands for no owner, because no join is at the start of the log.
            out.put_u64_le(open.owner.map_or(0, |owner| owner.0.0));
            if let Some(topic) = group.order.as_ref().and_then(|it| it.open.get(&position)) {
                put_text(&mut out, topic.as_str());
            }
        }
    }
    Some(out)
}

/// Loads a row. Rows may arrive in any order, so a message is indexed once both it and its owner are loaded.
pub(super) fn load(
    groups: &mut Groups,
    derived: &mut Derived,
    mut key: Bytes,
    mut value: Bytes,
) -> Result<(), DecodeError> {
    let (kind, id) = read_key(&mut key)?;
    let group = groups
        .entry(id)
        .or_insert_with(|| ShareGroup::new(id, placeholder_filter(), Position::START));
    match kind {
        GROUP => {
            group.next = read_position(&mut value)?;
            group.filter = read_filter(&mut value, "share group")?;
            if !value.is_empty() {
                let order = group.order.get_or_insert_default();
                order.round = read_u64(&mut value, "share group")?;
            }
            derived.add_group(group);
        }
        MEMBER => {
            let member = JoinId::read(&mut key, "share member")?;
            let qos = read(&mut value, "share member")?;
            let session = read(&mut value, "session")?;
            let is_connected = read_u8(&mut value, "share member")? != 0;
            let at = read_if(is_connected, &mut value, "share member")?;
            let mut loaded = ShareMember::new(member, qos, session, at);
            if !value.is_empty() {
                let max = read_u32(&mut value, "share member")?;
                loaded.packet_bytes_max = (max > 0).then_some(max);
            }
            loaded.is_paused = !value.is_empty() && read_bool(&mut value, "share member")?;
            derived.add_member(id, &loaded);
            for (position, open) in group.open.iter() {
                if open.owner == Some(member) {
                    derived.put(&mut loaded, open.assigned, position);
                }
            }
            group.members.insert(member, loaded);
        }
        OPEN => {
            let position = read_position(&mut key)?;
            let published = read(&mut value, "open message")?;
            let qos = read(&mut value, "open message")?;
            let assigned = read_u64(&mut value, "open message")?;
            let owner = JoinId::read(&mut value, "share member")?;
            let owner = (owner.0 > Position::START).then_some(owner);
            let open = Open {
                owner,
                published,
                qos,
                assigned,
            };
            match owner {
                Some(owner) => {
                    if let Some(member) = group.members.get_mut(&owner) {
                        derived.put(member, assigned, position);
                    }
                }
                None => {
                    group.returned.insert(position);
                }
            }
            group.open.load(position, open);
            if let (Some(owner), false) = (owner, value.is_empty()) {
                let topic = read_topic(&mut value, "open message")?.compact();
                let order = group.order.get_or_insert_default();
                order.hold(position, topic, owner);
            }
        }
        BEHIND => {
            let topic = read_name(key)?.compact();
            let after = read_position(&mut value)?;
            let order = group.order.get_or_insert_default();
            order.set_behind(&topic, Some(after));
        }
        FAILURES => {
            let count = read_u8(&mut value, "failures")?;
            group
                .failures
                .counts
                .insert(read_position(&mut key)?, count);
        }
        LETTERS_IN_A_ROW => group.failures.letters_in_a_row = read_u8(&mut value, "failures")?,
        BLOCKING => {
            let topic = read_topic(&mut value, "blocked topic")?.compact();
            let order = group.order.get_or_insert_default();
            order.hold(read_position(&mut key)?, topic, BLOCKED);
        }
        _ => return Err(DecodeError::new("row of a share group", "unknown")),
    }
    derived.recount(group);
    Ok(())
}

pub(super) fn read_key(key: &mut Bytes) -> Result<(u8, ShareGroupId), DecodeError> {
    let kind = read_u8(key, "row of a share group")?;
    Ok((kind, ShareGroupId(read_position(key)?)))
}

fn read_name(rest: Bytes) -> Result<TopicName, DecodeError> {
    TopicName::try_from(rest).map_err(|_| DecodeError::new("topic name", "not a topic name"))
}

/// A placeholder until the group's own row is loaded.
pub(super) fn placeholder_filter() -> TopicFilter {
    TopicFilter::from_static("$share/-/-")
}
