//! Replaces the cluster secrets, and tracks whether the other nodes have the same ones.
//!
//! Every call presents the caller's secrets, and every member pings every other. So this node compares the secrets of incoming pings with
//! its own, and keeps only whether they are equal. No fingerprint exists.

use std::collections::{BTreeMap, BTreeSet};

use magpie_partitions::{SecretMatch, SecretRefusals};
use magpie_rpc::{PeerSecrets, Secret};
use magpie_state::NodeId;
use tokio::time::Instant;
use tonic::Request;

use super::Members;
use super::peers::Peers;
use crate::proto;

/// The last comparison of a member's secrets with this node's.
#[derive(Clone, Copy)]
pub(super) struct Comparison {
    /// `None` means that the member refused a ping.
    secrets: Option<PeerSecrets>,
    at: Instant,
}

impl Peers {
    fn record_secrets(&self, node: NodeId, compare: impl FnOnce() -> Option<PeerSecrets>) {
        // Compares under the lock, so that no result for earlier secrets survives `set_secrets`.
        if let Some(peer) = self.known.lock().peers.get_mut(&node) {
            peer.secrets = Some(Comparison {
                secrets: compare(),
                at: Instant::now(),
            });
        }
    }

    /// Records that a member has refused this node's secrets.
    pub(crate) fn refused_by(&self, node: NodeId) {
        self.record_secrets(node, || None);
    }

    /// Records whether a seed has refused this node's secrets.
    pub(crate) fn seed_answered(&self, seed: &str, has_refused: bool) {
        let seeds = &mut self.known.lock().refusing_seeds;
        if has_refused {
            seeds.insert(seed.to_owned())
        } else {
            seeds.remove(seed)
        };
    }
}

impl Members {
    /// Replaces the cluster secrets, and presents them with a ping on every connection. A peer that drops the old secret closes the
    /// connections on which it has seen no other, and some carry only streams that began long ago.
    pub fn set_secrets(&self, first: Secret, second: Option<Secret>) {
        self.node.guard.set_secrets(first, second);
        for peer in self.peers.known.lock().peers.values_mut() {
            peer.secrets = None;
        }
        self.pings.close_all();
        let within = self.node.config.down_after;
        for channel in self.node.channels.all() {
            // If this fails, the connection is broken, and the next one begins with the new secrets.
            let ping = proto::PingRequest::default();
            magpie_task::spawn(magpie_rpc::call(channel, ping, Some(within)));
        }
    }

    /// Compares the secrets of a member's ping with this node's.
    pub(crate) fn compare_secrets<T>(&self, node: NodeId, ping: &Request<T>) {
        let compare = || Some(self.node.guard.compare_secrets(ping));
        self.peers.record_secrets(node, compare);
    }

    /// How a member's secrets compare with this node's, and whether it has a second one, as far as that is known from the last seconds.
    pub(crate) fn secrets_of(&self, node: NodeId) -> (Option<SecretMatch>, Option<bool>) {
        if node == self.node.id() {
            let has_second = self.node.guard.has_second_secret();
            return (Some(SecretMatch::Same), Some(has_second));
        }
        let known = self.peers.known.lock();
        let last = known.peers.get(&node).and_then(|it| it.secrets);
        let age = self.node.config.quorum_lost_after * 2;
        match last
            .filter(|it| it.at.elapsed() <= age)
            .map(|it| it.secrets)
        {
            Some(Some(secrets)) => {
                if secrets.is_first_equal {
                    (Some(SecretMatch::Same), Some(secrets.has_second))
                } else {
                    (Some(SecretMatch::Different), Some(secrets.has_second))
                }
            }
            Some(None) => (Some(SecretMatch::Refused), None),
            None => (None, None),
        }
    }

    /// The nodes, other than members, that have no secret in common with this node.
    pub(crate) fn secret_refusals(&self) -> SecretRefusals {
        let members: BTreeMap<NodeId, String> = self.addresses().into_iter().collect();
        let mut seeds = self.peers.known.lock().refusing_seeds.clone();
        seeds.retain(|seed| members.values().all(|address| address != seed));
        let mut callers = self.node.guard.refused_callers();
        // A member counts here only if it cannot be pinged, as when it has moved.
        callers.retain(|node, _| self.secrets_of(*node).0.is_none() && !self.hears(*node));
        let callers: BTreeSet<_> = callers.values().map(ToString::to_string).collect();
        SecretRefusals {
            seeds: seeds.into_iter().collect(),
            callers: callers.into_iter().collect(),
        }
    }
}
