//! Who holds the transient memory, and whose connections to close. It reads no clock and no socket.

use std::collections::{BTreeMap, BinaryHeap};

use magpie_codec::Text;

/// The memory of an idle connection, in the process and in the kernel.
pub(crate) const CONNECTION_BYTES: u64 = 10 << 10;

/// The totals of one census.
#[derive(Debug, Default)]
pub(super) struct Summary {
    /// The number of connections with a backlog.
    pub(super) holders: u64,
    pub(super) backlog_bytes: u64,
    /// Connections with their subscriptions.
    pub(super) connection_bytes: u64,
    pub(super) majority: Majority,
}

/// Finds the user whose connections take more memory than all others together, by the Boyer-Moore
/// majority vote. A table of all users would itself take much memory.
#[derive(Debug, Default)]
pub(super) struct Majority {
    pub(super) user: Option<Text>,
    /// At most what that user holds, and at least its excess over all others.
    pub(super) surplus_bytes: u64,
}

impl Majority {
    pub(super) fn add(&mut self, user: Option<&Text>, bytes: u64) {
        if self.user.as_ref() == user {
            self.surplus_bytes += bytes;
            return;
        }
        if bytes > self.surplus_bytes {
            self.user = user.cloned();
        }
        self.surplus_bytes = self.surplus_bytes.abs_diff(bytes);
    }
}

/// A connection whose close would free memory.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    pub(super) user: Option<Text>,
    pub(super) bytes: u64,
    /// It has a backlog, and makes no progress.
    pub(super) is_stalled: bool,
}

/// Chooses the holders to close so that `wanted_bytes` become free, and returns their indexes.
///
/// Each choice falls on the user who then holds the most: on its stalled connections first, and on
/// the largest among them. Others are closed only if `is_urgent`. A user is spared while another
/// one holds over twice as much.
pub(super) fn choose(holders: &[Holder], wanted_bytes: u64, is_urgent: bool) -> Vec<usize> {
    let mut users: BTreeMap<Option<&Text>, (u64, Vec<_>)> = BTreeMap::new();
    for (at, holder) in holders.iter().enumerate() {
        let (total, closable) = users.entry(holder.user.as_ref()).or_default();
        *total += holder.bytes;
        if holder.is_stalled || is_urgent {
            closable.push((holder.is_stalled, holder.bytes, at));
        }
    }
    users.values_mut().for_each(|(_, it)| it.sort_unstable());
    let mut users: BinaryHeap<_> = users.into_values().collect();
    let (mut chosen, mut freed, mut spared_max) = (Vec::new(), 0, 0);
    while freed < wanted_bytes
        && let Some((total, mut closable)) = users.pop()
        && total >= spared_max / 2
    {
        let Some((_, bytes, at)) = closable.pop() else {
            spared_max = spared_max.max(total);
            continue;
        };
        chosen.push(at);
        freed += bytes;
        users.push((total - bytes, closable));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn holders() -> impl Strategy<Value = Vec<Holder>> {
        let users = prop::sample::select(vec![None, Some("ann"), Some("ben"), Some("cat")]);
        let holder = (users, 1_u64..1000, any::<bool>());
        let holder = holder.prop_map(|(user, bytes, is_stalled)| Holder {
            user: user.map(Text::from_static),
            bytes,
            is_stalled,
        });
        prop::collection::vec(holder, 0..30)
    }

    fn total_of(holders: &[Holder], user: Option<&Text>) -> u64 {
        let own = holders.iter().filter(|it| it.user.as_ref() == user);
        own.map(|it| it.bytes).sum()
    }

    proptest! {
        #[test]
        fn the_heavy_user_pays(mut all in holders(), wanted in 0_u64..8000, is_urgent: bool) {
            let heaviest = |all: &[Holder]| {
                let totals = all.iter().map(|it| total_of(all, it.user.as_ref()));
                totals.max().unwrap_or(0)
            };
            let mut freed = 0;
            for at in choose(&all, wanted, is_urgent) {
                let closed = all[at].clone();
                prop_assert!(freed < wanted && closed.bytes > 0);
                prop_assert!(total_of(&all, closed.user.as_ref()) >= heaviest(&all) / 2);
                let is_stalled = |it: &Holder| it.user == closed.user && it.is_stalled;
                prop_assert!(closed.is_stalled || is_urgent && !all.iter().any(is_stalled));
                freed += closed.bytes;
                (all[at].bytes, all[at].is_stalled) = (0, false);
            }
            let is_closable = |it: &Holder| {
                it.bytes > 0
                    && (it.is_stalled || is_urgent)
                    && total_of(&all, it.user.as_ref()) >= heaviest(&all) / 2
            };
            prop_assert!(freed >= wanted || !all.iter().any(is_closable));
        }

        #[test]
        fn a_surplus_never_blames_a_light_user(all in holders()) {
            let mut majority = Majority::default();
            for holder in &all {
                majority.add(holder.user.as_ref(), holder.bytes);
            }
            prop_assert!(majority.surplus_bytes <= total_of(&all, majority.user.as_ref()));
            let sum: u64 = all.iter().map(|it| it.bytes).sum();
            for holder in &all {
                let excess = (2 * total_of(&all, holder.user.as_ref())).saturating_sub(sum);
                prop_assert!(excess == 0 || majority.user == holder.user);
                prop_assert!(excess <= majority.surplus_bytes);
            }
        }
    }
}
