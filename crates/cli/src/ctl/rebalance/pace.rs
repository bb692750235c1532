//! Limits the clients that a rebalance has disconnected but not seen again. A node may be empty
//! because it refuses all clients, so only their arrival shows that more can follow.

use magpie_admin::api::rebalance::{RebalanceStep, Spread};

/// The clients that move before any has arrived.
const FIRST: usize = 5;

/// The progress of one rebalance.
pub(super) struct Pace {
    /// The number of all clients before the first step.
    pub(super) clients: usize,
    pub(super) disconnected: usize,
    /// The most clients that the emptier nodes have gained so far.
    pub(super) arrived: usize,
    excess: usize,
    underway: usize,
}

impl Pace {
    pub(super) fn new(before: &Spread) -> Self {
        Self {
            clients: connected(before),
            disconnected: 0,
            arrived: 0,
            excess: before.excess,
            underway: 0,
        }
    }

    /// The clients that the next step may disconnect. Every two arrivals let one more be under way.
    pub(super) const fn allowance(&self) -> usize {
        (FIRST + self.arrived / 2).saturating_sub(self.underway)
    }

    /// Takes the result of a step, whose counts precede its own disconnects.
    pub(super) fn record(&mut self, step: &RebalanceStep) {
        let nodes = step.spread.nodes.iter();
        let lacking = nodes.map(|it| it.share.saturating_sub(it.clients)).sum();
        self.arrived = self.arrived.max(self.excess.saturating_sub(lacking));
        // Each estimate can be too high: clients also leave by themselves, and some move twice.
        let missing = self.clients.saturating_sub(connected(&step.spread));
        let unseen = self.disconnected.saturating_sub(self.arrived);
        self.underway = missing.min(unseen) + step.disconnected;
        self.disconnected += step.disconnected;
    }
}

fn connected(spread: &Spread) -> usize {
    spread.nodes.iter().map(|it| it.clients).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use magpie_admin::api::rebalance::NodeShare;

    use super::*;

    /// Moves clients from a full node to an empty one that accepts `capacity` of them, each `delay`
    /// steps after its disconnect. Returns the clients that arrive, and those that are locked out.
    fn run(share: usize, capacity: usize, delay: usize) -> (usize, usize) {
        let spread = |counts: [usize; 2]| Spread {
            nodes: Vec::from(counts.map(|clients| NodeShare {
                node: String::new(),
                clients,
                share,
            })),
            balanced: false,
            excess: counts[0] - share,
        };
        let mut counts = [2 * share, 0];
        let mut pace = Pace::new(&spread(counts));
        let mut underway = VecDeque::from(vec![0; delay]);
        for _ in 0..30 * (delay + 2) {
            let disconnected = pace.allowance().min(counts[0] - share);
            pace.record(&RebalanceStep {
                spread: spread(counts),
                disconnected,
                done: false,
            });
            counts[0] -= disconnected;
            underway.push_back(disconnected);
            counts[1] = capacity.min(counts[1] + underway.pop_front().unwrap_or(0));
        }
        (counts[1], 2 * share - counts[0] - counts[1])
    }

    #[test]
    fn the_clients_that_are_locked_out_are_few_beside_those_that_arrive() {
        for share in [3, 100, 100_000] {
            for delay in [0, 1, 10] {
                for capacity in [0, 1, share / 10, share] {
                    let (arrived, locked_out) = run(share, capacity, delay);
                    let case = format!("{share}, {delay}, {capacity}: {locked_out}");
                    assert_eq!(arrived, capacity, "{case}");
                    assert!(locked_out <= FIRST + capacity / 2, "{case}");
                }
            }
        }
    }
}
