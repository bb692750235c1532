//! Read indexes in one round trip, from any node and for many groups at once (ADR 56).
//!
//! The reader asks a group's voters for their votes, and its leader also for the commit index. If a
//! majority reports the leader's vote, no later leader had been elected when the read began, so the
//! index covers every earlier commit. This needs no clock, and the replies may come in any order.
//! It only matters that each query is sent after the read has begun.
//!
//! A round changes nothing in a group. Whenever it proves nothing, the caller falls back to
//! [`RaftGroup::read_index`](crate::RaftGroup::read_index) on the leader.

mod queries;
mod reporter;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use magpie_rpc::Channels;
use magpie_state::NodeId;
use magpie_storage::GroupId;
use parking_lot::RwLock;

use self::queries::Queries;
pub(super) use self::reporter::Reporter;
use super::proto::VoteReport;
use super::service::Registry;

/// Gets read indexes of any group, with or without a local replica.
pub struct ReadRounds {
    node: NodeId,
    queries: Arc<Queries>,
    /// The voters that each group's leader has last reported. They only decide which nodes to ask.
    voters: RwLock<HashMap<GroupId, Arc<[u64]>>>,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Confirmed(u64),
    /// The leader has these voters, and not the expected ones.
    OtherVoters(Arc<[u64]>),
    Unconfirmed,
}

impl ReadRounds {
    /// `within` is the timeout of one node's reply.
    pub fn new(registry: Registry, channels: Channels, within: Duration) -> Self {
        Self {
            node: channels.identity().node,
            queries: Queries::new(registry, channels, within),
            voters: RwLock::default(),
        }
    }

    /// Returns an index that covers everything committed before this call, if a majority confirms
    /// `leader`. The calls that a task polls together share one message to each node.
    pub async fn index(&self, group: GroupId, leader: NodeId) -> Option<u64> {
        let voters = self.voters.read().get(&group).cloned().unwrap_or_default();
        let mut outcome = self.round(group, leader, &voters).await;
        if let Outcome::OtherVoters(voters) = outcome {
            self.voters.write().insert(group, Arc::clone(&voters));
            outcome = self.round(group, leader, &voters).await;
        }
        match outcome {
            Outcome::Confirmed(index) => Some(index),
            Outcome::OtherVoters(_) | Outcome::Unconfirmed => None,
        }
    }

    async fn round(&self, group: GroupId, leader: NodeId, voters: &[u64]) -> Outcome {
        // If the leader and this node are a majority, no other reply could end the round sooner.
        let are_two_enough =
            self.node != leader && voters.contains(&self.node.0) && is_majority(2, voters);
        let followers = voters.iter().copied().map(NodeId);
        let followers =
            followers.filter(|it| *it != leader && (!are_two_enough || *it == self.node));
        let followers = Vec::from_iter(followers);
        let of_leader = self.queries.enqueue(leader, group);
        let of_followers = followers.iter().map(|it| self.queries.enqueue(*it, group));
        let of_followers = FuturesUnordered::from_iter(of_followers);
        // The other reads that are ready get to add their groups first.
        tokio::task::yield_now().await;
        for node in followers.into_iter().chain([leader]) {
            self.queries.flush(node);
        }
        match of_leader.await {
            Some(report) => tally(report, voters, of_followers).await,
            None => Outcome::Unconfirmed,
        }
    }
}

/// Compares the leader's report with those of other `voters`, until they are a majority.
async fn tally(
    leader: VoteReport,
    voters: &[u64],
    mut followers: FuturesUnordered<impl Future<Output = Option<VoteReport>>>,
) -> Outcome {
    let (Some(vote), Some(index)) = (leader.vote, leader.committed) else {
        return Outcome::Unconfirmed;
    };
    if leader.voters != voters {
        return Outcome::OtherVoters(leader.voters.into());
    }
    let mut confirmations = usize::from(voters.contains(&vote.node));
    while !is_majority(confirmations, voters) {
        match followers.next().await {
            Some(Some(report)) if report.vote == Some(vote) => confirmations += 1,
            Some(None) => {}
            // This voter may still accept a heartbeat, whereas the remaining ones may be silent.
            Some(Some(_)) => return Outcome::Unconfirmed,
            None => {
                magpie_failpoint::case!("a read round reaches a leader without a majority");
                return Outcome::Unconfirmed;
            }
        }
    }
    Outcome::Confirmed(index)
}

const fn is_majority(count: usize, voters: &[u64]) -> bool {
    count > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::{pending, ready};

    use super::*;
    use crate::entry::Vote;
    use crate::wire;

    fn follows(term: u64) -> VoteReport {
        VoteReport {
            vote: Some(wire::vote(&Vote::new_committed(term, 1))),
            ..VoteReport::default()
        }
    }

    /// Node 1 leads term 2, and one more follower is silent. `None` if the tally waits for it.
    fn outcome(voters: &[u64], replies: &[Option<VoteReport>]) -> Option<Outcome> {
        let leader = VoteReport {
            committed: Some(7),
            voters: voters.to_vec(),
            ..follows(2)
        };
        let replies = replies.iter().map(|it| ready(it.clone()).boxed());
        tally(leader, voters, replies.chain([pending().boxed()]).collect()).now_or_never()
    }

    #[test]
    fn a_majority_of_the_voters_is_needed_and_enough() {
        let agrees = [Some(follows(2))];
        assert_eq!(outcome(&[1, 2, 3], &agrees), Some(Outcome::Confirmed(7)));
        assert_eq!(outcome(&[1, 2, 3], &[None]), None);
        assert_eq!(outcome(&[1, 2, 3, 4], &agrees), None);
        assert_eq!(outcome(&[2, 3, 4], &agrees), None);
    }

    #[test]
    fn another_vote_or_an_older_release_ends_the_round() {
        for report in [follows(1), follows(3), VoteReport::default()] {
            assert_eq!(
                outcome(&[1, 2, 3], &[Some(report)]),
                Some(Outcome::Unconfirmed)
            );
        }
    }
}
