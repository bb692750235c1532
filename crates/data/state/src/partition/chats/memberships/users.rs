//! The table of memberships, by user and by filter, and its rows.
//!
//! A user is stored as one row per [page](super::page) since data format 6, and as one row per membership before that. The
//! [backfill](super::backfill) converts the users of an older format.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::hash::BuildHasher as _;

use bytes::{BufMut as _, Bytes};
use magpie_codec::Text;
use magpie_router::Index;
use smallvec::SmallVec;

use super::page::{Entry, Page, Terms};
use crate::partition::chats::record::{put_terms, read_terms};
use crate::partition::limits::holdings::Amounts;
use crate::partition::limits::memory::Weight;
use crate::partition::sessions::sorted::Sorted;
use crate::partition::{Changed, table};
use crate::wire::{finish, put_text, read_filter, read_text, read_u32};
use crate::{DecodeError, FilterHash, MembershipTexts, Row, RowEdit, RowEdits, TopicMembership};

// The bytes that each part takes besides its name. All replicas must use the same values.
const USER_BYTES: u64 = 112;
const MEMBERSHIP_BYTES: u64 = 40;
const POSITION_BYTES: u64 = 8;
/// Texts fill pages, so this includes a share of a page.
const TEXT_BYTES: u64 = 16;

/// User numbers differ between replicas. No answer or row depends on them.
#[derive(Debug, Default)]
pub(super) struct Users {
    /// A free slot has no pages.
    slots: Vec<User>,
    free: Vec<u32>,
    by_name: Index,
    hasher: foldhash::fast::FixedState,
    /// The index by filter, ordered by hash and then by user name. A user with two filters of one hash appears twice.
    members: Sorted<Member>,
    /// Takes the place of `members` while a state is loaded.
    unsorted: Option<Vec<Member>>,
    /// The number of memberships.
    count: usize,
    /// The memory of each user.
    memories: Amounts,
    /// How pages have changed since the last checkpoint.
    pub(super) edits: RowEdits,
}

#[derive(Debug, Clone, Copy, Default)]
struct Member {
    hash: u32,
    user: u32,
}

#[derive(Debug, Default)]
pub(super) struct User {
    pub(super) name: Box<str>,
    /// Ordered by their filters. None is empty.
    pages: SmallVec<[Page; 1]>,
    pub(super) count: u32,
    /// The estimated memory of the user and its memberships.
    memory: u64,
    /// The checksum of the name. A digest selects its few users by it, and so does a shard.
    pub(super) checksum: u32,
    /// Whether its rows are its pages. Only then are these the same on all replicas.
    pub(super) is_paged: bool,
}

impl Users {
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    pub(super) const fn memory(&self) -> u64 {
        self.memories.total()
    }

    pub(super) fn weight(&self, name: &str) -> Weight {
        let own = self.get(name).map_or(0, |it| it.memory);
        let heaviest = self.memories.usage(own).heaviest;
        Weight { own, heaviest }
    }

    /// The memory that [`put`](Self::put) would add.
    pub(super) fn growth(&self, name: &str, filter: &str, terms: &Terms) -> u64 {
        let new = membership_memory(filter.as_bytes(), terms.start.since.len(), &terms.texts);
        match self.get(name) {
            Some(user) => new.saturating_sub(user.get(filter).map_or(0, entry_memory)),
            None => new + user_memory(name),
        }
    }

    fn reweigh(&mut self, number: u32, old: u64, new: u64) {
        let user = &mut self.slots[number as usize];
        let before = user.memory;
        user.memory = before + new - old;
        self.memories.replace(before, user.memory);
    }

    pub(super) fn get(&self, name: &str) -> Option<&User> {
        Some(&self.slots[self.find(name)? as usize])
    }

