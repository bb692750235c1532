//! Finds the links that work in only one direction, or only for small packets (ADR 37).
//!
//! Each direction has its own connections. A link is *one-way* if a member's pings keep arriving
//! and say that it hears this node, while this node's pings get no reply. A dead member or a cut in
//! both directions never looks like that, not even while it ends. This module reads no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magpie_partitions::BrokenLink;
use magpie_state::NodeId;
use tokio::time::Instant;

/// The contact with each member that this node pings.
pub(crate) struct Contacts {
    /// The timeout of a ping, `quorum_lost_after`.
    timeout: Duration,
    members: BTreeMap<NodeId, Contact>,
}

struct Contact {
    /// The last reply to a ping, or the time from which this node has pinged without a stall.
    reached: Instant,
    /// The first and the latest of the member's pings after that, if there was no gap between them.
    calls: Option<(Instant, Instant)>,
    /// The member has reported that it cannot reach this node, and has not called since.
    cannot_call: bool,
    loses_large_packets: bool,
}

impl Contacts {
    pub(crate) const fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            members: BTreeMap::new(),
        }
    }

    /// Records a round of pings to `nodes`. A silence from before `asks_since` is not their fault.
    pub(crate) fn begin_round(&mut self, nodes: &[NodeId], asks_since: Instant, now: Instant) {
        self.members.retain(|node, _| nodes.contains(node));
        for node in nodes {
            let contact = self.members.entry(*node).or_insert(Contact {
                reached: now,
                calls: None,
                cannot_call: false,
                loses_large_packets: false,
            });
            if contact.reached < asks_since {
                contact.reached = asks_since;
                contact.calls = None;
            }
        }
    }

    /// Records a reply of `node`, in which it has reported `unheard`. Returns whether it was lost.
    pub(crate) fn handle_reply(&mut self, node: NodeId, unheard: Duration, now: Instant) -> bool {
        let lost_after = self.lost_after();
        let Some(contact) = self.members.get_mut(&node) else {
            return false;
        };
        contact.calls = None;
        contact.cannot_call |= unheard >= lost_after;
        now - std::mem::replace(&mut contact.reached, now) >= lost_after
    }

    /// Records a ping from `node`, which says whether it `hears` this node. Returns for how long the
    /// link has been one-way.
    pub(crate) fn handle_call(&mut self, node: NodeId, hears: bool, now: Instant) -> Duration {
        let first = self.calls(node, now).map_or(now, |(first, _)| first);
        if let Some(contact) = self.members.get_mut(&node) {
            contact.cannot_call = false;
            // If the replies are late too, one of the two nodes is only overloaded.
            if hears {
                contact.calls = Some((first, now));
            }
        }
        now - first
    }

    /// Records whether the current route to `node` carries only small packets.
    pub(crate) fn set_loses_large_packets(&mut self, node: NodeId, is_so: bool) {
        if let Some(contact) = self.members.get_mut(&node) {
            contact.loses_large_packets = is_so;
        }
    }

    /// The members that no route has reached for two timeouts.
    pub(crate) fn lost(&self, now: Instant) -> BTreeSet<NodeId> {
        let members = self.members.iter();
        let lost = members.filter(|(_, contact)| now - contact.reached >= self.lost_after());
        lost.map(|(node, _)| *node).collect()
    }

    /// The fault of the link with `node`. A member that is silent in both directions has none,
    /// because it may be down.
    pub(crate) fn fault(&self, node: NodeId, now: Instant) -> Option<BrokenLink> {
        let contact = self.members.get(&node)?;
        if self.calls(node, now).is_some_and(|it| self.is_lasting(it)) {
            Some(BrokenLink::Outgoing)
        } else if now - contact.reached >= self.lost_after() {
            None
        } else if contact.cannot_call {
            Some(BrokenLink::Incoming)
        } else {
            contact
                .loses_large_packets
                .then_some(BrokenLink::LargePackets)
        }
    }

    /// The unbroken series of pings from `node`. One that has lasted may have a longer gap, because
    /// the member restarts when it learns that it was declared down.
    fn calls(&self, node: NodeId, now: Instant) -> Option<(Instant, Instant)> {
        let calls = self.members.get(&node)?.calls?;
        let timeouts = if self.is_lasting(calls) { 3 } else { 1 };
        (now - calls.1 <= self.timeout * timeouts).then_some(calls)
    }

    fn is_lasting(&self, (first, latest): (Instant, Instant)) -> bool {
        latest - first >= self.lost_after()
    }

    fn lost_after(&self) -> Duration {
        2 * self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1500);
    const ROUND: Duration = Duration::from_millis(400);
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Two nodes that ping each other.
    struct Pair {
        a: Contacts,
        b: Contacts,
        start: Instant,
        now: Instant,
    }

    impl Pair {
        fn new() -> Self {
            Self {
                a: Contacts::new(TIMEOUT),
                b: Contacts::new(TIMEOUT),
                start: Instant::now(),
                now: Instant::now(),
            }
        }

        fn run(&mut self, rounds: u32, a_reaches_b: bool, b_reaches_a: bool) {
            for _ in 0..rounds {
                self.now += ROUND;
                self.a.begin_round(&[B], self.start, self.now);
                self.b.begin_round(&[A], self.start, self.now);
                if a_reaches_b {
                    let unheard = self.b.handle_call(A, true, self.now);
                    self.a.handle_reply(B, unheard, self.now);
                }
                if b_reaches_a {
                    let unheard = self.a.handle_call(B, true, self.now);
                    self.b.handle_reply(A, unheard, self.now);
                }
            }
        }

        fn faults(&self) -> [Option<BrokenLink>; 2] {
            [self.a.fault(B, self.now), self.b.fault(A, self.now)]
        }
    }

    const A_IS_BLOCKED: [Option<BrokenLink>; 2] =
        [Some(BrokenLink::Outgoing), Some(BrokenLink::Incoming)];

    #[test]
    fn both_ends_name_a_one_way_link_until_it_is_repaired() {
        let mut pair = Pair::new();
        pair.run(5, true, true);
        pair.run(7, false, true);
        assert_eq!(pair.faults(), [None, None]);
        assert!(pair.a.lost(pair.now).is_empty());
        pair.run(1, false, true);
        assert_eq!(pair.faults(), A_IS_BLOCKED);
        assert_eq!(pair.a.lost(pair.now), [B].into());
        assert!(pair.b.lost(pair.now).is_empty());
        pair.run(1, true, true);
        assert_eq!(pair.faults(), [None, None]);
        assert!(pair.a.lost(pair.now).is_empty());
    }

    #[test]
    fn a_cut_is_never_one_way_although_one_direction_heals_first() {
        for cut in 0..40 {
            let mut pair = Pair::new();
            pair.run(5, true, true);
            pair.run(cut, false, false);
            for _ in 0..4 {
                assert_eq!(pair.faults(), [None, None], "after {cut} rounds");
                pair.run(1, false, true);
            }
        }
    }

    #[test]
    fn a_fault_outlasts_a_restart_but_not_a_stop() {
        let mut pair = Pair::new();
        pair.run(20, false, true);
        pair.run(5, false, false);
        assert_eq!(pair.faults(), A_IS_BLOCKED);
        pair.a = Contacts::new(TIMEOUT);
        pair.run(1, false, true);
        assert_eq!(pair.faults(), [None, Some(BrokenLink::Incoming)]);
        pair.run(20, false, true);
        pair.run(12, false, false);
        assert_eq!(pair.faults(), [None, None]);
    }

    #[test]
    fn a_node_that_has_stalled_blames_no_member() {
        let mut pair = Pair::new();
        pair.run(5, true, true);
        pair.now += 10 * TIMEOUT;
        pair.start = pair.now;
        pair.run(1, false, true);
        assert!(pair.a.lost(pair.now).is_empty());
    }

    #[test]
    fn a_link_that_is_late_in_both_directions_is_not_one_way() {
        let mut pair = Pair::new();
        for _ in 0..20 {
            pair.run(1, false, false);
            assert_eq!(pair.a.handle_call(B, false, pair.now), Duration::ZERO);
            assert_eq!(pair.faults(), [None, None]);
        }
    }

    #[test]
    fn an_unknown_caller_is_neither_recorded_nor_unheard() {
        let mut pair = Pair::new();
        for _ in 0..20 {
            pair.run(1, true, true);
            assert_eq!(
                pair.a.handle_call(NodeId(9), true, pair.now),
                Duration::ZERO
            );
        }
        assert_eq!(pair.a.members.len(), 1);
    }
}
