//! The `sync` of a chat list, and the cursors that carry it from page to page. Both are opaque to clients, and the node stores neither.
//!
//! ```text
//! sync   = base64url(number* checksum)      the numbers in LEB128; the checksum also covers the user, the filter and the cluster's mark
//! cursor = ("p" | "w") sync "~" [order "."] time ":" topic      for a partial or a whole list
//! ```
//!
//! `order` is the [digest](super::order) of the chats that follow, in hexadecimal.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use crc32fast::Hasher;
use magpie_cluster::HistoryWindow;
use magpie_codec::TopicName;
use magpie_state::{ClusterId, HistoryRule, PartitionId, TopicMembership};
use prost::encoding::{decode_varint, encode_varint};

use super::Permit;
use super::permit::own_windows;
use crate::delivery::history::Failure;

/// The state of a user's chats that a list has shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SyncPoint {
    /// A digest of the cluster's id. Log indexes are used again after a restore.
    pub(super) cluster: u32,
    /// The log index of the user's partition.
    pub(super) marks: u64,
    /// A digest of the chats and their joins.
    pub(super) chats: u32,
    /// A digest of all else that decides what the user may read: the history rules, and the ACL where it differs from a membership.
    pub(super) permissions: u32,
    /// Rows may be wrong without a later change.
    pub(super) is_unreliable: bool,
    /// The log index of each partition whose history was read.
    pub(super) indexes: BTreeMap<PartitionId, u64>,
}

/// Collects the digests of a [`SyncPoint`].
pub(super) struct Digests {
    rules: Vec<HistoryRule>,
    chats: Hasher,
    /// For each chat, digests of its name and of the difference that the ACL makes; `None` if it makes none.
    differences: Vec<(u32, Option<u32>)>,
}

/// The `after` of a request.
pub(super) struct Cursor<'a> {
    /// The point of the first page, and whether the list has only the changed chats.
    pub(super) first: (SyncPoint, bool),
    pub(super) rank: (Reverse<u64>, &'a str),
    /// The digest of the chats that follow.
    pub(super) order: Option<u32>,
}

impl Digests {
    pub(super) fn new(rules: Vec<HistoryRule>) -> Self {
        Self {
            rules,
            chats: Hasher::new(),
            differences: Vec::new(),
        }
    }

    /// Adds the next chat, and returns its `scope`. It has no `permit` if it is hidden.
    pub(super) fn add(
        &mut self,
        topic: &TopicName,
        membership: &TopicMembership,
        permit: Option<&Permit>,
    ) -> String {
        let windows = permit.map(|it| &it.windows[..]);
        let is_silenced = permit.is_some_and(|it| it.is_silenced);
        let name = topic.as_str().as_bytes();
        self.chats.update(name);
        self.chats.update(&membership.joined().0.to_le_bytes());
        let (own, all) = (own_windows(membership), windows.unwrap_or_default());
        let has_own = own.iter().all(|it| all.contains(it));
        let further = all.iter().filter(|it| !own.contains(it));
        let facts = [windows.is_some().into(), has_own.into()];
        let facts = facts.into_iter().chain(is_silenced.then_some(1));
        let difference = (windows != Some(&own) || is_silenced).then(|| digest(facts, further));
        self.differences.push((crc32fast::hash(name), difference));
        let oldest_rule = self.rules.iter().find(|it| it.filter.matches(topic));
        let rule = oldest_rule.map_or(0, |it| it.id);
        let cleared = membership.marker.cleared_upto().map(|it| it.0);
        format!("{:08x}", digest([rule].into_iter().chain(cleared), all))
    }

    pub(super) fn into_point(
        self,
        cluster: ClusterId,
        marks: u64,
        indexes: Vec<(PartitionId, u64)>,
    ) -> SyncPoint {
        // A join must not change the digest, if the ACL makes no difference to that chat, or the same to all.
        let is_uniform = self.differences.is_sorted_by(|a, b| a.1 == b.1);
        let differences = self
            .differences
            .iter()
            .take(if is_uniform { 1 } else { usize::MAX });
        let differences = differences.filter_map(|(name, it)| {
            Some(u64::from(if is_uniform { 0 } else { *name }) << 32 | u64::from((*it)?))
        });
        SyncPoint {
            cluster: crc32fast::hash(&cluster.0.to_le_bytes()),
            marks,
            chats: self.chats.finalize(),
            permissions: digest(self.rules.iter().map(|it| it.id).chain(differences), []),
            is_unreliable: false,
            indexes: indexes.into_iter().collect(),
        }
    }
}

