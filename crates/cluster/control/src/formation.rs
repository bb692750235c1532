//! Cluster formation: a node with an empty data directory forms a cluster with the other seeds, or joins the cluster of a seed.
//!
//! ```text
//! blank --- no seeds ------------------------------------> founding record on disk, alone
//!   |------ all seeds blank, same list, distinct nodes
//!   |          lowest id: generates the cluster id ------> founding record on disk, sent to the others
//!   |          others: get the record from it or a seed --> founding record on disk
//!   '------ a seed has a cluster that does not name us ---> join committed there -> cluster on disk
//! founding record on disk -> control group -> (blank?) initialized with the founders -> Form committed
//! ```
//! A node with the setting `cluster_id` only joins, and blank nodes that have it as a seed form no cluster either.
//!
//! Each step is on disk before the next begins, so a restart resumes where it stopped. Any founder may safely initialize the group: all
//! write the same first entry, and a founder that has lost its data has a different identity.

pub(crate) mod announce;
pub(crate) mod foreign_seeds;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magpie_failpoint::fail_point;
use magpie_router::NODES_MAX;
use magpie_rpc::{PeerChannel, Purpose};
use magpie_state::control::{Member, Settings};
use magpie_state::{ClusterId, NodeId, Version};
use magpie_task::{Backoff, OpaqueArc};

use crate::follow::Follower;
use crate::identity_file::{Founding, draw};
use crate::members::Members;
use crate::members::hello::{HELLO_WITHIN, NoReply, NodeInfo};
use crate::placement::voter_count;
use crate::proto;
use crate::proto::{cluster_of, to_json};
use crate::this_node::ThisNode;
use crate::throttled_log::ThrottledLog;

const LOG: &str = "magpie_cluster::control::formation";

/// The longest pause between rounds.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A join waits for a commit, perhaps through an election.
const JOIN_WITHIN: Duration = Duration::from_secs(12);

/// The next step after querying the seeds.
enum Next {
    Wait(String),
    Join(String),
    TakeOn(Founding),
    /// Found a cluster of these members, with the newest data format that all of them can read.
    Found(Vec<Member>, Version),
}

