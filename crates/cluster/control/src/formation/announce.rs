//! Announces this incarnation to the control group. The node accepts no clients until the announcement is committed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magpie_raft::Registry;
use magpie_rpc::{PeerChannel, Purpose};
use magpie_state::NodeId;
use magpie_state::control::{ControlAnswer, ControlCommand};
use magpie_task::{Backoff, OpaqueArc};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Formation;
use crate::formats::Formats;
use crate::group::ControlGroup;
use crate::members::Members;
use crate::members::hello::hello;
use crate::proto;
use crate::proto::to_json;
use crate::this_node::ThisNode;
use crate::throttled_log::ThrottledLog;

/// The longest pause between rounds of attempts.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The timeout of a call to one member, after which the next is tried.
const CALL_WITHIN: Duration = Duration::from_secs(3);
/// That call opens a connection, and the member forwards and commits it.
const CALL_ROUND_TRIPS: u32 = 10;
/// The timeout of a request that needs no commit.
const JUDGE_WITHIN: Duration = Duration::from_secs(1);

/// Registers this incarnation with the cluster.
#[derive(Clone)]
pub(crate) struct Announcer {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) registry: Registry,
    pub(crate) formats: Formats,
    /// Logs what the node is waiting for.
    pub(crate) waiting: Arc<ThrottledLog>,
    /// When the announcement was committed.
    pub(crate) announced: watch::Sender<Option<Instant>>,
    /// Notified when another node rejects this incarnation.
    pub(crate) incarnation_rejected: Arc<Notify>,
}

impl Announcer {
    pub(crate) fn new(formation: &Formation, registry: &Registry, formats: &Formats) -> Self {
        Self {
            node: formation.node.clone(),
            control: formation.members.control.clone(),
            members: formation.members.clone(),
            registry: registry.clone(),
            formats: formats.clone(),
            waiting: Arc::clone(&formation.waiting),
            announced: watch::Sender::default(),
            incarnation_rejected: Arc::default(),
        }
    }

    /// Runs until the node stops. After a restart, it first rules out that this node is a copy.
    pub(crate) async fn run(self) {
        if !self.registry.is_open() {
            let others = self.other_members();
            // A copy of a single node is a separate cluster, which cannot harm the original.
            while !others.is_empty() && self.has_twin().await {
                // The members fence this node once the twin has announced itself.
                self.is_cleared_by(&others, Instant::now()).await;
                if self.node.fatal.is_tripped() || self.node.stop.is_cancelled() {
                    return;
                }
                Backoff::Background.pause().await;
            }
            magpie_task::spawn(self.clone().clear(others));
        }
        self.announce().await;
    }

    /// Whether another process with this node's id answers at its former address. If that process
    /// was the last to use this data directory, this node is its clone, and is fenced.
    async fn has_twin(&self) -> bool {
        let local = self.node.local();
        let mut recorded = self.members.recorded().into_iter();
        let Some((_, _, address)) = recorded.find(|(node, ..)| *node == local.node) else {
            return false;
        };
        let reply = hello(
            &self.node.config,
            &address,
            &self.node.channels.stranger(&address),
            None,
        )
        .await;
        let found = reply.ok().map(|it| it.id());
        let Some(twin) = found.filter(|it| it.node == local.node && *it != local) else {
            return false;
        };
        if twin.incarnation == self.node.file.previous() {
            self.node.fenced(twin.incarnation);
        } else {
            self.waiting.say(&format!(
                "the node at {address} has this node's id: stop the one that runs on a copy"
            ));
        }
        true
    }

    fn other_members(&self) -> BTreeMap<NodeId, PeerChannel> {
        let members = self.members.addresses().into_iter();
        members
            .filter(|(node, _)| *node != self.node.id())
            .map(|(node, _)| (node, self.node.channels.to(node, Purpose::Control)))
            .collect()
    }

