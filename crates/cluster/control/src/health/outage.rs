//! Decides what happens to the clients of a node that has lost touch with its cluster.
//!
//! The node cannot tell whether the others are well, so it keeps its idle clients until it is about
//! to be declared down. This module reads no clock.

use std::time::Duration;

use magpie_partitions::Config;

/// A node that resumes after a stall briefly looks alone, so that must last this long to count.
const ALONE_FOR: Duration = Duration::from_millis(300);

/// The contact between this node and its cluster at one moment.
#[derive(Clone, Copy)]
pub(super) struct Contact {
    pub(super) is_alone: bool,
    pub(super) reaches_majority: bool,
    /// Whether its replicas follow the cluster.
    pub(super) is_current: bool,
}

/// For how long each kind of contact has been missing while this process ran.
#[derive(Default)]
pub(super) struct Outage {
    alone: Duration,
    in_minority: Duration,
    outdated: Duration,
}

impl Outage {
    pub(super) fn advance(&mut self, elapsed: Duration, contact: Contact, config: &Config) {
        // A stall of this process counts as one step. So it closes no client, but a series does.
        let step = elapsed.min(config.heartbeat).min(ALONE_FOR);
        let count = |time: &mut Duration, is_missing| {
            *time = if is_missing {
                *time + step
            } else {
                Duration::ZERO
            }
        };
        count(&mut self.alone, contact.is_alone);
        count(&mut self.in_minority, !contact.reaches_majority);
        count(&mut self.outdated, !contact.is_current);
    }

    /// Whether clients with a request should try another node.
    pub(super) fn is_isolated(&self, config: &Config) -> bool {
        self.alone > ALONE_FOR || self.outdated > config.leaderless_max()
    }

    /// Whether all clients should.
    pub(super) fn is_lasting(&self, config: &Config) -> bool {
        let unheard = config.quorum_lost_after + self.in_minority;
        self.is_isolated(config)
            && (unheard > config.down_after * 9 / 10 || self.outdated > config.down_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT_OFF: Contact = Contact {
        is_alone: true,
        reaches_majority: false,
        is_current: false,
    };

    /// The steps after which the node is isolated, and after which it closes all clients.
    fn steps(step_ms: u64, contact: Contact) -> (usize, usize) {
        let mut config = Config::default();
        config.derive_timeouts();
        let until = |holds: fn(&Outage, &Config) -> bool| {
            let mut outage = Outage::default();
            let found = (1..1000).find(|_| {
                outage.advance(Duration::from_millis(step_ms), contact, &config);
                holds(&outage, &config)
            });
            found.expect("the outage reaches that stage")
        };
        (until(Outage::is_isolated), until(Outage::is_lasting))
    }

    #[test]
    fn idle_clients_stay_until_the_node_is_about_to_be_declared_down() {
        assert_eq!(steps(100, CUT_OFF), (4, 76));
    }

    #[test]
    fn only_repeated_stalls_close_clients() {
        assert_eq!(steps(15_000, CUT_OFF), (2, 38));
    }

    #[test]
    fn a_node_that_answers_pings_but_applies_nothing_closes_its_clients() {
        let hung = Contact {
            is_alone: false,
            reaches_majority: true,
            is_current: false,
        };
        assert_eq!(steps(100, hung), (26, 101));
    }
}
