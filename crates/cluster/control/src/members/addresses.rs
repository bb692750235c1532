//! Finds members whose addresses have changed.
//!
//! The control state holds the address that each member last announced. If all nodes restart with new addresses, these are all stale, and
//! no leader exists to commit the new ones. A node that cannot reach some members therefore exchanges identity and address with its seeds
//! and with every address that it knows. Once a majority is connected, it elects a leader, and the nodes announce their addresses as after
//! any start.
//!
//! A member is identified by its id. Another node may have taken over its address, and then rejects the call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magpie_partitions::SecretMatch;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_rpc::PeerChannel;
use magpie_state::NodeId;
use magpie_state::control::Member;
use magpie_task::Backoff;
use tokio::time::Instant;

use super::Members;
use super::hello::{NodeInfo, hello};
use super::peers::Peers;
use crate::proto;
use crate::throttled_log::ThrottledLog;

/// The longest pause between discovery rounds.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The interval of the check for unreachable members, while there are none.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// After this long without a quorum, the node logs the unreachable members.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The newest known address of a member.
pub(super) struct KnownAddress {
    address: String,
    /// The counter of the incarnation that had this address.
    counter: u64,
    /// When the member last reported its address directly.
    met: Option<Instant>,
}

impl Peers {
    /// Records a second-hand address. Returns whether it is from a newer incarnation than the known one.
    fn told(&self, node: NodeId, counter: u64, address: &str) -> bool {
        let mut known = self.known.lock();
        let place = &mut known.peers.entry(node).or_default().address;
        let is_news = place.as_ref().is_none_or(|it| it.counter < counter);
        if is_news {
            *place = Some(KnownAddress {
                address: address.to_owned(),
                counter,
                met: place.as_ref().and_then(|it| it.met),
            });
        }
        is_news
    }

    /// Records an address that the member reported directly.
    fn met(&self, node: NodeId, counter: u64, address: &str) {
        self.known.lock().peers.entry(node).or_default().address = Some(KnownAddress {
            address: address.to_owned(),
            counter,
            met: Some(Instant::now()),
        });
    }

    /// A member's address, if it has reported one directly since `since`.
    fn met_since(&self, node: NodeId, since: Instant) -> Option<String> {
        let known = self.known.lock();
        let place = known.peers.get(&node)?.address.as_ref()?;
        (place.met? >= since).then(|| place.address.clone())
    }
}

impl Members {
    /// Uses an address from the control state, the identity file or another node, if it is from a newer incarnation.
    pub fn place(&self, node: NodeId, counter: u64, address: &str) {
        if self.peers.told(node, counter, address) {
            self.node.channels.move_to(node, address);
        }
    }

    /// Uses the address that an unreachable member reports directly. It overrides second-hand addresses.
    pub(crate) fn meet(&self, member: &Member) {
        let id = member.node_incarnation();
        // A member that still responds at its old address is not moved: the caller may run on a copy of its data directory.
        if self.control.has_ended(id) || !self.missing().contains_key(&member.id) {
            return;
        }
        let (counter, address) = (member.incarnation.counter, &member.cluster_addr);
        self.peers.met(member.id, counter, address);
        self.node.channels.move_to(member.id, address);
    }

    /// All known member addresses, for nodes that are searching for members.
    pub fn places(&self) -> Vec<proto::Place> {
        let known = self.peers.known.lock();
        let places = known.peers.iter().filter_map(|(node, peer)| {
            peer.address.as_ref().map(|place| proto::Place {
                node: node.0,
                life: place.counter,
                address: place.address.clone(),
            })
        });
        places.collect()
    }

