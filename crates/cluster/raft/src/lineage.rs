//! A replica's lineage: where each recent term of its applied log began.
//!
//! All replicas apply the same log, so their lineages agree unless a disk has lost what it had
//! acknowledged. A lineage is part of the checkpoint, so it outlasts the entries that it describes.
//!
//! A loss is detected only if another replica has evidence of it. There is none if every replica of
//! a write is rolled back, or if the intact replica never learned that a lost write was committed.
//! There is also none if the newest log segment lacks only its end, or if a clone starts while its
//! original is stopped or unreachable.

use super::entry::{self, LogId, Nonce};
pub(super) use super::proto::Lineage;
use super::proto::TermStart;
use super::wire;

/// The number of terms that a lineage remembers. A replica that was offline for more elections
/// cannot detect that the others have lost its writes.
const TERMS_MAX: usize = 128;

impl Lineage {
    /// The last applied entry.
    pub(super) fn last(&self) -> Option<LogId> {
        self.applied.map(wire::to_log_id)
    }

    /// Records an applied entry. It must be called for the first entry of each term.
    pub(super) fn advance(&mut self, id: LogId, nonce: Nonce) {
        let term = entry::term_of(&id);
        if self.applied.is_some_and(|it| it.term < term) {
            let index = id.index;
            self.starts.push(TermStart { term, index, nonce });
            let excess = self.starts.len().saturating_sub(TERMS_MAX);
            self.starts.drain(..excess);
        }
        self.applied = Some(wire::log_id(&id));
    }

    /// The lineage as of `last`. One that ends earlier may lack terms, so none of it is kept.
    pub(super) fn until(mut self, last: Option<LogId>) -> Self {
        let end = last.filter(|_| self.last() >= last).map(|it| it.index);
        self.starts.retain(|it| Some(it.index) <= end);
        self.applied = last.as_ref().map(wire::log_id);
        self
    }

    /// Whether the two are known not to describe one log.
    pub(super) fn is_forked_from(&self, other: &Self) -> bool {
        self.excludes_end_of(other) || other.excludes_end_of(self)
    }

    /// The first index at which the two are known to have different entries. A term begins there
    /// in at least one of them.
    pub(super) fn fork_index(&self, other: &Self) -> Option<u64> {
        let end = self.applied?.index.min(other.applied?.index);
        let starts = self.starts.iter().chain(&other.starts);
        let disputed = starts.filter(|it| {
            let id = entry::log_id(it.term, it.index);
            it.index <= end && (self.excludes(id, it.nonce) || other.excludes(id, it.nonce))
        });
        disputed.map(|it| it.index).min()
    }

    fn excludes_end_of(&self, other: &Self) -> bool {
        let start = other.starts.last();
        start.is_some_and(|it| self.excludes(entry::log_id(it.term, it.index), it.nonce))
            || other.last().is_some_and(|it| self.excludes(it, None))
    }

    /// Whether no log can have both the applied entries and this one.
    pub(super) fn excludes(&self, id: LogId, nonce: Nonce) -> bool {
        let term = entry::term_of(&id);
        let Some(applied) = self.applied else {
            return false;
        };
        if id.index > applied.index {
            return term < applied.term;
        }
        match self.starts.iter().rfind(|it| it.index <= id.index) {
            Some(start) => {
                let nonces = start.nonce.zip(nonce).filter(|_| start.index == id.index);
                start.term != term || nonces.is_some_and(|(own, other)| own != other)
            }
            // The entry precedes all known starts, but terms never decrease.
            None => term > applied.term || self.starts.first().is_some_and(|it| term >= it.term),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with these terms at the indexes from 1 on, whose leaders drew `nonce`.
    fn of(terms: &[u64], nonce: Nonce) -> Lineage {
        let mut lineage = Lineage::default();
        for (term, index) in [0].iter().chain(terms).zip(0..) {
            lineage.advance(entry::log_id(*term, index), nonce);
        }
        lineage
    }

    #[test]
    fn parts_of_one_log_agree_however_much_is_forgotten() {
        let terms = Vec::from_iter((2..300).map(|it| it / 2));
        let whole = of(&terms, Some(7));
        assert_eq!(whole.starts.len(), TERMS_MAX);
        for end in 0..terms.len() {
            let part = of(&terms[..end], None);
            let cut = whole.clone().until(part.last());
            let outdated = of(&[1], None).until(part.last());
            for it in [&whole, &cut, &outdated] {
                assert!(!it.is_forked_from(&part) && !it.is_forked_from(&whole));
            }
        }
    }

    #[test]
    fn other_terms_are_a_fork() {
        let intact = of(&[1, 3, 3], None);
        for terms in [&[1, 2][..], &[1, 3, 4, 4], &[1, 1, 3, 3], &[1, 1, 1, 1]] {
            assert!(intact.is_forked_from(&of(terms, None)), "{terms:?}");
        }
    }

    #[test]
    fn a_fork_begins_at_the_first_different_entry() {
        let intact = of(&[1, 3, 3], None);
        for (terms, index) in [
            (&[1, 1, 4][..], Some(2)),
            (&[1, 3, 4, 5], Some(3)),
            (&[1, 3, 3, 4], None),
            (&[1], None),
        ] {
            let other = of(terms, None);
            assert_eq!(intact.fork_index(&other), index, "{terms:?}");
            assert_eq!(other.fork_index(&intact), index, "{terms:?}");
        }
    }

    #[test]
    fn a_term_that_was_led_twice_is_a_fork() {
        assert!(of(&[1, 1], Some(7)).is_forked_from(&of(&[1, 1, 1, 2], Some(8))));
    }
}