/// Finds this node's cluster.
#[derive(Clone)]
pub(crate) struct Formation {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) members: Members,
    pub(crate) follower: Follower,
    /// Logs what the node is waiting for.
    pub(crate) waiting: Arc<ThrottledLog>,
    /// Held while this node adopts a cluster, which it does only once.
    pub(crate) adoption_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Formation {
    pub(crate) fn new(follower: Follower) -> Self {
        Self {
            node: follower.node.clone(),
            members: follower.members.clone(),
            follower,
            waiting: Arc::default(),
            adoption_lock: Arc::default(),
        }
    }

    /// Runs until the cluster is known and, on a founder, until the control group is initialized.
    pub(crate) async fn find_cluster(self) {
        let work = async {
            if self.node.file.cluster().is_none() {
                self.form_or_join().await;
            }
            if let Some(founding) = self.node.file.founding() {
                self.initialize_control(&founding).await;
            }
        };
        tokio::select! {
            () = self.node.stop.cancelled() => {}
            () = work => {}
        }
    }

    async fn form_or_join(&self) {
        let seeds = self.node.seeds();
        let channels: BTreeMap<String, PeerChannel> = seeds
            .iter()
            .map(|seed| (seed.clone(), self.node.channels.stranger(seed)))
            .collect();
        let mut retries = 0;
        while self.node.file.cluster().is_none() {
            let next = if seeds.is_empty() {
                Next::Found(vec![self.node.member()], self.node.newest())
            } else {
                let questions = channels
                    .iter()
                    .map(|(seed, channel)| self.members.ask_seed(seed, channel));
                let answers = futures::future::join_all(questions).await;
                let mut said = Vec::new();
                let mut silent = Vec::new();
                for (seed, answer) in seeds.iter().zip(answers) {
                    match answer {
                        Ok(answer) => said.push(answer),
                        Err(NoReply { why, .. }) => silent.push(format!("{seed} ({why})")),
                    }
                }
                self.judge(&seeds, said, &silent)
            };
            let outcome = match next {
                Next::Wait(why) => Err(why),
                Next::Join(seed) => self.join_through(&seed, &channels[&seed]).await,
                Next::TakeOn(founding) => self.take_on_founding(founding).await,
                Next::Found(members, version) => self.found(members, version).await,
            };
            match outcome {
                Ok(()) => return,
                Err(why) => self.waiting.say(&why),
            }
            tokio::time::sleep(Backoff::Background.after(retries, PAUSE_MAX)).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Decides from the seeds' replies whether to wait, join or found a cluster.
    fn judge(&self, seeds: &[String], mut said: Vec<NodeInfo>, silent: &[String]) -> Next {
        let this = self.node.id();
        // A survivor of the cluster that a restore has replaced may still run at a seed's address.
        let replaced: Vec<_> = said.iter().flat_map(|it| it.replaced.clone()).collect();
        said.retain(|said| said.cluster.is_none_or(|it| !replaced.contains(&it)));
        if let Some(required) = self.node.config.required_cluster() {
            if said.iter().all(|said| said.cluster != Some(required)) {
                return Next::Wait(no_seed_in(required, &said, silent));
            }
            said.retain(|said| said.cluster == Some(required));
        }
        if let Some(older) = said.iter().find(|it| it.newest < Version::FLOOR) {
            return Next::Wait(format!(
                "{} runs a release before {}, which cannot run beside this one: upgrade it first",
                older.seed,
                Version::FLOOR_RELEASE
            ));
        }
        for said in &said {
            if let Some(founding) = &said.founding
                && founding.members.iter().any(|member| member.id == this)
            {
                return Next::TakeOn(founding.clone());
            }
        }
        let clusters: BTreeSet<ClusterId> = said.iter().filter_map(|said| said.cluster).collect();
        if clusters.len() > 1 {
            return Next::Wait(String::from(
                "the seeds belong to different clusters: correct the list of seeds, or keep one cluster running, stop all nodes of the others, and move their data directories away",
            ));
        }
        if let Some(with_data) = said.iter().find(|said| said.cluster.is_some()) {
            return Next::Join(with_data.seed.clone());
        }
        if let Some((seed, required)) = said
            .iter()
            .find_map(|it| Some((&it.seed, it.required_cluster?)))
        {
            return Next::Wait(format!(
                "{seed} waits for cluster {required} (cluster_id), so no new cluster is formed: check that the data directories are mounted"
            ));
        }
        if seeds.len() > NODES_MAX {
            return Next::Wait(format!(
                "a cluster has at most {NODES_MAX} nodes: shorten the list of seeds"
            ));
        }
        if !silent.is_empty() {
            return Next::Wait(format!(
                "waiting for seeds to answer: {}. A new cluster forms when all its seeds run; if they do, check their cluster_listen and the firewall",
                silent.join(", ")
            ));
        }
        if let Some(other) = said.iter().find(|said| said.seeds != seeds) {
            return Next::Wait(format!(
                "{} was started with another list of seeds",
                other.seed
            ));
        }
        let version = said.iter().map(|said| said.newest).min();
        let members: BTreeMap<NodeId, Member> = said
            .into_iter()
            .map(|said| (said.member.id, said.member))
            .collect();
        if members.len() != seeds.len() {
            return Next::Wait(String::from(
                "two seeds are the same node: correct the list of seeds",
            ));
        }
        let advertised = &self.node.config.cluster_advertise;
        if !seeds.contains(advertised) || !members.contains_key(&this) {
            return Next::Wait(format!(
                "the advertised address {advertised} is not among the seeds: waiting for the seeds to form a cluster"
            ));
        }
        match members.first_key_value() {
            Some((lowest, _)) if *lowest == this => {
                let members = members.into_values().collect();
                Next::Found(members, version.unwrap_or_default())
            }
            Some((_, lowest)) => {
                Next::Wait(format!("waiting for {} to form the cluster", lowest.name))
            }
            None => Next::Wait(String::from("no seeds")),
        }
    }

    /// Founds a cluster with a random id and this node's settings.
    async fn found(&self, members: Vec<Member>, version: Version) -> Result<(), String> {
        let config = &self.node.config;
        let draw = || draw().map_err(|error| error.to_string());
        let founding = Founding {
            cluster: ClusterId(u128::from(draw()?) << 64 | u128::from(draw()?)),
            settings: Settings {
                partitions: config.partitions,
                replication_factor: config.replication_factor,
                direct_filters: config.direct_filters.clone(),
            },
            members,
            version,
        };
        tracing::info!(target: LOG, cluster = %founding.cluster, nodes = founding.members.len(), "forming a cluster");
        self.take_on_founding(founding).await
    }

    /// Writes the founding record and starts the control group. Does nothing if the node is already in that cluster, and fails if it is in
    /// another.
    pub(crate) async fn take_on_founding(&self, founding: Founding) -> Result<(), String> {
        // The founder's call may time out while the disk is slow. The node would then have the record, and never start the group.
        let this = self.clone();
        let task = magpie_task::spawn(async move { this.adopt(founding).await });
        task.await.map_err(|error| error.to_string())?
    }

    async fn adopt(&self, founding: Founding) -> Result<(), String> {
        let _one = self.adoption_lock.lock().await;
        match self.node.file.cluster() {
            Some(cluster) if cluster == founding.cluster => return Ok(()),
            Some(cluster) => return Err(format!("this node belongs to cluster {cluster}")),
            None => {}
        }
        if founding
            .members
            .iter()
            .all(|member| member.id != self.node.id())
        {
            return Err(format!("node {} is not among the founders", self.node.id()));
        }
        if founding.version > self.node.newest() {
            return Err(founding.version.refuses(self.node.newest()));
        }
        let file = self.node.file.clone();
        let cluster = founding.cluster;
        self.take_on(cluster, move || file.set_founding(founding))
            .await
    }

    async fn join_through(&self, seed: &str, channel: &PeerChannel) -> Result<(), String> {
        let request = proto::JoinRequest {
            member: to_json(&self.node.member()).into(),
        };
        let reply = magpie_rpc::call(channel.clone(), request, Some(JOIN_WITHIN)).await;
        let reply = reply.map_err(|cause| format!("cannot join through {seed}: {cause}"))?;
        if !reply.refused.is_empty() {
            return Err(format!("cannot join: {}", reply.refused));
        }
        let cluster = cluster_of(&reply.cluster).ok_or("no cluster id in the answer")?;
        let addresses = reply.addresses.into_iter();
        let addresses: Vec<_> = addresses
            .map(|known| (NodeId(known.node), known.address))
            .collect();
        let version = Version(reply.version);
        let _one = self.adoption_lock.lock().await;
        if self.node.file.cluster().is_some() {
            return Ok(());
        }
        fail_point!("join.answered", [seed]);
        tracing::info!(target: LOG, %cluster, through = seed, "joining a cluster");
        let file = self.node.file.clone();
        self.take_on(cluster, move || {
            file.set_joined(cluster, addresses, version)
        })
        .await
    }

    /// Persists the cluster id before any request is sent with it, then starts the control group.
    async fn take_on(
        &self,
        cluster: ClusterId,
        write: impl FnOnce() -> Result<(), magpie_storage::Error> + Send + 'static,
    ) -> Result<(), String> {
        if let Some(required) = self
            .node
            .config
            .required_cluster()
            .filter(|it| *it != cluster)
        {
            return Err(format!(
                "this node joins only cluster {required} (cluster_id)"
            ));
        }
        let written = magpie_task::spawn_blocking(write).await;
        written
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
        self.node.identity.join(cluster);
        self.follower.start_control().await.map_err(|fatal| {
            let why = fatal.to_string();
            // The cluster id is already on disk, so only a restart can retry.
            self.node.fatal.trip(fatal);
            why
        })
    }

    /// Initializes the control group: at once on the founder with the lowest id, and after a delay on the others.
    async fn initialize_control(&self, founding: &Founding) {
        let Some(control) = self.node.groups.control() else {
            return;
        };
        let ids: BTreeSet<NodeId> = founding.members.iter().map(|member| member.id).collect();
        let count = voter_count(ids.len(), founding.settings.replication_factor);
        let voters: BTreeSet<NodeId> = ids.iter().copied().take(count).collect();
        if !voters.contains(&self.node.id()) {
            return;
        }
        if ids.first() == Some(&self.node.id()) {
            self.tell_founders(founding).await;
        } else {
            tokio::time::sleep(self.node.config.election_timeout * 3).await;
        }
        while control.members().voters.is_empty() {
            if let Err(error) = control.initialize(&voters).await {
                self.waiting
                    .say(&format!("cannot initialize the control group: {error}"));
                Backoff::Background.pause().await;
            }
        }
    }

    /// Sends the founding record to the other founders. Returns when all have it on disk, or a majority has after two election timeouts.
    async fn tell_founders(&self, founding: &Founding) {
        let request = proto::FoundRequest {
            founding: founding.to_bytes().into(),
            seeds: self.node.seeds(),
        };
        let mut open: BTreeMap<NodeId, PeerChannel> = founding
            .members
            .iter()
            .filter(|member| member.id != self.node.id())
            .map(|member| {
                (
                    member.id,
                    self.node.channels.to(member.id, Purpose::Control),
                )
            })
            .collect();
        let told = tokio::time::Instant::now();
        loop {
            let has_majority = open.len() * 2 < founding.members.len();
            let is_late = told.elapsed() > self.node.config.election_timeout * 2;
            let is_done = self
                .node
                .groups
                .control()
                .is_some_and(|group| !group.members().voters.is_empty());
            if open.is_empty() || is_done || (has_majority && is_late) {
                return;
            }
            let calls = open.iter().map(async |(node, channel)| {
                let call = magpie_rpc::call(channel.clone(), request.clone(), Some(HELLO_WITHIN));
                let log = |cause: &_| self.node.log_failure::<proto::FoundRequest>(node, cause);
                (*node, call.await.inspect_err(log).is_ok())
            });
            for (node, has_it) in futures::future::join_all(calls).await {
                if has_it {
                    open.remove(&node);
                }
            }
            if !open.is_empty() {
                let names: Vec<_> = open.keys().map(ToString::to_string).collect();
                self.waiting
                    .say(&format!("waiting for founders: {}", names.join(", ")));
                Backoff::Background.pause().await;
            }
        }
    }
}

/// Why a blank node cannot join the cluster that its settings require.
fn no_seed_in(required: ClusterId, said: &[NodeInfo], silent: &[String]) -> String {
    let answers = said.iter().map(|said| match said.cluster {
        Some(cluster) => format!("{} (cluster {cluster})", said.seed),
        None => format!("{} (no cluster)", said.seed),
    });
    let seeds: Vec<String> = answers.chain(silent.iter().cloned()).collect();
    format!(
        "the data directory holds no cluster, and no seed belongs to cluster {required} (cluster_id): {}. Check that the data directories are \
         mounted; after a restore, set cluster_id to the new id",
        seeds.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::voter_count;

    #[test]
    fn voters_are_odd_but_for_two_nodes() {
        let counts = |factor| Vec::from_iter((0..9).map(|it| voter_count(it, factor)));
        assert_eq!(counts(3), [0, 1, 2, 3, 3, 5, 5, 5, 5]);
        assert_eq!(counts(6), counts(3));
        assert_eq!(counts(7), [0, 1, 2, 3, 3, 5, 5, 7, 7]);
    }
}