    /// Searches for unreachable members until the node stops.
    pub(crate) async fn look_for_members(self) {
        let mut channels = BTreeMap::new();
        let mut retries = 0;
        let pause = |retries| Backoff::Background.after(retries, PAUSE_MAX);
        let mut missed = BTreeSet::new();
        let warned = ThrottledLog::default();
        loop {
            let missing = match self.node.groups.control() {
                Some(_) => self.missing(),
                None => BTreeMap::new(),
            };
            if missing.is_empty() {
                channels.clear();
            } else {
                tokio::select! {
                    () = self.node.stop.cancelled() => return,
                    () = self.ask_around(&mut channels) => {}
                }
                // Warns only after several rounds, because all members look unreachable to a node that has just stalled.
                // Below the floor, the log has a better explanation.
                if pause(retries) == PAUSE_MAX && !self.node.file.is_below_floor() {
                    self.warn_of(&missing, &warned);
                }
            }
            let missing: BTreeSet<NodeId> = missing.into_keys().collect();
            retries = match missing.is_empty() || missing != missed {
                true => 0,
                false => retries.saturating_add(1),
            };
            let pause = match missing.is_empty() {
                true => magpie_task::tick(LOOK_EVERY),
                false => tokio::time::sleep(pause(retries)),
            };
            missed = missing;
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = pause => {}
            }
        }
    }

    /// Searches for a member that is presumed gone, and returns its address if it responds.
    pub(crate) async fn find(&self, node: NodeId) -> Option<String> {
        let (asked, mut channels) = (Instant::now(), BTreeMap::new());
        // The first round may learn an address from other nodes; the second round tries it.
        for _ in 0..2 {
            self.ask_around(&mut channels).await;
            let found = match self.hears(node) {
                true => self.node.channels.directory().address(node),
                false => self.peers.met_since(node, asked),
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// One discovery round: exchanges identity and address with the nodes at all known addresses.
    async fn ask_around(&self, channels: &mut BTreeMap<String, PeerChannel>) {
        let recorded = self.recorded().into_iter();
        let mut addresses: BTreeSet<String> = recorded.map(|(_, _, address)| address).collect();
        addresses.extend(self.addresses().into_iter().map(|(_, address)| address));
        addresses.extend(self.node.seeds());
        addresses.remove(&self.node.config.cluster_advertise);
        channels.retain(|address, _| addresses.contains(address));
        for address in addresses {
            channels
                .entry(address)
                .or_insert_with_key(|address| self.node.channels.stranger(address));
        }
        let here = self.node.member();
        let questions = channels
            .iter()
            .map(|(address, channel)| hello(&self.node.config, address, channel, Some(&here)));
        for said in futures::future::join_all(questions).await {
            // A separate copy of this cluster has its id and a member's id, but does not know this node.
            if let Ok(said) = said
                && said.cluster == self.node.file.cluster()
                && !said.is_caller_unknown
            {
                self.learn_from(&said);
            }
        }
    }

    fn learn_from(&self, said: &NodeInfo) {
        self.meet(&said.member);
        let missing = self.missing();
        for place in &said.places {
            if missing.contains_key(&NodeId(place.node)) {
                self.place(NodeId(place.node), place.life, &place.address);
            }
        }
    }

    /// The other members that have not answered a recent ping, with their addresses.
    fn missing(&self) -> BTreeMap<NodeId, String> {
        let mut missing: BTreeMap<NodeId, String> = self.addresses().into_iter().collect();
        missing.retain(|node, _| *node != self.node.id() && !self.hears(*node));
        missing
    }

    /// The unreachable members as text, for the readiness reason.
    pub(crate) fn missing_names(&self) -> String {
        self.named(&self.missing())
    }

    fn named(&self, missing: &BTreeMap<NodeId, String>) -> String {
        let name = |(node, address): (&NodeId, &String)| {
            let known = self
                .control
                .state(|state| Some(state.members().get(node)?.name.clone()));
            let name = known.unwrap_or_else(|| node.to_string());
            match self.secrets_of(*node).0 {
                Some(SecretMatch::Refused) => {
                    format!("{name} ({address}, which refuses this node's cluster secret)")
                }
                _ => format!("{name} ({address})"),
            }
        };
        missing.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    fn warn_of(&self, missing: &BTreeMap<NodeId, String>, warned: &ThrottledLog) {
        let since = self.node.leaders.confirmed_ago(CONTROL);
        if since.unwrap_or_else(|| self.node.started.elapsed()) > WARN_AFTER {
            warned.warn(&format!(
                "no majority of the cluster: no answer from {}; if these nodes are running, they have a different secret or new addresses, which at least \
                 one node needs among its seeds",
                self.named(missing)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    #[tokio::test(start_paused = true)]
    async fn the_address_of_the_latest_life_counts() {
        let peers = Peers::new(Duration::ZERO);
        assert!(peers.told(NODE, 3, "old:1"));
        assert!(!peers.told(NODE, 3, "other:1"));
        assert!(peers.told(NODE, 4, "new:1"));
        assert!(!peers.told(NODE, 3, "old:1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_met_where_it_says_itself() {
        let peers = Peers::new(Duration::ZERO);
        let start = Instant::now();
        peers.told(NODE, 9, "copy:1");
        assert_eq!(peers.met_since(NODE, start), None);
        peers.met(NODE, 8, "new:1");
        assert_eq!(peers.met_since(NODE, start).as_deref(), Some("new:1"));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(peers.met_since(NODE, Instant::now()), None);
    }
}
