//! Decides which messages may still enter an index that is more than half full. ADR 68 has the reasons.
//!
//! The index follows the log with a delay. So each time it has caught up, the free memory is
//! measured, and the leader then deducts what it proposes. Nothing here is replicated.

use std::collections::{HashMap, HashSet};

use magpie_state::partition::light_amount_max;

use super::topics::Publisher;

/// The memory of a message, in the index and among the state's kept positions.
pub const MESSAGE_BYTES: u64 = 64;
/// The memory of a topic that has messages, besides its name.
const TOPIC_BYTES: u64 = 336;
/// The part of a name beyond this counts twice. The allocator rounds it up by as much as a quarter,
/// and the checkpoint's catalog has a copy, which passes through the store's cache.
const SHORT_NAME_BYTES: usize = 1024;
/// A publisher with at most the reserve divided by this is light. The messages from before a start
/// have no known publisher, so there may be no heavier one to compare it with.
const LIGHT_DIVISOR: u64 = 8;

/// The memory of a topic that has messages, if its name has this length.
pub const fn topic_memory(name_bytes: usize) -> u64 {
    TOPIC_BYTES + (name_bytes + name_bytes.saturating_sub(SHORT_NAME_BYTES)) as u64
}

/// The memory of each publisher's messages.
pub(super) type Amounts = HashMap<Publisher, u64, foldhash::fast::RandomState>;

/// The state of one index between two measurements.
#[derive(Debug)]
pub(super) struct Admission {
    /// The measured size, and what was admitted since.
    used: u64,
    /// The value of `used` right after the measurement.
    used_at_start: u64,
    ceiling: u64,
    reserve: u64,
    /// The smallest measured size since the index exceeded its ceiling. The reserve begins there, so
    /// that light users also have one in an index that was too large from the start.
    overflow: Option<u64>,
    amounts: Amounts,
    heaviest: u64,
    /// These publishers get nothing more, because a later message would overtake the refused one.
    refused: HashSet<Publisher, foldhash::fast::RandomState>,
}

impl Admission {
    /// Begins with a measurement. `previous` is the state since the last one.
    pub(super) fn new(
        used: u64,
        ceiling: u64,
        reserve: u64,
        amounts: Amounts,
        previous: Option<&Self>,
    ) -> Self {
        let earlier = previous.and_then(|it| it.overflow);
        // The measurement lacks the messages that were admitted but are not applied yet.
        let in_flight = previous.map_or(0, |it| it.used.saturating_sub(used.max(it.used_at_start)));
        Self {
            used: used + in_flight,
            used_at_start: used + in_flight,
            ceiling,
            reserve,
            overflow: (used > ceiling).then(|| used.min(earlier.unwrap_or(used))),
            heaviest: amounts.values().copied().max().unwrap_or(0),
            amounts,
            refused: HashSet::default(),
        }
    }

    /// Counts a message that takes `bytes`, unless it is refused.
    pub(super) fn admit(&mut self, publisher: Publisher, bytes: u64) -> bool {
        let limit = if self.is_light(publisher, bytes) {
            self.reserve_start() + self.reserve
        } else {
            self.ceiling
        };
        if self.refused.contains(&publisher) || self.used + bytes > limit {
            self.refused.insert(publisher);
            return false;
        }
        self.count(publisher, bytes);
        true
    }

    /// As [`admit`](Self::admit), for a message that clears a retained one. That may go half a
    /// reserve beyond the publisher's limit, so that no ordinary messages can prevent it.
    pub(super) fn admit_clearing(&mut self, publisher: Publisher, bytes: u64) -> bool {
        let reserve = u64::from(self.is_light(publisher, bytes)) * self.reserve;
        let fits = self.used + bytes <= self.reserve_start() + reserve + self.reserve / 2;
        if fits {
            self.count(publisher, bytes);
        }
        fits
    }

    fn is_light(&self, publisher: Publisher, more: u64) -> bool {
        let own = self.amounts.get(&publisher).copied().unwrap_or(0) + more;
        own <= light_amount_max(self.heaviest).max(self.reserve / LIGHT_DIVISOR)
    }

    fn count(&mut self, publisher: Publisher, bytes: u64) {
        let own = self.amounts.entry(publisher).or_default();
        *own += bytes;
        self.heaviest = self.heaviest.max(*own);
        self.used += bytes;
    }

    const fn reserve_start(&self) -> u64 {
        match self.overflow {
            Some(size) => size,
            None => self.ceiling,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CEILING: u64 = 16_000;
    const RESERVE: u64 = 800;
    const HEAVY: Publisher = Publisher(1);

    /// The bytes that a publisher gets in messages of 10 bytes.
    fn fill(admission: &mut Admission, publisher: Publisher) -> u64 {
        let messages = std::iter::from_fn(|| admission.admit(publisher, 10).then_some(10));
        messages.sum()
    }

    #[test]
    fn the_heaviest_publisher_stops_at_the_ceiling_and_others_at_the_reserve() {
        let amounts = Amounts::from_iter([(HEAVY, 9000)]);
        let mut admission = Admission::new(9000, CEILING, RESERVE, amounts, None);
        assert_eq!(fill(&mut admission, HEAVY), CEILING - 9000);
        assert!(!admission.admit(HEAVY, 0), "it would overtake a refusal");
        assert!(admission.admit_clearing(HEAVY, RESERVE / 2));
        assert!(!admission.admit_clearing(HEAVY, 1));
        assert_eq!(fill(&mut admission, Publisher(2)), RESERVE / 2);
        assert_eq!(fill(&mut admission, Publisher(3)), 0);
        assert!(admission.admit_clearing(Publisher(3), RESERVE / 2));
        assert!(!admission.admit_clearing(Publisher(4), 1));
    }

    #[test]
    fn a_measurement_counts_the_messages_that_are_in_flight() {
        let measure = |used, previous: Option<&Admission>| {
            let amounts = Amounts::from_iter([(HEAVY, used)]);
            Admission::new(used, CEILING, RESERVE, amounts, previous)
        };
        let mut first = measure(9000, None);
        assert!(first.admit(HEAVY, 3000));
        let second = measure(10_000, Some(&first));
        assert_eq!(second.used, 12_000);
        // A message that the partition has rejected never arrives.
        assert_eq!(measure(10_000, Some(&second)).used, 10_000);
    }

    #[test]
    fn an_index_that_starts_too_large_has_one_reserve() {
        let start = 3 * CEILING;
        let mut admission = Admission::new(start, CEILING, RESERVE, Amounts::default(), None);
        for publisher in (0..100).map(Publisher) {
            assert!(fill(&mut admission, publisher) <= RESERVE / LIGHT_DIVISOR);
            let amounts = admission.amounts.clone();
            admission = Admission::new(admission.used, CEILING, RESERVE, amounts, Some(&admission));
        }
        assert_eq!(admission.used, start + RESERVE);
    }
}
