//! Checks the requests of one group before openraft gets them.
//!
//! The log store would be too late: openraft takes any entry up to its commit index for a match,
//! and appends the other branch behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_rpc::Channels;
use magpie_state::NodeId;
use magpie_storage::GroupId;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::{Fork, Participation, forked};
use crate::entry::{self, LogId, Nonce, Types, Vote};
use crate::lineage::Lineage;
use crate::log_store::LogStore;
use crate::proto::Replica;
use crate::wire;

/// For so many call timeouts after a restart, elections wait for a voter with a longer log.
const DEFER_FACTOR: u32 = 10;

/// Keeps one replica from following or electing a leader that lacks committed entries.
pub(crate) struct ReplicaGuard {
    pub(crate) participation: Arc<Participation>,
    pub(crate) store: LogStore,
    pub(crate) lineage: Arc<Mutex<Lineage>>,
    pub(super) channels: Channels,
    pub(super) call_within: Duration,
    /// The newest entry that another node has reported as committed.
    committed: Mutex<Option<LogId>>,
    /// The newest entry that a voter had at this node's start, and until when it counts as
    /// committed. It may be so although nobody knows, but that voter may also fail.
    presumed: Mutex<Option<(LogId, Instant)>>,
    was_rolled_back: AtomicBool,
}

impl ReplicaGuard {
    pub(crate) fn new(
        participation: Arc<Participation>,
        store: LogStore,
        lineage: Arc<Mutex<Lineage>>,
        channels: Channels,
        call_within: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            participation,
            store,
            lineage,
            channels,
            call_within,
            committed: Mutex::default(),
            presumed: Mutex::default(),
            was_rolled_back: AtomicBool::new(false),
        })
    }

    pub(super) fn was_rolled_back(&self) -> bool {
        self.was_rolled_back.load(Ordering::Relaxed)
    }

    pub(super) fn group(&self) -> GroupId {
        self.store.group()
    }

    pub(super) fn is_forked_from(&self, other: &Lineage) -> bool {
        self.lineage.lock().is_forked_from(other)
    }

    pub(crate) fn is_behind(&self) -> bool {
        self.lineage.lock().last() < *self.committed.lock()
    }

    pub(crate) fn learn_committed(&self, id: Option<LogId>) {
        let mut committed = self.committed.lock();
        *committed = id.max(*committed);
    }

    /// The saved vote, unless another node has shown an entry of a later term. The disk may then
    /// have lost a vote for that term's leader.
    pub(crate) fn trusted_vote(&self) -> Option<Vote> {
        let presumed = self.presumed.lock().map(|it| it.0);
        let newest = presumed.max(*self.committed.lock());
        let term = newest.as_ref().map_or(0, entry::term_of);
        self.store.vote().filter(|it| it.leader_id.term >= term)
    }

    /// Checks a candidate, which may be this node, against the entries that the log may have lost.
    /// This also prevents a second vote in a term whose leader has committed anything.
    pub(crate) fn check_candidate(&self, request: &VoteRequest<Types>) -> Result<(), Status> {
        self.participation.check()?;
        let presumed = self.presumed.lock().filter(|it| Instant::now() < it.1);
        let needed = presumed.map(|it| it.0).max(*self.committed.lock());
        if request.last_log_id.max(self.store.last()) < needed {
            return Err(Status::unavailable("the candidate lacks committed entries"));
        }
        Ok(())
    }

    /// Checks the lineage with which a leader begins an append stream or a snapshot.
    pub(crate) fn check_lineage(&self, leader: &Vote, lineage: &Lineage) -> Result<(), Status> {
        let is_forked = self.is_forked_from(lineage);
        if !is_forked {
            self.learn_committed(lineage.last());
        }
        self.check_leader(leader, is_forked)
    }

    /// Checks the entries that a request names, which the leader may not have applied yet.
    pub(crate) fn check_append(&self, request: &AppendEntriesRequest<Types>) -> Result<(), Status> {
        let lineage = self.lineage.lock();
        let is_forked = named(request).any(|(id, nonce)| lineage.excludes(id, nonce));
        drop(lineage);
        self.check_leader(&request.vote, is_forked)
    }

    fn check_leader(&self, leader: &Vote, is_forked: bool) -> Result<(), Status> {
        self.participation.check()?;
        let term = leader.leader_id.term;
        let committed = *self.committed.lock();
        let is_replaced = committed.is_some_and(|it| entry::term_of(&it) > term);
        // The leader of an earlier term may well have other entries, and openraft rejects it.
        if !(is_forked || is_replaced) || term < self.store.vote_term() {
            return Ok(());
        }
        if is_replaced {
            return Err(Status::unavailable("a later term has committed entries"));
        }
        let node = NodeId(leader.leader_id.voted_for);
        let group = self.group();
        self.participation.end(Fork { group, node });
        Err(forked())
    }

    /// Whether the request would truncate the log.
    pub(super) fn truncates(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let end = self.store.range().end;
        let mut overlap = named(request).take_while(|(id, _)| id.index < end);
        overlap.any(|(id, _)| self.store.id_at(id.index).is_some_and(|own| own != id))
            && request.vote.leader_id.term >= self.store.vote_term()
    }

    /// Compares this replica's log with another's after a restart.
    pub(super) fn rejoin(&self, other: &Replica) {
        let until = Instant::now() + self.call_within * DEFER_FACTOR;
        let mut presumed = self.presumed.lock();
        *presumed = other
            .last
            .map(|it| (wire::to_log_id(it), until))
            .max(*presumed);
        drop(presumed);
        let held = self.store.last().max(self.lineage.lock().last());
        // The leader of a later term may have truncated what an earlier one had matched.
        if other.matched.map(wire::to_log_id) > held && other.term >= self.store.vote_term() {
            self.report_rollback();
        }
    }

    pub(crate) fn report_rollback(&self) {
        let is_recovering = &self.participation.is_recovering;
        is_recovering.store(true, Ordering::Release);
        if !self.was_rolled_back.swap(true, Ordering::Relaxed) {
            magpie_failpoint::case!("a replica was rolled back");
            magpie_metrics::REPLICAS_ROLLED_BACK_TOTAL.increment(1);
            tracing::error!(
                group = %self.group(),
                "this replica has lost entries that it had acknowledged, and copies them from its \
                 leader: the data directory is an old copy, or the disk ignores fsync"
            );
        }
    }
}

/// The entries of the leader's log that a request reveals, in order.
fn named(request: &AppendEntriesRequest<Types>) -> impl Iterator<Item = (LogId, Nonce)> {
    let prev = request.prev_log_id.map(|id| (id, None));
    let entries = request.entries.iter();
    prev.into_iter()
        .chain(entries.map(|it| (it.log_id, it.payload.nonce())))
}
