//! The logs of a restored cluster begin at an index that stands for the time of the restore. So its backups show when it was made.

/// The start of 2020, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_577_836_800_000;
/// More entries than any partition commits in a second. At this rate, the 48 bits of an index last until 2156.
const INDEXES_PER_S: u64 = 1 << 16;
/// A later index comes from a wrong clock, and would leave the log too little of its 48 bits.
const INDEX_MAX: u64 = 7 << 45;

/// The index after which the new logs begin, unless the clock is evidently wrong. `highest` is the highest index of the sources.
///
/// It grows faster than any log. So it is also above what the old cluster wrote after the sources were made, and above everything in an
/// earlier restore of the same sources.
pub fn index_by_clock(now_ms: u64, highest: u64) -> Option<u64> {
    let index = now_ms.checked_sub(EPOCH_MS)?.checked_mul(INDEXES_PER_S)? / 1000;
    (highest < index && index < INDEX_MAX).then_some(index)
}

/// The time of the restore from which a log has grown to `index`, late by a second for every 65,536 entries since. A log that began at 0, or
/// under a wrong clock, gives a time near the start of 2020.
pub const fn restored_at_ms(index: u64) -> u64 {
    EPOCH_MS + index.saturating_mul(1000) / INDEXES_PER_S
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_gives_the_first_index_only_if_that_is_plausible() {
        const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
        let now_ms = EPOCH_MS + 7 * YEAR_MS;
        let first = index_by_clock(now_ms, 1 << 30).expect("a good clock");
        assert_eq!(restored_at_ms(first + 10), now_ms);
        assert_eq!(index_by_clock(now_ms + 1000, first), Some(first + 65_536));
        assert_eq!(index_by_clock(now_ms - 1000, first), None);
        assert_eq!(index_by_clock(0, 0), None);
        assert_eq!(index_by_clock(EPOCH_MS + 130 * YEAR_MS, 0), None);
    }
}
