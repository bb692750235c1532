//! The arithmetic of a rebalance: each node's share, and which nodes take new clients.

use std::cmp::Reverse;

use magpie_broker::Intake;
use serde::{Deserialize, Serialize};

/// A node's report about itself.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(super) clients: usize,
    pub(super) intake: Intake,
}

/// One node's part in a step.
pub(super) struct Part<N> {
    pub(super) node: N,
    pub(super) load: Load,
    pub(super) share: usize,
    pub(super) is_open: bool,
}

impl<N> Part<N> {
    pub(super) const fn excess(&self) -> usize {
        self.load.clients.saturating_sub(self.share)
    }
}

/// Divides the connected clients, or `expected` if that is more. The fullest node comes first, and
/// the emptiest is always open.
pub(super) fn divide<N>(mut loads: Vec<(N, Load)>, expected: usize) -> Vec<Part<N>> {
    loads.sort_by_key(|(_, load)| Reverse(load.clients));
    let count = loads.len();
    let total = expected.max(loads.iter().map(|(_, load)| load.clients).sum());
    let parts = loads.into_iter().enumerate().map(|(rank, (node, load))| {
        let share = total / count + usize::from(rank < total % count);
        // A node that reopened whenever a client left would take back those that others shed.
        let margin = match load.intake {
            Intake::Open => 0,
            Intake::Closing | Intake::Closed => share / 20,
        };
        Part {
            node,
            load,
            share,
            is_open: load.clients < share - margin || rank + 1 == count,
        }
    });
    parts.collect()
}

/// Whether each node differs from the mean by at most a tenth, or by less than one client.
pub(super) fn is_balanced<N>(parts: &[Part<N>]) -> bool {
    let total: usize = parts.iter().map(|it| it.load.clients).sum();
    parts.iter().all(|it| {
        let difference = (it.load.clients * parts.len()).abs_diff(total);
        difference <= total / 10 || difference < parts.len()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(clients: &[usize], intake: Intake, expected: usize) -> Vec<Part<()>> {
        let loads = clients
            .iter()
            .map(|&clients| ((), Load { clients, intake }));
        divide(loads.collect(), expected)
    }

    #[test]
    fn clients_that_are_reconnecting_keep_their_place() {
        let excess = |clients, expected| {
            Vec::from_iter(
                parts(clients, Intake::Open, expected)
                    .iter()
                    .map(Part::excess),
            )
        };
        assert_eq!(excess(&[0, 60, 61], 0), [20, 20, 0]);
        assert_eq!(excess(&[0, 40, 41], 121), [0, 0, 0]);
    }

    #[test]
    fn nodes_with_their_share_close_but_never_all() {
        let open = |clients, intake| {
            Vec::from_iter(parts(clients, intake, 120).iter().map(|it| it.is_open))
        };
        assert_eq!(open(&[40, 40, 40], Intake::Open), [false, false, true]);
        assert_eq!(open(&[60, 39, 0], Intake::Open), [false, true, true]);
        assert_eq!(open(&[60, 39, 0], Intake::Closed), [false, false, true]);
    }

    #[test]
    fn a_tenth_of_the_mean_is_tolerated() {
        let check = |clients: &[usize]| is_balanced(&parts(clients, Intake::Open, 0));
        assert!(check(&[44, 40, 36]) && check(&[1, 0, 0]) && check(&[0, 0]) && check(&[7]));
        assert!(!check(&[43, 42, 35]) && !check(&[45, 38, 37]) && !check(&[2, 1, 0]));
    }
}
