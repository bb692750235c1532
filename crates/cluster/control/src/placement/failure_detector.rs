//! Decides which members have been unresponsive for long enough to be declared down.
//!
//! The control group's leader supplies the ping times and proposes the result. This module sends nothing.

use std::collections::HashMap;
use std::time::Duration;

use magpie_state::NodeIncarnation;
use tokio::time::Instant;

/// The failure detector of one leadership. It also counts the time before this node became leader. Otherwise the clients of a failed leader
/// would appear connected for longer than those of any other failed node.
pub(crate) struct FailureDetector {
    leads_since: Instant,
    /// When each incarnation was first seen; the baseline for those that have never responded to this node.
    seen: HashMap<NodeIncarnation, Instant>,
}

impl FailureDetector {
    /// Called when this node becomes leader.
    pub(crate) fn new() -> Self {
        Self {
            leads_since: Instant::now(),
            seen: HashMap::new(),
        }
    }

    /// The incarnations in `incarnations` that have not responded for `down_after`.
    ///
    /// Returns none until this node has both led, and pinged without interruption (`asks_since`), for `grace`. It may have been stalled or
    /// partitioned itself, and needs time to reach the others again. A node that only this leader cannot reach stops serving clients in
    /// that time, because it cannot confirm a leader.
    pub(crate) fn unresponsive(
        &mut self,
        incarnations: &[NodeIncarnation],
        heard: impl Fn(NodeIncarnation) -> Option<Instant>,
        asks_since: Instant,
        grace: Duration,
        down_after: Duration,
    ) -> Vec<NodeIncarnation> {
        self.seen.retain(|id, _| incarnations.contains(id));
        let silent = incarnations.iter().copied().filter(|id| {
            let seen = *self.seen.entry(*id).or_insert_with(Instant::now);
            heard(*id).unwrap_or(seen).elapsed() > down_after
        });
        let silent = silent.collect();
        match self.leads_since.max(asks_since).elapsed() > grace {
            true => silent,
            false => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::{Incarnation, NodeId};

    use super::*;

    const PEER: NodeIncarnation = NodeIncarnation {
        node: NodeId(7),
        incarnation: Incarnation {
            counter: 1,
            nonce: 0,
        },
    };
    const GRACE: Duration = Duration::from_secs(2);
    const DOWN_AFTER: Duration = Duration::from_secs(10);

    async fn wait(seconds: u64) {
        tokio::time::advance(Duration::from_secs(seconds)).await;
    }

    /// Whether the life is declared over.
    fn check(
        detector: &mut FailureDetector,
        heard: Option<Instant>,
        asks_since: Instant,
        expected: bool,
    ) {
        let over = detector.unresponsive(&[PEER], |_| heard, asks_since, GRACE, DOWN_AFTER);
        assert_eq!(!over.is_empty(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_before_this_node_led_counts() {
        let start = Instant::now();
        wait(7).await;
        let mut detector = FailureDetector::new();
        check(&mut detector, Some(start), start, false);
        wait(4).await;
        check(&mut detector, Some(start), start, true);
        check(&mut detector, Some(Instant::now()), start, false);
    }

    #[tokio::test(start_paused = true)]
    async fn who_was_away_itself_listens_first() {
        let start = Instant::now();
        let mut detector = FailureDetector::new();
        wait(30).await;
        // It stood still until now.
        let back = Instant::now();
        check(&mut detector, Some(start), back, false);
        wait(3).await;
        check(&mut detector, Some(start), back, true);
        // It was cut off, and leads again.
        let mut detector = FailureDetector::new();
        check(&mut detector, Some(start), back, false);
        wait(3).await;
        check(&mut detector, Some(start), back, true);
    }

    #[tokio::test(start_paused = true)]
    async fn a_life_that_never_answered_is_counted_from_when_it_was_seen() {
        let start = Instant::now();
        wait(30).await;
        let mut detector = FailureDetector::new();
        check(&mut detector, None, start, false);
        wait(9).await;
        check(&mut detector, None, start, false);
        wait(2).await;
        check(&mut detector, None, start, true);
    }
}
