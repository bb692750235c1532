//! Protects the groups from a node whose disk has gone back to an earlier state (ADR 6).
//!
//! Raft assumes that this never happens, and openraft follows any leader. There are two cases:
//!
//! - The node is only behind. It learns what is committed, and supports no leader that lacks it.
//! - It has already helped to elect such a leader, so the group has *forked*. A node that has
//!   applied the other branch stops before any of its replicas discards an entry.
//!
//! This module compares all replicas with those of another node. [`ReplicaGuard`] checks the
//! requests of one group.

mod replica;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_rpc::{CallError, Channels, Guard, Handlers, Peer, Purpose};
use magpie_state::NodeId;
use magpie_storage::GroupId;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};
use tonic::service::Routes;
use tonic::{Request, Status};

pub(super) use self::replica::ReplicaGuard;
use super::entry::Types;
use super::lineage::Lineage;
use super::proto::{LineagesReply, LineagesRequest};
use super::service::Registry;

/// For this long, one comparison with a node serves all groups that it leads.
const COMPARISON_LASTS: Duration = Duration::from_secs(1);

/// A group whose log on another node contradicts the entries that this node has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fork {
    /// The first group that was found to have forked.
    pub group: GroupId,
    /// The other node.
    pub node: NodeId,
}

/// Whether this node may take part in its groups.
#[derive(Default)]
pub(super) struct Participation {
    pub(super) is_held_back: AtomicBool,
    /// Set from a restart or a rollback until all replicas have caught up.
    pub(super) is_recovering: AtomicBool,
    fork: watch::Sender<Option<Fork>>,
    /// The recent comparisons that found no fork.
    compared: Mutex<HashMap<NodeId, Instant>>,
}

impl Participation {
    pub(super) fn check(&self) -> Result<(), Status> {
        if self.fork.borrow().is_some() {
            return Err(forked());
        }
        if self.is_held_back.load(Ordering::Acquire) {
            return Err(Status::unavailable(
                "this node is still checking whether it may rejoin the cluster",
            ));
        }
        Ok(())
    }

    fn end(&self, fork: Fork) {
        self.fork.send_modify(|it| *it = it.or(Some(fork)));
    }
}

fn forked() -> Status {
    Status::failed_precondition("the nodes have committed different entries")
}

impl Registry {
    /// Creates the node's table of handlers, with the calls of Raft.
    pub fn serve(&self, guard: &Guard) -> Handlers {
        let mut handlers = Handlers::new(guard, Routes::new(self.service(guard)));
        handlers.add_with_peer(&Arc::new(self.clone()), Self::serve_lineages);
        handlers
    }

    /// Subscribes to the discovery of a fork. All RPCs are rejected from then on, and the node must
    /// stop for good.
    pub fn fork(&self) -> watch::Receiver<Option<Fork>> {
        self.participation.fork.subscribe()
    }

    /// Whether a replica may still lack committed entries after a restart or a rollback. Its leader
    /// cannot tell, because it remembers what the replica once had.
    pub fn is_recovering(&self) -> bool {
        let flag = &self.participation.is_recovering;
        if flag.load(Ordering::Acquire)
            && self.is_open()
            && !self.handlers().iter().any(|it| it.guard().is_behind())
        {
            flag.store(false, Ordering::Release);
        }
        flag.load(Ordering::Acquire)
    }

    /// As [`is_recovering`](Self::is_recovering), apart from the `leaderless` groups, which cannot catch up.
    pub fn is_recovering_except(&self, leaderless: &[GroupId]) -> bool {
        self.is_recovering() && (!self.is_open() || self.has_replica_behind(leaderless))
    }

    /// Whether this node has lost entries that it had acknowledged, and has not caught up since.
    pub fn is_rolled_back(&self) -> bool {
        self.is_recovering()
            && self
                .handlers()
                .iter()
                .any(|it| it.guard().was_rolled_back())
    }

    /// Compares all replicas with those of `node`, and learns what it knows to be committed. There
    /// is no timeout.
    ///
    /// # Errors
    /// The call fails, or a group has forked.
    pub async fn compare(&self, channels: &Channels, node: NodeId) -> Result<(), CallError> {
        let channel = channels.to(node, Purpose::Control);
        let reply = magpie_rpc::call(channel, LineagesRequest {}, None).await?;
        let handlers = self.handlers();
        let shared = handlers.iter().filter_map(|it| {
            let replica = reply.replicas.get(&it.guard().group().0)?;
            Some((it.guard(), replica.lineage.as_ref()?, replica))
        });
        for (guard, lineage, _) in shared.clone() {
            if guard.is_forked_from(lineage) {
                // If both are starting, the one that finds a majority without the other goes on.
                if reply.is_open {
                    let group = guard.group();
                    self.participation.end(Fork { group, node });
                }
                return Err(CallError::Failed(forked()));
            }
        }
        for (guard, lineage, replica) in shared {
            guard.learn_committed(lineage.last());
            if !self.is_open() {
                guard.rejoin(replica);
            }
        }
        Ok(())
    }

    /// Checks a request of an append stream.
    pub(super) async fn admit(
        &self,
        guard: &ReplicaGuard,
        request: &AppendEntriesRequest<Types>,
        lineage: Option<Lineage>,
    ) -> Result<(), Status> {
        if let Some(lineage) = &lineage {
            guard.check_lineage(&request.vote, lineage)?;
        }
        guard.check_append(request)?;
        if guard.truncates(request) {
            let leader = NodeId(request.vote.leader_id.voted_for);
            // Boxed, so that the future of every other request stays small.
            Box::pin(self.allow_discard(guard, leader)).await?;
        }
        Ok(())
    }

    /// Call this before `node` makes a replica discard entries. They may be committed although
    /// the replica has not learned of it, and then only another group shows the fork.
    pub(super) async fn allow_discard(
        &self,
        guard: &ReplicaGuard,
        node: NodeId,
    ) -> Result<(), Status> {
        // A new member's address may be in the very entries that it sends.
        if guard.channels.directory().address(node).is_none() {
            return Ok(());
        }
        let comparing = async {
            let mut compared = self.participation.compared.lock().await;
            compared.retain(|_, at| at.elapsed() < COMPARISON_LASTS);
            if compared.contains_key(&node) {
                return Ok(());
            }
            self.compare(&guard.channels, node)
                .await
                .map_err(CallError::into_status)?;
            compared.insert(node, Instant::now());
            Ok::<_, Status>(())
        };
        let compared = timeout(guard.call_within, comparing).await;
        compared
            .map_err(|_| Status::deadline_exceeded("the leader did not list its lineages"))??;
        self.participation.check()
    }
    async fn serve_lineages(
        &self,
        request: Request<LineagesRequest>,
    ) -> Result<LineagesReply, Status> {
        let caller = Peer::of(&request)?.node;
        let handlers = self.handlers().into_iter();
        let replicas = handlers.map(|it| (it.guard().group().0, it.describe_to(caller)));
        Ok(LineagesReply {
            replicas: replicas.collect(),
            is_open: self.is_open(),
        })
    }
}