    /// Announces this incarnation, and again whenever another node rejects it.
    async fn announce(self) {
        let mut channels = HashMap::new();
        let mut retries = 0;
        loop {
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = tokio::time::sleep(Backoff::Prompt.after(retries, PAUSE_MAX)) => {}
            }
            retries = retries.saturating_add(1);
            if self.node.groups.control().is_none() {
                retries = 0;
                continue;
            }
            match self.announce_once(&mut channels).await {
                Some(ControlAnswer::Done) => {
                    self.announced.send_modify(|since| {
                        since.get_or_insert_with(Instant::now);
                    });
                    channels.clear();
                    tokio::select! {
                        () = self.node.stop.cancelled() => return,
                        () = self.incarnation_rejected.notified() => retries = 0,
                    }
                }
                Some(ControlAnswer::Fenced { newest }) => return self.node.fenced(newest),
                Some(ControlAnswer::Down) => return self.node.declared_down(),
                Some(ControlAnswer::Left) => return self.node.left(),
                // Not a member yet: a founder can get here before the cluster's first command is committed.
                Some(ControlAnswer::Refused(why)) => {
                    self.waiting.say(&format!("not announced: {why}"));
                    // That command follows soon, so the pause stays short.
                    retries = retries.min(3);
                }
                Some(
                    ControlAnswer::RoutesRefused { .. }
                    | ControlAnswer::Access(_)
                    | ControlAnswer::Unreadable(_),
                )
                | None => {}
            }
        }
    }

    /// After a restart, keeps this node out of all Raft groups until its data directory is known not to be a stale copy.
    ///
    /// A committed announcement proves that. While there is no leader to commit one, as when all nodes start at once, the node queries
    /// every member, and a majority must have no objection to this incarnation.
    async fn clear(self, others: BTreeMap<NodeId, PeerChannel>) {
        let mut announced = self.announced.subscribe();
        if others.is_empty() {
            // The cluster may have grown since a copy was made, and then only the seeds know.
            let seeds = self.node.seeds();
            let requests = seeds
                .iter()
                .map(|seed| self.is_cleared_at(self.node.channels.stranger(seed)));
            futures::future::join_all(requests).await;
        }
        let started = Instant::now();
        while !others.is_empty() && !self.node.fatal.is_tripped() {
            if self.is_cleared_by(&others, started).await {
                break;
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                _ = announced.wait_for(Option::is_some) => break,
                () = Backoff::Prompt.pause() => {}
            }
        }
        if !self.node.fatal.is_tripped() {
            self.registry.open();
        }
    }

    /// Runs one round of queries. A majority is enough once the remaining members have had half an election timeout to respond.
    async fn is_cleared_by(
        &self,
        others: &BTreeMap<NodeId, PeerChannel>,
        started: Instant,
    ) -> bool {
        let calls = others.iter().map(async |(node, channel)| {
            let is_cleared = self.is_cleared_at(channel.clone()).await;
            (is_cleared && self.agrees_with(*node).await).then_some(*node)
        });
        let answers = futures::future::join_all(calls).await.into_iter().flatten();
        let clearing: BTreeSet<NodeId> = answers.chain([self.node.id()]).collect();
        // An older release would let this node lead, although it serves nobody.
        if self.node.fatal.is_tripped() || self.formats.has_older_member().await {
            return false;
        }
        let voters = self
            .node
            .groups
            .control()
            .map(|group| group.members().voters);
        let voters = voters
            .filter(|voters| !voters.is_empty())
            .unwrap_or_else(|| {
                let all = others.keys().copied();
                all.chain([self.node.id()]).collect()
            });
        let is_majority = voters.intersection(&clearing).count() * 2 > voters.len();
        let is_complete = clearing.len() > others.len();
        is_majority && (is_complete || started.elapsed() > self.node.config.election_timeout / 2)
    }

    /// Whether `node` responds, and its replicas have the same history as this node's. An
    /// incarnation does not reveal a copy that was made since the node's last start.
    async fn agrees_with(&self, node: NodeId) -> bool {
        let comparing = self.registry.compare(&self.node.channels, node);
        matches!(
            tokio::time::timeout(self.node.config.for_call(JUDGE_WITHIN), comparing).await,
            Ok(Ok(()))
        )
    }

    /// Whether the node at `channel` responds, and has no objection to this incarnation. An objection fences this node.
    async fn is_cleared_at(&self, channel: PeerChannel) -> bool {
        let announcement = self.announcement();
        let request = proto::JudgeRequest {
            member: announcement.member,
            previous_counter: announcement.previous_counter,
            previous_nonce: announcement.previous_nonce,
        };
        let within = self.node.config.for_call(JUDGE_WITHIN);
        let reply = magpie_rpc::call(channel, request, Some(within)).await;
        let log = |cause: &_| {
            self.node
                .log_failure::<proto::JudgeRequest>(&"a member", cause)
        };
        let Ok(reply) = reply.inspect_err(log) else {
            return false;
        };
        match serde_json::from_slice(&reply.answer) {
            Ok(ControlAnswer::Fenced { newest }) => self.node.fenced(newest),
            Ok(ControlAnswer::Left) => self.node.left(),
            // These responses are no evidence of a stale copy.
            Ok(
                ControlAnswer::Done
                | ControlAnswer::Down
                | ControlAnswer::Refused(_)
                | ControlAnswer::RoutesRefused { .. }
                | ControlAnswer::Access(_)
                | ControlAnswer::Unreadable(_),
            ) => return true,
            Err(_) => {}
        }
        false
    }

    fn announcement(&self) -> proto::AnnounceRequest {
        let previous = self.node.file.previous();
        proto::AnnounceRequest {
            member: to_json(&self.node.member()).into(),
            previous_counter: previous.counter,
            previous_nonce: previous.nonce,
        }
    }

    /// Makes one attempt: locally if this node leads, otherwise through the first member or seed that forwards it.
    async fn announce_once(
        &self,
        channels: &mut HashMap<String, PeerChannel>,
    ) -> Option<ControlAnswer> {
        let control = self.node.groups.control()?;
        if self.formats.has_older_member().await {
            return None;
        }
        // A leader that no node can call never receives the next term.
        if control.is_leader() && !self.members.is_replaced(control) {
            let member = self.node.member();
            let previous = self.node.file.previous();
            let command = ControlCommand::Announce { member, previous };
            return self
                .control
                .propose(command)
                .await
                .ok()
                .map(|(_, answer)| answer);
        }
        // The only member is about to lead. A seed with its cluster id runs on a copy of its data, where this incarnation could supersede
        // the one that serves there.
        if control.members().all().eq([self.node.id()]) {
            return None;
        }
        let request = self.announcement();
        let others = self.members.addresses().into_iter();
        let others = others.filter(|(node, _)| *node != self.node.id());
        let others = others.map(|(node, address)| (address, self.members.hears(node)));
        let mut addresses = Vec::from_iter(others);
        for seed in self.node.seeds() {
            let is_new = addresses.iter().all(|(address, _)| *address != seed);
            if is_new && seed != self.node.config.cluster_advertise {
                addresses.push((seed, false));
            }
        }
        let config = &self.node.config;
        let call_within = config.for_round_trips(CALL_WITHIN, CALL_ROUND_TRIPS);
        for (address, is_heard) in addresses {
            // Only a member that responds gets the time to call back, or a stalled one would delay the start.
            let within = call_within + config.dial_back_within() * u32::from(is_heard);
            let channel = channels
                .entry(address.clone())
                .or_insert_with_key(|address| self.node.channels.stranger(address));
            let reply = magpie_rpc::call(channel.clone(), request.clone(), Some(within)).await;
            let log = |cause: &_| {
                self.node
                    .log_failure::<proto::AnnounceRequest>(&address, cause)
            };
            if let Ok(reply) = reply.inspect_err(log)
                && let Ok(answer) = serde_json::from_slice(&reply.answer)
            {
                return Some(answer);
            }
        }
        None
    }
}