    /// The users from a number on, each with its number.
    pub(super) fn iter_from(&self, from: u32) -> impl Iterator<Item = (u32, &User)> {
        let slots = self.slots.get(from as usize..).unwrap_or_default();
        (from..).zip(slots).filter(|(_, it)| !it.pages.is_empty())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &User> {
        self.iter_from(0).map(|(_, user)| user)
    }

    /// The users from a name on, in an order that all replicas share: by checksum, then by name.
    /// The empty name is the first. This passes over all slots, so that dumps need no index.
    pub(super) fn ordered_from(&self, name: &str) -> impl Iterator<Item = &User> {
        let first = (crc32fast::hash(name.as_bytes()), name, 0);
        let keys = self
            .iter_from(0)
            .map(|(number, it)| (it.checksum, &*it.name, number));
        let mut heap = BinaryHeap::from_iter(keys.filter(|it| *it >= first).map(Reverse));
        std::iter::from_fn(move || heap.pop())
            .map(|Reverse((.., number))| &self.slots[number as usize])
    }

    /// The users that have a filter with this hash, ordered by name, after the name `after`.
    pub(super) fn with_hash<'a>(
        &'a self,
        hash: FilterHash,
        after: &'a str,
    ) -> impl Iterator<Item = &'a User> {
        let mut last = None;
        let members = self
            .members
            .iter_from(move |it| it.cmp(&self.slots, hash.0, after).is_le());
        let numbers = members
            .take_while(move |it| it.hash == hash.0)
            .map(|it| it.user);
        let distinct = numbers.filter(move |it| last.replace(*it) != Some(*it));
        distinct.map(|it| &self.slots[it as usize])
    }

    /// The members of exactly this filter, ordered by name, after the name `after`.
    pub(super) fn with_filter<'a>(
        &'a self,
        filter: &'a str,
        after: &'a str,
    ) -> impl Iterator<Item = (&'a User, Entry<'a>)> {
        let users = self.with_hash(FilterHash::of(filter), after);
        users.filter_map(move |user| Some((user, user.get(filter)?)))
    }

    /// Adds or replaces a membership. `is_paged` applies to a new user. `changed` is `None` if the rows need no update.
    pub(super) fn put(
        &mut self,
        name: &str,
        filter: &str,
        terms: &Terms,
        is_paged: bool,
        changed: Option<&mut Changed>,
    ) {
        let number = self.find(name).unwrap_or_else(|| self.add(name, is_paged));
        let changes = changed.map(|changed| (changed, &mut self.edits));
        let user = &mut self.slots[number as usize];
        let old = user.get(filter).map_or(0, entry_memory);
        let new = membership_memory(filter.as_bytes(), terms.start.since.len(), &terms.texts);
        if !user.put(filter, Some(terms), changes) {
            self.count_in(number, FilterHash::of(filter));
        }
        if new != old {
            self.reweigh(number, old, new);
        }
    }

    /// Returns whether the user had the membership.
    pub(super) fn remove(&mut self, name: &str, filter: &str, changed: &mut Changed) -> bool {
        let Some(number) = self.find(name) else {
            return false;
        };
        let Some(entry) = self.slots[number as usize].get(filter) else {
            return false;
        };
        let memory = entry_memory(entry);
        self.reweigh(number, memory, 0);
        let (slots, hash) = (&mut self.slots, FilterHash::of(filter).0);
        self.members.remove(|it| it.cmp(slots, hash, name).is_lt());
        let user = &mut slots[number as usize];
        user.put(filter, None, Some((changed, &mut self.edits)));
        user.count -= 1;
        self.count -= 1;
        if user.count == 0 {
            self.memories.replace(user.memory, 0);
            *user = User::default();
            self.by_name.remove(self.hasher.hash_one(name), number);
            self.free.push(number);
        }
        true
    }

    /// Replaces a user's rows of an older format by pages. Returns the user, unless there was nothing to do.
    pub(super) fn convert(
        &mut self,
        name: &str,
        mut changed: Option<&mut Changed>,
    ) -> Option<&User> {
        let number = self.find(name)?;
        let user = Some(&mut self.slots[number as usize]).filter(|it| !it.is_paged)?;
        if let Some(changed) = &mut changed {
            changed.extend(user.keys());
        }
        user.is_paged = true;
        // The old pages depend on the order in which this replica loaded the rows.
        for page in std::mem::take(&mut user.pages) {
            for entry in page.entries() {
                user.put(entry.text(), Some(&entry.terms()), None);
            }
        }
        if let Some(changed) = changed {
            changed.extend(user.keys());
        }
        Some(user)
    }

    pub(super) fn membership_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut key = Bytes::copy_from_slice(key);
        let user = self
            .get(&read_text(&mut key, "user name").ok()?)
            .filter(|it| !it.is_paged)?;
        let Terms {
            options,
            start,
            marker,
            texts,
        } = user
            .get(&read_text(&mut key, "topic filter").ok()?)?
            .terms();
        let mut out = Vec::new();
        put_terms(&mut out, options, &start, marker, &texts);
        Some(out)
    }

    pub(super) fn load_membership(
        &mut self,
        mut key: Bytes,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let (name, filter) = (
            read_text(&mut key, "user name")?,
            read_filter(&mut key, "topic filter")?,
        );
        let (options, start, marker, texts) = read_terms(&mut value)?;
        self.put(
            &name,
            filter.as_str(),
            &Terms {
                options,
                start,
                marker,
                texts,
            },
            false,
            None,
        );
        finish(&value, "membership")
    }

    pub(super) fn page_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut key = Bytes::copy_from_slice(key);
        let user = self
            .get(&read_text(&mut key, "user name").ok()?)
            .filter(|it| it.is_paged)?;
        let id = read_u32(&mut key, "page").ok()?;
        Some(user.pages.iter().find(|it| it.id == id)?.bytes().to_vec())
    }

    pub(super) fn load_page(&mut self, mut key: Bytes, value: Vec<u8>) -> Result<(), DecodeError> {
        let name = read_text(&mut key, "user name")?;
        let page = Page::load(read_u32(&mut key, "page")?, value)?;
        let number = self.find(&name).unwrap_or_else(|| self.add(&name, true));
        let mut memory = 0;
        for entry in page.entries() {
            self.count_in(number, FilterHash::of(entry.filter));
            memory += entry_memory(entry);
        }
        self.reweigh(number, 0, memory);
        let pages = &mut self.slots[number as usize].pages;
        pages.insert(
            pages.partition_point(|it| it.first_filter() < page.first_filter()),
            page,
        );
        finish(&key, "key of a page of memberships")
    }

    pub(super) fn defer_index(&mut self) {
        self.unsorted = Some(Vec::new());
    }

    pub(super) fn build_index(&mut self) {
        let mut by_rank = Vec::from_iter(self.iter_from(0).map(|(number, _)| number));
        by_rank.sort_unstable_by_key(|number| &self.slots[*number as usize].name);
        let mut ranks = vec![0; self.slots.len()];
        for (rank, number) in (0..).zip(&by_rank) {
            ranks[*number as usize] = rank;
        }
        // With ranks in place of names, the sort compares plain numbers, and misses no cache.
        let members = self.unsorted.take().unwrap_or_default().into_iter();
        let key = |it: Member| u64::from(it.hash) << 32 | ranks[it.user as usize];
        let mut keys = Vec::from_iter(members.map(key));
        keys.sort_unstable();
        self.members = Sorted::from_ascending(keys.into_iter().map(|key| Member {
            hash: (key >> 32) as u32,
            user: by_rank[key as u32 as usize],
        }));
    }

    fn find(&self, name: &str) -> Option<u32> {
        let is_it = |number| *self.slots[number as usize].name == *name;
        self.by_name.find(self.hasher.hash_one(name), is_it)
    }

    fn add(&mut self, name: &str, is_paged: bool) -> u32 {
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(User::default());
            u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 users")
        });
        self.slots[number as usize] = User {
            name: name.into(),
            checksum: crc32fast::hash(name.as_bytes()),
            is_paged,
            ..User::default()
        };
        self.by_name.insert(self.hasher.hash_one(name), number);
        self.reweigh(number, 0, user_memory(name));
        number
    }

    fn count_in(&mut self, user: u32, FilterHash(hash): FilterHash) {
        let slots = &mut self.slots;
        let member = Member { hash, user };
        match &mut self.unsorted {
            Some(unsorted) => unsorted.push(member),
            None => self.members.insert(member, |it| {
                it.cmp(slots, hash, &slots[user as usize].name).is_lt()
            }),
        }
        slots[user as usize].count += 1;
        self.count += 1;
    }
}

