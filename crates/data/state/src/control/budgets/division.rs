//! Divides a node's budget among its replicas, so that a busy partition can use what the others do not.
//!
//! Each replica keeps what it uses, and gets a part of the free memory in proportion to its demand.
//! The shares never add up to more than the budget. They are equal if the uses are equal, or small.

use crate::partition::MemoryShare;

/// A replica demands this multiple of its use, or the rest of its equal share if that is more.
const DEMAND_FACTOR: u64 = 2;
/// The budget divided by this is the largest state that a partition reaches by borrowing. A node
/// keeps more than that free beside its budget, and needs it to install a snapshot.
const STATE_DIVISOR: u64 = 3;

/// The division of one budget. The sums are wide, because the uses come from peers.
#[derive(Debug, Clone, Copy)]
pub struct Division {
    equal: u64,
    state_max: u64,
    free: u64,
    demands: u128,
}

impl Division {
    pub(super) fn new(budget: u64, uses: impl Iterator<Item = u64> + Clone) -> Self {
        let replicas = uses.clone().count().max(1) as u64;
        let equal = budget / replicas;
        Self {
            equal,
            state_max: equal.max(budget / STATE_DIVISOR),
            free: uses.clone().fold(equal * replicas, u64::saturating_sub),
            demands: uses.map(|used| u128::from(demand(equal, used))).sum(),
        }
    }

    /// The share of the replica that uses this much. It is empty if no memory is free, so that the
    /// partition only [keeps what it has](MemoryShare::after).
    pub fn share(&self, used: u64) -> MemoryShare {
        let weighted = u128::from(self.free) * u128::from(demand(self.equal, used));
        let headroom = (weighted / self.demands.max(1)) as u64;
        MemoryShare {
            bytes: if self.free == 0 { 0 } else { used + headroom },
            state_max: self.state_max,
            ..MemoryShare::equal(self.equal)
        }
    }
}

fn demand(equal: u64, used: u64) -> u64 {
    let rest = equal.saturating_sub(used);
    rest.max(used.saturating_mul(DEMAND_FACTOR))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BUDGET: u64 = 64 * 81_000;

    /// The replicas of one node, whose indexes are empty.
    struct Node {
        uses: Vec<u64>,
        shares: Vec<MemoryShare>,
    }

    impl Node {
        fn new(replicas: usize) -> Self {
            Self {
                uses: vec![0; replicas],
                shares: vec![MemoryShare::equal(BUDGET / replicas as u64); replicas],
            }
        }

        /// Each replica grows towards its wanted size as far as `limit` allows. Then the shares follow.
        fn round(&mut self, wanted: &[u64], limit: impl Fn(MemoryShare) -> u64) {
            for (at, used) in self.uses.iter_mut().enumerate() {
                *used = wanted[at].min(limit(self.shares[at]).max(*used));
            }
            let division = Division::new(BUDGET, self.uses.iter().copied());
            for (share, used) in self.shares.iter_mut().zip(&self.uses) {
                *share = division.share(*used).after(Some(*share), *used, 0);
            }
        }

        fn total(&self) -> u64 {
            self.uses.iter().sum()
        }
    }

    fn weights() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(prop_oneof![Just(0), 1..10_u64, 1..1000_u64], 1..17)
    }

    /// Sizes in the proportions of `weights` that together take `percent` of the budget.
    fn sizes(weights: &[u64], percent: u64) -> Vec<u64> {
        let sum = weights.iter().sum::<u64>().max(1);
        Vec::from_iter(weights.iter().map(|it| BUDGET / 100 * percent * it / sum))
    }

    proptest! {
        #[test]
        fn data_that_fits_into_the_budget_is_accepted_in_any_distribution(weights in weights()) {
            let wanted = sizes(&weights, 95);
            let mut node = Node::new(wanted.len());
            for _ in 0..30 {
                node.round(&wanted, |it| it.bytes);
            }
            prop_assert_eq!(node.uses, wanted);
        }

        #[test]
        fn any_demands_stay_within_the_budget_and_one_reserve(
            (weights, later) in weights().prop_flat_map(|it| (Just(it.clone()), Just(it).prop_shuffle())),
            percent in 0..300_u64,
        ) {
            let mut node = Node::new(weights.len());
            for wanted in [sizes(&weights, percent), sizes(&later, 300)] {
                for _ in 0..30 {
                    node.round(&wanted, |it| it.bytes);
                    prop_assert!(node.total() <= BUDGET + BUDGET / 64);
                }
            }
            let before = node.uses.clone();
            for _ in 0..30 {
                node.round(&vec![u64::MAX; weights.len()], |it| it.bytes + it.reserve());
                prop_assert!(node.total() <= BUDGET + BUDGET / 64 + BUDGET / 20);
            }
            for (at, used) in node.uses.iter().enumerate() {
                prop_assert!(*used >= before[at] + node.shares[at].reserve());
            }
        }

        #[test]
        fn small_uses_leave_the_shares_equal(uses in prop::collection::vec(0..=BUDGET / 24, 8)) {
            let division = Division::new(BUDGET, uses.iter().copied());
            for used in uses {
                prop_assert_eq!(division.share(used).bytes, BUDGET / 8);
            }
        }

        #[test]
        fn no_report_causes_an_overflow(budget: u64, uses: Vec<u64>) {
            let division = Division::new(budget, uses.iter().copied());
            let shares = uses.iter().map(|it| u128::from(division.share(*it).bytes));
            prop_assert!(shares.sum::<u128>() <= u128::from(budget));
        }
    }
}