impl SyncPoint {
    pub(super) fn parse_since(text: &str, owner: &str) -> Result<Self, Failure> {
        let error = "must be the sync of an earlier list of this user, with the same filter and in this cluster: request the list without since";
        Self::decode(text, owner).ok_or_else(|| Failure::invalid("since", error))
    }

    /// Moves back to the log indexes of a list's first page.
    pub(super) fn continue_from(&mut self, first: &Self) {
        for (partition, index) in self
            .indexes
            .iter_mut()
            .filter(|_| self.cluster == first.cluster)
        {
            *index = first
                .indexes
                .get(partition)
                .map_or(*index, |it| (*index).min(*it));
        }
    }

    /// The point of a first page, after a `later` page. If the chats have changed in between, they could change back unnoticed.
    pub(super) fn checked_against(mut self, later: &Self) -> Self {
        self.is_unreliable |= (self.chats, self.permissions) != (later.chats, later.permissions);
        self
    }

    pub(super) fn encode(&self, owner: &str) -> String {
        let head = [
            self.cluster.into(),
            self.marks,
            self.chats.into(),
            self.permissions.into(),
            self.is_unreliable.into(),
        ];
        let indexes = self
            .indexes
            .iter()
            .flat_map(|(partition, index)| [partition.0.into(), *index]);
        seal(head.into_iter().chain(indexes), owner)
    }

    fn decode(text: &str, owner: &str) -> Option<Self> {
        let mut numbers = unseal(text, owner)?.into_iter();
        let mut point = Self {
            cluster: numbers.next()?.try_into().ok()?,
            marks: numbers.next()?,
            chats: numbers.next()?.try_into().ok()?,
            permissions: numbers.next()?.try_into().ok()?,
            is_unreliable: numbers.next()? != 0,
            indexes: BTreeMap::new(),
        };
        while let Some(partition) = numbers.next() {
            point
                .indexes
                .insert(PartitionId(partition.try_into().ok()?), numbers.next()?);
        }
        Some(point)
    }
}

impl<'a> Cursor<'a> {
    pub(super) fn prefix(sync: &str, is_partial: bool) -> String {
        format!("{}{sync}~", if is_partial { 'p' } else { 'w' })
    }

    pub(super) fn encode(prefix: &str, order: Option<u32>, rank: (Reverse<u64>, &str)) -> String {
        let (Reverse(time_ms), topic) = rank;
        match order {
            Some(order) => format!("{prefix}{order:x}.{time_ms}:{topic}"),
            None => format!("{prefix}{time_ms}:{topic}"),
        }
    }

    pub(super) fn parse(text: &'a str, owner: &str) -> Result<Self, Failure> {
        let parse = || {
            let (head, topic) = text.split_once(':')?;
            let (first, time_ms) = head.split_once('~')?;
            let point = SyncPoint::decode(first.get(1..)?, owner)?;
            let first = (point, first.starts_with('p'));
            let (order, time_ms) = match time_ms.split_once('.') {
                Some((order, time_ms)) => (Some(u32::from_str_radix(order, 16).ok()?), time_ms),
                None => (None, time_ms),
            };
            let rank = (Reverse(time_ms.parse().ok()?), topic);
            Some(Self { first, rank, order })
        };
        parse().ok_or_else(|| Failure::invalid("after", "must be the next of the previous page"))
    }
}

fn digest<'a>(
    numbers: impl IntoIterator<Item = u64>,
    windows: impl IntoIterator<Item = &'a HistoryWindow>,
) -> u32 {
    let mut hasher = Hasher::new();
    let windows = windows
        .into_iter()
        .flat_map(|it| [it.above.0, it.from_ms, it.until_ms]);
    numbers
        .into_iter()
        .chain(windows)
        .for_each(|it| hasher.update(&it.to_le_bytes()));
    hasher.finalize()
}

/// Encodes numbers as an opaque text, which is valid only for this owner.
pub(super) fn seal(numbers: impl Iterator<Item = u64>, owner: &str) -> String {
    let mut bytes = Vec::new();
    numbers.for_each(|it| encode_varint(it, &mut bytes));
    bytes.extend(checksum(&bytes, owner));
    URL_SAFE_NO_PAD.encode(bytes)
}

/// The reverse of [`seal`].
pub(super) fn unseal(text: &str, owner: &str) -> Option<Vec<u64>> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (mut rest, _) = bytes
        .split_last_chunk()
        .filter(|(rest, sum)| checksum(rest, owner) == **sum)?;
    Some(std::iter::from_fn(|| decode_varint(&mut rest).ok()).collect())
}

fn checksum(bytes: &[u8], owner: &str) -> [u8; 4] {
    crc32fast::hash(&[owner.as_bytes(), bytes].concat()).to_le_bytes()
}