impl Member {
    fn cmp(self, slots: &[User], hash: u32, name: &str) -> Ordering {
        self.hash
            .cmp(&hash)
            .then_with(|| (*slots[self.user as usize].name).cmp(name))
    }
}

impl User {
    /// A user that is in no table, and has only its name and its pages.
    pub(super) fn with(name: &str, memberships: Vec<TopicMembership>) -> Self {
        let mut user = Self {
            name: name.into(),
            ..Self::default()
        };
        for it in memberships {
            let terms = Terms {
                options: it.options,
                start: it.start,
                marker: it.marker,
                texts: it.texts,
            };
            user.put(it.filter.as_str(), Some(&terms), None);
        }
        user
    }

    pub(super) fn text(&self) -> Text {
        Text::try_from(&*self.name).expect("it was a user name")
    }

    pub(super) fn get(&self, filter: &str) -> Option<Entry<'_>> {
        self.entries_from(filter)
            .next()
            .filter(|it| it.filter == filter.as_bytes())
    }

    /// The memberships from a filter on, in order.
    pub(super) fn entries_from(&self, filter: &str) -> impl Iterator<Item = Entry<'_>> {
        let entries = self.pages[self.page_of(filter)..]
            .iter()
            .flat_map(Page::entries);
        entries.skip_while(|it| it.filter < filter.as_bytes())
    }

    /// The memberships whose filters begin with a prefix.
    pub(super) fn entries_with(&self, prefix: String) -> impl Iterator<Item = Entry<'_>> {
        let pages = &self.pages[self.page_of(&prefix)..];
        let entries = pages.iter().flat_map(Page::entries);
        let start = prefix.clone();
        let entries = entries.skip_while(move |it| it.filter < start.as_bytes());
        entries.take_while(move |it| it.filter.starts_with(prefix.as_bytes()))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.pages.iter().flat_map(Page::entries)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        let (paged, single) = if self.is_paged {
            (&self.pages[..], &[][..])
        } else {
            (&[][..], &self.pages[..])
        };
        let single = single
            .iter()
            .flat_map(Page::entries)
            .map(|it| self.membership_key(it.text()));
        paged.iter().map(|it| self.page_key(it.id)).chain(single)
    }

    pub(super) fn page_rows(&self) -> impl Iterator<Item = Row> {
        self.pages.iter().map(|page| Row {
            key: self.page_key(page.id),
            value: Some(page.bytes().to_vec().into()),
        })
    }

    /// Adds, replaces or removes a membership. Returns whether it existed.
    fn put(
        &mut self,
        filter: &str,
        terms: Option<&Terms>,
        changes: Option<(&mut Changed, &mut RowEdits)>,
    ) -> bool {
        if self.pages.is_empty() {
            self.pages.push(Page::default());
        }
        let (at, next_id) = (
            self.page_of(filter),
            self.pages.iter().map(|it| it.id + 1).max().unwrap_or(0),
        );
        let loses_text = changes.is_some()
            && terms.is_some_and(|new| {
                let old = self.get(filter).map(|it| it.extent().1);
                old.is_some_and(|old| new.texts.replaces(&old))
            });
        let page = &mut self.pages[at];
        let id = page.id;
        let old_bytes = page.bytes().len();
        let splice = page.put(filter, terms);
        let existed = splice.removed > 0;
        let second = page.split(next_id);
        let is_split = second.is_some();
        match second {
            Some(second) => self.pages.insert(at + 1, second),
            None if page.bytes().is_empty() => drop(self.pages.remove(at)),
            None => {}
        }
        match changes {
            Some((changed, edits)) if self.is_paged => {
                let edit = edit_of(self.page_key(id), old_bytes, changed, edits);
                edit.removes_name |= terms.is_none() || loses_text;
                edit.push(splice);
                if is_split {
                    edit.splices = None;
                    edit_of(self.page_key(next_id), 0, changed, edits).splices = None;
                }
            }
            Some((changed, _)) => drop(changed.insert(self.membership_key(filter))),
            None => {}
        }
        existed
    }

    /// The page that has a filter, or would get it.
    fn page_of(&self, filter: &str) -> usize {
        let later = self.pages.get(1..).unwrap_or_default();
        later.partition_point(|it| it.first_filter() <= filter.as_bytes())
    }

    fn page_key(&self, id: u32) -> Vec<u8> {
        let mut key = self.key(table::MEMBERSHIP_PAGE, size_of::<u32>());
        key.put_u32_le(id);
        key
    }

    fn membership_key(&self, filter: &str) -> Vec<u8> {
        let mut key = self.key(table::TOPIC_MEMBERSHIP, 2 + filter.len());
        put_text(&mut key, filter);
        key
    }

    fn key(&self, table: u8, more: usize) -> Vec<u8> {
        let mut key = Vec::with_capacity(3 + self.name.len() + more);
        key.put_u8(table);
        put_text(&mut key, &self.name);
        key
    }
}

const fn user_memory(name: &str) -> u64 {
    USER_BYTES + name.len() as u64
}

fn membership_memory(filter: &[u8], partitions: usize, texts: &MembershipTexts) -> u64 {
    let texts = texts.iter().map(|it| TEXT_BYTES + it.as_str().len() as u64);
    MEMBERSHIP_BYTES + filter.len() as u64 + partitions as u64 * POSITION_BYTES + texts.sum::<u64>()
}

fn entry_memory(entry: Entry<'_>) -> u64 {
    let (partitions, texts) = entry.extent();
    membership_memory(entry.filter, partitions, &texts)
}

/// Marks a page as changed, and returns its edit. `old_bytes` is its length before this change.
fn edit_of<'a>(
    key: Vec<u8>,
    old_bytes: usize,
    changed: &mut Changed,
    edits: &'a mut RowEdits,
) -> &'a mut RowEdit {
    edits.entry(key).or_insert_with_key(|key| {
        // Splices need the previous value in the checkpoint, which lacks a page that was just
        // created or converted.
        let is_stored = changed.insert(key.clone()) && old_bytes > 0;
        RowEdit {
            old_bytes,
            splices: is_stored.then(Vec::new),
            removes_name: false,
        }
    })
}
