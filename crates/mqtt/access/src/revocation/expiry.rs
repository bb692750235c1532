//! Ends revocations, and corrects those that a wrong clock has made. Neither scans the table.
//!
//! An open-ended revocation ends when the longest validity of a token has passed. It then raises
//! the lowest `iat` of all users, so that its tokens stay refused if longer ones are allowed later.

use std::collections::BTreeSet;

use super::table::{Digest, Entry};
use super::{AHEAD_S_MAX, FORMER_DEFAULT_S, Revocation};
use crate::{Change, Key, Tables};

/// The most revocations that one change ends. All replicas must use the same value.
const ENDED_AT_ONCE: usize = 1000;

/// The revocations in the order of their times.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The open-ended ones, by `valid_from_s`.
    open: Order,
    /// The others, by `valid_from_s`.
    starts: Order,
    /// The others, by `until_ms`.
    ends: Order,
}

type Order = BTreeSet<(u64, Digest)>;

impl Timeline {
    pub(super) fn add(&mut self, entry: &Entry) {
        self.for_each_place(entry, |order, place| order.insert(place));
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        self.for_each_place(entry, |order, place| order.remove(&place));
    }

    fn for_each_place(&mut self, entry: &Entry, change: fn(&mut Order, (u64, Digest)) -> bool) {
        let start = (entry.revocation.valid_from_s, entry.digest);
        if entry.revocation.is_open_ended() {
            change(&mut self.open, start);
        } else {
            change(&mut self.starts, start);
            change(&mut self.ends, (entry.revocation.until_ms, entry.digest));
        }
    }

    fn ended(&self, now_ms: u64, expired_before_s: u64) -> impl Iterator<Item = Digest> {
        up_to(&self.ends, now_ms).chain(up_to(&self.open, expired_before_s))
    }

    fn ahead(&self, later_ms: u64) -> impl Iterator<Item = Digest> {
        let first = (later_ms / 1000 + AHEAD_S_MAX + 1, [0; 32]);
        let ahead = self.open.range(first..).chain(self.starts.range(first..));
        ahead.map(|(_, digest)| *digest)
    }
}

fn up_to(order: &Order, time: u64) -> impl Iterator<Item = Digest> {
    let due = order.range(..=(time, [u8::MAX; 32]));
    due.map(|(_, digest)| *digest)
}

impl Tables {
    /// The next change that the leader proposes, if one is due. The clock must be read after the
    /// tables have reached their revision. No token is valid for more than `validity_s`.
    pub fn revocation_upkeep(
        &self,
        earlier_ms: u64,
        later_ms: u64,
        validity_s: Option<u64>,
    ) -> Option<Change> {
        let expired_before_s = validity_s.map_or(0, |it| (earlier_ms / 1000).saturating_sub(it));
        let mut ended = self.revocation_times.ended(earlier_ms, expired_before_s);
        let ending = ended.next().map(|_| Change::EndRevocations {
            now_ms: earlier_ms,
            expired_before_s,
        });
        self.revocation_tidying(later_ms).or(ending)
    }

    /// The change that corrects the revocations which a wrong clock has dated ahead.
    fn revocation_tidying(&self, later_ms: u64) -> Option<Change> {
        let is_ahead = self.revocation_times.ahead(later_ms).next().is_some();
        let is_due = is_ahead || self.is_lowest_iat_ahead(later_ms);
        is_due.then_some(Change::TidyRevocations {
            revision: self.now.revision,
            earlier_ms: 0,
            later_ms,
        })
    }

    pub(crate) fn end_revocations(
        &mut self,
        now_ms: u64,
        expired_before_s: u64,
        touched: &mut Vec<Key>,
    ) {
        let ended = self.revocation_times.ended(now_ms, expired_before_s);
        let mut lowest_s = self.now.lowest_iat_s;
        for digest in Vec::from_iter(ended.take(ENDED_AT_ONCE)) {
            if let Some(Entry { revocation, .. }) = self.take_revocation(&digest, touched)
                && revocation.is_open_ended()
            {
                lowest_s = lowest_s.max(revocation.valid_from_s);
            }
        }
        self.set_lowest_iat(lowest_s, touched);
    }

    pub(crate) fn tidy_revocations(
        &mut self,
        earlier_ms: u64,
        later_ms: u64,
        touched: &mut Vec<Key>,
    ) {
        let times = &self.revocation_times;
        let ended = times.ended(
            earlier_ms,
            (earlier_ms / 1000).saturating_sub(FORMER_DEFAULT_S),
        );
        for digest in BTreeSet::from_iter(ended.chain(times.ahead(later_ms))) {
            let known = self.now.revocations.get(&digest);
            let known = known.expect("the timeline follows the table").clone();
            match known.revocation.tidied(earlier_ms, later_ms) {
                None => drop(self.take_revocation(&digest, touched)),
                Some(revocation) if revocation == known.revocation => {}
                Some(revocation) => self.put_revocation(
                    Entry {
                        revocation,
                        ..known
                    },
                    touched,
                ),
            }
        }
        if self.is_lowest_iat_ahead(later_ms) {
            self.set_lowest_iat(Revocation::new(later_ms, 0).valid_from_s, touched);
        }
    }

    pub(crate) fn set_lowest_iat(&mut self, lowest_s: u64, touched: &mut Vec<Key>) {
        if std::mem::replace(&mut self.now.lowest_iat_s, lowest_s) != lowest_s {
            touched.push(Key::LowestIat);
        }
    }

    const fn is_lowest_iat_ahead(&self, later_ms: u64) -> bool {
        self.now.lowest_iat_s > later_ms / 1000 + AHEAD_S_MAX
    }
}
