//! A partition's share of the memory for replicated state, and its division between the state and
//! the index of queued messages. See ADR 68.

/// The equal share divided by this is the reserve for light users.
const RESERVE_DIVISOR: u64 = 20;
/// The equal share divided by this is the least that the state and the index each get.
const GUARANTEE_DIVISOR: u64 = 16;
/// The equal share divided by this is the step in which sizes are reported and committed.
const STEP_DIVISOR: u64 = 64;

/// The memory that each replica of a partition may use, in bytes.
///
/// The state and the index of queued messages can each fill it, so whichever grows first gets it.
/// The index also has a part of its own beyond it, so that messages flow when the state is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryShare {
    /// The share itself, with what the partition has borrowed from others or lent to them.
    pub bytes: u64,
    /// The share that it would have if all replicas of a node had the same.
    pub equal: u64,
    /// The most that the state may take. A node holds it twice while it installs a snapshot.
    pub state_max: u64,
    /// The part that the index has taken. `apply` cannot see the index, so the leader reports this.
    pub index_claim: u64,
}

impl MemoryShare {
    /// The share of a partition that neither borrows nor lends.
    pub const fn equal(bytes: u64) -> Self {
        Self {
            bytes,
            equal: bytes,
            state_max: bytes,
            index_claim: 0,
        }
    }

    /// The size from which the state refuses growth.
    pub fn state_ceiling(self) -> u64 {
        let unclaimed = self.bytes.saturating_sub(self.index_claim);
        unclaimed.min(self.state_max)
    }

    /// The size from which the index refuses growth, beside a state of this size.
    pub fn index_ceiling(self, state_bytes: u64) -> u64 {
        self.guarantee() + self.claimable(state_bytes)
    }

    /// The bytes that light users get beyond either ceiling.
    #[must_use]
    pub const fn reserve(self) -> u64 {
        self.equal / RESERVE_DIVISOR
    }

    /// The part of its equal share that other partitions use.
    pub const fn lent(self) -> u64 {
        self.equal.saturating_sub(self.bytes)
    }

    /// The memory that a state and an index of these sizes take from the share.
    pub const fn used(self, state_bytes: u64, index_bytes: u64) -> u64 {
        state_bytes + index_bytes.saturating_sub(self.guarantee())
    }

    /// Whether two sizes differ by enough to replace one by the other in a Raft log.
    pub const fn is_a_step(self, from: u64, to: u64) -> bool {
        from.abs_diff(to) > self.equal / STEP_DIVISOR
    }

    /// The share to commit, if the control group offers this one and the replica has these sizes.
    ///
    /// A partition keeps what it has used of its `committed` share, so that its reserve stays whole.
    /// The use of that reserve does not raise the share, or the reserve would never end.
    #[must_use]
    pub fn after(self, committed: Option<Self>, state_bytes: u64, index_bytes: u64) -> Self {
        let used = self.used(state_bytes, index_bytes);
        let kept = committed.map_or(used, |it| used.min(it.bytes));
        let mut bytes = self.bytes.max(kept);
        if let Some(committed) = committed
            && bytes != self.equal
            && !self.is_a_step(committed.bytes, bytes)
        {
            bytes = committed.bytes;
        }
        let share = Self {
            bytes,
            index_claim: committed.map_or(0, |it| it.index_claim),
            ..self
        };
        share.with_claim(state_bytes, index_bytes)
    }

    /// This share with the claim of an index of this size.
    fn with_claim(self, state_bytes: u64, index_bytes: u64) -> Self {
        let wanted = self.used(0, index_bytes).min(self.claimable(state_bytes));
        if wanted > 0 && !self.is_a_step(self.index_claim, wanted) {
            return self;
        }
        Self {
            index_claim: wanted,
            ..self
        }
    }

    /// The most that the index can claim. Neither side loses what it has to the other, because the
    /// reserve of one would then use up that of the other.
    fn claimable(self, state_bytes: u64) -> u64 {
        let free = self.bytes.saturating_sub(state_bytes);
        free.max(self.index_claim)
            .min(self.bytes.saturating_sub(self.guarantee()))
    }

    /// The part that the index has beyond the share, and the least that it leaves to the state.
    const fn guarantee(self) -> u64 {
        self.equal / GUARANTEE_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The state and the index grow and shrink in any order, each up to its ceiling.
        #[test]
        fn the_state_and_the_index_divide_the_share(
            steps in prop::collection::vec((any::<bool>(), 0..100_000_u64), 1..60),
        ) {
            let offered = MemoryShare::equal(64_000);
            let mut share = offered;
            let mut state = 0;
            let mut index = 0;
            for (is_state, wanted) in steps {
                if is_state {
                    state = wanted.min(share.state_ceiling().max(state));
                } else {
                    index = wanted.min(share.index_ceiling(state).max(index));
                }
                share = offered.after(Some(share), state, index);
                prop_assert!(share.state_ceiling() >= state.max(share.guarantee()));
                prop_assert!(share.index_ceiling(state) >= share.guarantee());
                prop_assert!(state + index <= offered.bytes + share.guarantee() + 1000);
            }
        }
    }
}
