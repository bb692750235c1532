//! Detects seeds that belong to another cluster.
//!
//! A node keeps the cluster that its data directory names, whatever its seeds are. Nodes that once ran alone and then get a common list of seeds
//! therefore stay separate clusters, and a message that one of them acknowledges never reaches the clients of the others. A cluster of one
//! stops serving when it detects this. A larger cluster only reports it, so that one stray node cannot take it down.
//! Nodes of a cluster from which this one was restored do not count.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_state::ClusterId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Membership;
use super::formation::hello;
use super::throttled_log::ThrottledLog;
use crate::ForeignSeed;

/// The pause between two rounds of requests, at least and at most.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The results of asking the seeds for their cluster.
#[derive(Default)]
pub(super) struct SeedCheck {
    /// Seeds of other clusters by address, with the time of their last answer.
    foreign: Mutex<BTreeMap<String, (ForeignSeed, Instant)>>,
    /// Every seed has answered or timed out once.
    is_done: AtomicBool,
    /// Starts the next round early.
    wake: Notify,
    logged: ThrottledLog,
}

impl Membership {
    /// Asks the seeds for their cluster as soon as this node has one, and then periodically until the node stops.
    pub(super) async fn check_seeds(self) {
        let check = &self.inner.seed_check;
        let rounds = async {
            loop {
                // A node that has joined learns from the control state which clusters were replaced.
                let is_informed = self.inner.file.founding().is_some()
                    || self.state(|state| state.cluster().is_some());
                if !is_informed || self.inner.identity.cluster().is_none() {
                    tokio::time::sleep(PAUSE_MIN).await;
                    continue;
                }
                let mut seeds = self.seeds();
                seeds.retain(|seed| *seed != self.inner.config.cluster_advertise);
                let requests = seeds.iter().map(|seed| self.check_seed(seed));
                futures::future::join_all(requests).await;
                check.is_done.store(true, Ordering::Release);
                if let Some(problem) = self.split_problem() {
                    check.logged.warn(&problem);
                }
                tokio::time::sleep(PAUSE_MIN).await;
                let _ = tokio::time::timeout(PAUSE_MAX, check.wake.notified()).await;
            }
        };
        self.inner.stop.run_until_cancelled(rounds).await;
    }

    async fn check_seed(&self, seed: &str) {
        // A new channel dials at once; an old one pauses after a failed dial, and would miss a seed that has just started.
        let answer = hello(seed, &self.inner.channels.stranger(seed), None).await;
        let mut foreign = self.inner.seed_check.foreign.lock();
        let Ok(said) = answer else {
            // A seed that is down does not count, but one lost answer must not admit clients.
            let down_after = self.inner.config.down_after;
            foreign.retain(|known, (_, at)| known != seed || at.elapsed() <= down_after);
            return;
        };
        foreign.remove(seed);
        if let Some(cluster) = said.cluster.filter(|cluster| self.is_foreign(*cluster)) {
            let found = ForeignSeed {
                seed: seed.to_owned(),
                node_name: said.member.name,
                cluster_id: cluster.to_string(),
            };
            foreign.insert(seed.to_owned(), (found, Instant::now()));
        }
    }

    /// Handles a call from a node of `cluster`. An unknown cluster triggers a check, because the caller may be a seed that has just
    /// started.
    pub(super) fn handle_caller_of(&self, cluster: ClusterId) {
        let id = cluster.to_string();
        let is_known = self.foreign_seeds().iter().any(|it| it.cluster_id == id);
        if !is_known && self.is_foreign(cluster) {
            self.inner.seed_check.wake.notify_one();
        }
    }

    fn is_foreign(&self, cluster: ClusterId) -> bool {
        self.inner.identity.cluster() != Some(cluster)
            && !self.state(|state| state.replaced().contains(&cluster))
    }

    pub(super) fn foreign_seeds(&self) -> Vec<ForeignSeed> {
        let foreign = self.inner.seed_check.foreign.lock();
        foreign.values().map(|(seed, _)| seed.clone()).collect()
    }

    /// Whether this node is a cluster of one with a seed in another cluster.
    pub(crate) fn is_split_off(&self) -> bool {
        let has_foreign_seed = !self.inner.seed_check.foreign.lock().is_empty();
        has_foreign_seed && self.is_only_member()
    }

    /// Why the seeds keep this node from being ready, if they do.
    pub(super) fn seeds_objection(&self) -> Option<String> {
        if !self.is_only_member() {
            return None;
        }
        match self.inner.seed_check.is_done.load(Ordering::Acquire) {
            true => self.split_problem(),
            false => Some(String::from(
                "the node is checking which cluster its seeds belong to",
            )),
        }
    }

    fn is_only_member(&self) -> bool {
        self.inner.lives.load().len() == 1
    }

    fn split_problem(&self) -> Option<String> {
        ForeignSeed::problem(&self.foreign_seeds())
    }
}
