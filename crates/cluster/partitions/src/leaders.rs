//! This node's view of the leader of every Raft group, including groups without a local replica.
//!
//! The control plane updates it. Streams, tails and queries use it to route requests, and readiness depends on its confirmations.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_raft::GroupId;
use magpie_state::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::outages::Outages;

/// A group counts as leaderless when no leader has been confirmed for this long, or longer with slow heartbeats or links.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(3);

/// The known leaders. Cheap to clone.
///
/// A ping reply confirms that its sender leads with a live quorum. A hint in a rejection confirms nothing; it only says where to try next.
#[derive(Clone)]
pub struct Leaders {
    known: Arc<watch::Sender<HashMap<GroupId, Led>>>,
    silent_after: Duration,
    /// The partitions that have been without a leader for so long that requests fail at once.
    pub outages: Outages,
}

#[derive(Debug, Clone, Copy)]
struct Led {
    leader: NodeId,
    term: u64,
    /// The latest time at which a leader of the group is known to have had a quorum.
    confirmed: Option<Instant>,
}

impl Default for Leaders {
    fn default() -> Self {
        Self::new(&Config::default())
    }
}

impl Leaders {
    /// Creates a view without leaders. The confirmation of a healthy leader can be four heartbeats or round trips old.
    pub fn new(config: &Config) -> Self {
        Self {
            known: Arc::default(),
            silent_after: config.for_call(SILENT_AFTER).max(config.heartbeat * 5),
            outages: Outages::new(CancellationToken::new()),
        }
    }

    /// Whether `group` has had a confirmed leader more recently than an election takes.
    pub fn is_led(&self, group: GroupId) -> bool {
        self.confirmed_within(group, self.silent_after)
    }

    /// Records that `leader` led `group` in `term` with a live quorum at the time `asked`.
    pub fn confirm(&self, group: GroupId, leader: NodeId, term: u64, asked: Instant) {
        self.known.send_if_modified(|known| {
            let before = known.get(&group).copied();
            if before.is_some_and(|before| before.term > term) {
                return false;
            }
            let confirmed = before.and_then(|before| before.confirmed).max(Some(asked));
            put(known, group, (leader, term, confirmed))
        });
    }

    /// Records that a local replica follows `leader` in `term`. This is not a confirmation.
    pub fn follows(&self, group: GroupId, leader: NodeId, term: u64) {
        self.known.send_if_modified(|known| {
            let before = known.get(&group).copied();
            if before.is_some_and(|before| before.term >= term) {
                return false;
            }
            let confirmed = before.and_then(|before| before.confirmed);
            put(known, group, (leader, term, confirmed))
        });
    }

    /// Records an unconfirmed hint that `leader` leads `group`.
    pub fn hint(&self, group: GroupId, leader: NodeId) {
        self.known.send_if_modified(|known| {
            let before = known.get(&group);
            let (term, confirmed) = before.map_or((0, None), |led| (led.term, led.confirmed));
            put(known, group, (leader, term, confirmed))
        });
    }

    /// The last known leader of `group`.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.known.borrow().get(&group).map(|led| led.leader)
    }

    /// Whether a leader of `group` was confirmed within the last `age`.
    pub fn confirmed_within(&self, group: GroupId, age: Duration) -> bool {
        self.confirmed_ago(group).is_some_and(|ago| ago <= age)
    }

    /// The time since a leader of `group` was last confirmed.
    pub fn confirmed_ago(&self, group: GroupId) -> Option<Duration> {
        let confirmed = self.known.borrow().get(&group)?.confirmed?;
        Some(confirmed.elapsed())
    }

    /// Resolves when `than` is no longer the known leader of `group`. Readers need this because a partitioned leader's stream stays open
    /// without data.
    pub async fn is_another(&self, group: GroupId, than: NodeId) {
        let mut changes = self.changes();
        while self.leader(group) == Some(than) {
            changes.next().await;
        }
    }

    /// Waits for `answer` of `leader`, unless another node takes over `group` first.
    ///
    /// A leader whose machine has died is silent, and its connections break only seconds after the election.
    pub async fn while_led_by<T>(
        &self,
        group: GroupId,
        leader: NodeId,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            () = self.is_another(group, leader) => None,
        }
    }

    /// Subscribes to leader changes of all groups.
    pub fn changes(&self) -> Changes {
        Changes(self.known.subscribe())
    }
}

/// Stores the leader, and returns whether it changed.
fn put(
    known: &mut HashMap<GroupId, Led>,
    group: GroupId,
    (leader, term, confirmed): (NodeId, u64, Option<Instant>),
) -> bool {
    let led = Led {
        leader,
        term,
        confirmed,
    };
    let before = known.insert(group, led);
    debug_assert!(
        before.is_none_or(|it| it.term <= term && it.confirmed <= confirmed),
        "late news neither lowers a term nor takes back a confirmation"
    );
    before.is_none_or(|before| before.leader != leader)
}

/// Wakes whenever some group's leader changes.
pub struct Changes(watch::Receiver<HashMap<GroupId, Led>>);

impl Changes {
    /// Resolves at the next change. Never resolves after the node has shut down.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    #[tokio::test(start_paused = true)]
    async fn confirmation_is_counted_from_the_question() {
        let leaders = Leaders::default();
        let asked = Instant::now();
        tokio::time::advance(Duration::from_secs(2)).await;
        leaders.confirm(GROUP, NodeId(1), 1, asked);
        assert!(!leaders.confirmed_within(GROUP, Duration::from_secs(1)));
        assert!(leaders.confirmed_within(GROUP, Duration::from_secs(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_of_an_older_term_changes_nothing() {
        let leaders = Leaders::default();
        leaders.confirm(GROUP, NodeId(1), 5, Instant::now());
        leaders.confirm(GROUP, NodeId(2), 4, Instant::now());
        assert_eq!(leaders.leader(GROUP), Some(NodeId(1)));
        leaders.hint(GROUP, NodeId(3));
        assert_eq!(
            leaders.leader(GROUP),
            Some(NodeId(3)),
            "a hint only says where to ask"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_not_silent_between_two_slow_pings() {
        let heartbeat = Duration::from_secs(1);
        let leaders = Leaders::new(&Config {
            heartbeat,
            ..Config::default()
        });
        leaders.confirm(GROUP, NodeId(1), 1, Instant::now());
        tokio::time::sleep(heartbeat * 4).await;
        assert!(leaders.is_led(GROUP));
        tokio::time::sleep(heartbeat * 2).await;
        assert!(!leaders.is_led(GROUP));
    }
}
