//! Intervals of time, and the narrowest one that holds a majority of clocks.

/// The range in which a clock's offset from the monotonic clock lies, in microseconds. Both ends
/// belong to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interval {
    /// The earliest possible value.
    pub low: i64,
    /// The latest possible value.
    pub high: i64,
}

impl Interval {
    /// The narrowest interval that holds `count` of `clocks` completely.
    pub(crate) fn narrowest(mut clocks: Vec<Self>, count: usize) -> Option<Self> {
        clocks.sort_unstable_by_key(|it| it.high);
        let beginning_at = |low| {
            let mut inside = clocks.iter().filter(|it| it.low >= low);
            let high = inside.nth(count.checked_sub(1)?)?.high;
            Some(Self { low, high })
        };
        let candidates = clocks.iter().filter_map(|it| beginning_at(it.low));
        candidates.min_by_key(|it| it.width())
    }

    /// `wanted` if it lies inside, or else the middle.
    pub(crate) fn or_middle(self, wanted: i64) -> i64 {
        if self.distance(wanted) == 0 {
            wanted
        } else {
            self.middle()
        }
    }

    pub(crate) const fn contains(self, other: Self) -> bool {
        self.low <= other.low && other.high <= self.high
    }

    /// How far `offset` is from the nearer end; 0 if it lies inside.
    pub(crate) fn distance(self, offset: i64) -> i64 {
        (self.low - offset).max(offset - self.high).max(0)
    }

    pub(crate) const fn middle(self) -> i64 {
        self.low.midpoint(self.high)
    }

    pub(crate) const fn width(self) -> i64 {
        self.high - self.low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_subset_of_the_clocks_fits_into_a_narrower_interval() {
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let clocks = Vec::from_iter((0..random.usize(..7)).map(|_| {
                let low = random.i64(-20..20);
                let high = low + random.i64(0..10);
                Interval { low, high }
            }));
            let count = random.u32(1..5);
            let subsets = (0_u32..1 << clocks.len()).filter(|it| it.count_ones() == count);
            let widths = subsets.filter_map(|subset| {
                let chosen = || (0..clocks.len()).filter(|at| subset >> at & 1 == 1);
                let high = chosen().map(|at| clocks[at].high).max()?;
                Some(high - chosen().map(|at| clocks[at].low).min()?)
            });
            let found = Interval::narrowest(clocks.clone(), count as usize);
            assert_eq!(found.map(Interval::width), widths.min(), "seed {seed}");
            if let Some(Interval { low, high }) = found {
                let inside = clocks.iter().filter(|it| low <= it.low && it.high <= high);
                assert!(inside.count() >= count as usize, "seed {seed}");
            }
        }
    }
}
