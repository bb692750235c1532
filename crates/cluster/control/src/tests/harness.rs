//! Whole nodes without clients, each on a runtime of its own, over loopback, with real files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use magpie_history::StoreFiles;
use magpie_partitions::groups::{Extension, Groups};
use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::leaders::Leaders;
use magpie_partitions::replica_task::Partition;
use magpie_partitions::{Config, Event, Fatal, Partitions, Readiness, StartError};
use magpie_raft::{Members, RawAccess};
use magpie_rpc::{Channels, Directory, Guard, Identity, Secret};
use magpie_state::control::{ControlState, MemberState};
use magpie_state::{NodeId, NodeIncarnation, PartitionId, Version};
use magpie_storage::{DataDir, Log, Options, PayloadDir, RealDisk, SledStore};
use magpie_tests::{free_ports, scratch_dir};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::identity_file::IdentityFile;
use crate::{Archives, ControlParts, ControlPlane};

/// Nothing here takes longer, even on a busy machine.
pub(super) const SOON: Duration = Duration::from_secs(120);

/// These nodes have no history rule and no sink.
struct NoArchives;

impl Archives for NoArchives {
    fn start(&self, _: Partition, _: RawAccess, _: StoreFiles) -> Extension {
        Arc::new(())
    }

    fn holes(&self, _: PartitionId) -> Option<Vec<crate::Hole>> {
        Some(Vec::new())
    }

    fn can_fill(&self, _: PartitionId, _: Option<&crate::Hole>) -> bool {
        false
    }

    fn file_bytes(&self, _: PartitionId) -> u64 {
        0
    }

    fn is_complete(&self, _: PartitionId, _: Option<NodeId>, _: bool) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }
}

/// One running node.
pub(super) struct Node {
    pub(super) plane: ControlPlane,
    pub(super) groups: Groups,
    pub(super) leaders: Leaders,
    pub(super) fatal: FatalSwitch,
    pub(super) identity_file: IdentityFile,
    pub(super) events: mpsc::Receiver<Event>,
    runtime: Runtime,
    log: Log,
}

impl Node {
    pub(super) fn id(&self) -> NodeId {
        self.plane.node.id()
    }

    pub(super) fn is_ready(&self) -> bool {
        *self.plane.health.readiness().borrow() == Readiness::Ready
    }

    pub(super) fn why_not(&self) -> String {
        match &*self.plane.health.readiness().borrow() {
            Readiness::Ready => String::from("ready"),
            Readiness::NotReady(why) => why.clone(),
        }
    }

    pub(super) fn state<R>(&self, read: impl FnOnce(&ControlState) -> R) -> R {
        self.plane.control.state(read)
    }

    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime
            .block_on(async { tokio::time::timeout(SOON, work).await.unwrap() })
    }

    /// Whether nothing is asked of the broker for so long.
    pub(super) fn no_event_for(&mut self, time: Duration) -> bool {
        let next = async { tokio::time::timeout(time, self.events.recv()).await };
        self.runtime.block_on(next).is_err()
    }

    pub(super) fn fatal(&self) -> Fatal {
        self.block_on(self.fatal.tripped())
    }
}

/// Some nodes with their directories and addresses, by number.
pub(super) struct Nodes {
    pub(super) running: BTreeMap<u64, Node>,
    seeds: Vec<u64>,
    ports: BTreeMap<u64, u16>,
    dirs: BTreeMap<u64, tempfile::TempDir>,
    /// What the nodes that are started from now on can read.
    pub(super) newest: Version,
    pub(super) upgrade_after: Duration,
    pub(super) down_after: Duration,
    pub(super) replication_factor: u8,
    pub(super) zone: Option<&'static str>,
    pub(super) cluster_id: Option<String>,
}

pub(super) const PARTITIONS: u16 = 4;

impl Nodes {
    /// None yet; the nodes with these numbers will be the seeds.
    pub(super) fn new(seeds: &[u64]) -> Self {
        Self {
            running: BTreeMap::new(),
            seeds: seeds.to_vec(),
            ports: BTreeMap::new(),
            dirs: BTreeMap::new(),
            newest: Version::NEWEST,
            upgrade_after: Config::default().upgrade_after,
            down_after: Duration::from_secs(6),
            replication_factor: 3,
            zone: None,
            cluster_id: None,
        }
    }

    /// For nodes started from now on.
    pub(super) fn set_seeds(&mut self, seeds: &[u64]) {
        self.seeds = seeds.to_vec();
    }

    /// Three nodes that are ready.
    pub(super) fn three() -> Self {
        let mut nodes = Self::new(&[1, 2, 3]);
        for number in 1..=3 {
            nodes.start(number);
        }
        nodes.all_ready();
        nodes
    }

    pub(super) fn address(&mut self, number: u64) -> String {
        let port = self.ports.entry(number).or_insert_with(|| free_ports(1));
        format!("127.0.0.1:{port}")
    }

    /// Gives each of these nodes, which do not run, the address that the next one had, and the last one a new one.
    pub(super) fn move_on(&mut self, numbers: &[u64]) {
        for (at, number) in numbers.iter().enumerate() {
            let next = numbers.get(at + 1).map(|next| self.ports[next]);
            self.ports
                .insert(*number, next.unwrap_or_else(|| free_ports(1)));
        }
    }

    pub(super) fn dir(&mut self, number: u64) -> PathBuf {
        let dir = self.dirs.entry(number);
        dir.or_insert_with(scratch_dir).path().to_owned()
    }

    fn config(&mut self, number: u64) -> Config {
        let seeds = self.seeds.clone();
        Config {
            node_name: format!("node-{number}"),
            zone: self.zone.map(String::from),
            cluster_advertise: self.address(number),
            seeds: seeds.into_iter().map(|seed| self.address(seed)).collect(),
            cluster_id: self.cluster_id.clone(),
            cluster_secret: Some(String::from("secret")),
            newest: self.newest,
            upgrade_after: self.upgrade_after,
            partitions: PARTITIONS,
            replication_factor: self.replication_factor,
            heartbeat: Duration::from_millis(100),
            // A busy machine's pauses are shorter than these.
            election_timeout: Duration::from_secs(1),
            quorum_lost_after: Duration::from_millis(1200),
            down_after: self.down_after,
            ..Config::default()
        }
    }

    pub(super) fn start(&mut self, number: u64) {
        self.try_start(number).unwrap();
    }

    pub(super) fn try_start(&mut self, number: u64) -> Result<(), StartError> {
        let dir = self.dir(number);
        let config = Arc::new(self.config(number));
        let data_dir = Arc::new(DataDir::open(&dir, config.newest.0).unwrap());
        let identity_file = IdentityFile::open(data_dir)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let options = Options {
            segment_bytes: 1 << 20,
            ..Options::default()
        };
        let (log, _) = Log::open(dir.join("log"), options, RealDisk).unwrap();
        let stores = magpie_raft::Stores {
            rows: Arc::new(SledStore::open(dir.join("db"), 1 << 20).unwrap()),
            payloads: PayloadDir::new(dir.join("payloads"), RealDisk),
        };
        let identity = Identity::knowing(
            config.newest,
            identity_file.node(),
            identity_file.incarnation(),
            Secret::new(b"secret"),
        );
        let guard = Guard::new(Arc::clone(&identity));
        let local = NodeIncarnation {
            node: identity.node,
            incarnation: identity.incarnation,
        };
        let channels = Channels::new(Arc::clone(&identity), Directory::default());
        let partitions = Partitions::new(local, Arc::clone(&config), channels, Default::default());
        let groups = partitions.groups.clone();
        let leaders = partitions.leaders.clone();
        let fatal = FatalSwitch::default();
        let (events, received) = mpsc::channel(16);
        let parts = ControlParts {
            partitions: partitions.clone(),
            identity_file: identity_file.clone(),
            identity,
            guard,
            tls: None,
            log: log.clone(),
            stores,
            feed_of: Arc::new(|_| (Arc::new(()), Arc::new(u64::MAX.into()))),
            archives: Box::new(NoArchives),
            events,
            fatal: fatal.clone(),
        };
        let control = runtime.block_on(async {
            let (control, handlers) = Box::pin(ControlPlane::start(parts)).await?;
            let listener = TcpListener::bind(&config.cluster_advertise).await.unwrap();
            magpie_task::spawn(magpie_rpc::serve(
                listener.into(),
                None,
                partitions.serve(handlers),
                Default::default(),
            ));
            Ok::<_, StartError>(control)
        })?;
        let node = Node {
            plane: control,
            groups,
            leaders,
            fatal,
            identity_file,
            events: received,
            runtime,
            log,
        };
        self.running.insert(number, node);
        Ok(())
    }

    /// Opens the data directory of a node that does not run, as a start does.
    pub(super) fn open(&mut self, number: u64) -> Result<DataDir, magpie_storage::Error> {
        DataDir::open(self.dir(number), self.newest.0)
    }

    /// Ends a node as a crash of its process would.
    pub(super) fn kill(&mut self, number: u64) {
        let node = self.running.remove(&number).unwrap();
        drop((node.plane, node.groups, node.identity_file));
        node.runtime.shutdown_timeout(SOON);
        node.log.close();
    }

    /// Kills a node and empties its data directory; its address stays.
    pub(super) fn wipe(&mut self, number: u64) {
        self.kill(number);
        self.dirs.remove(&number);
    }

    pub(super) fn node(&self, number: u64) -> &Node {
        &self.running[&number]
    }

    /// A copy of a stopped node's directory as it is now.
    pub(super) fn back_up(&mut self, number: u64) -> tempfile::TempDir {
        let copy = scratch_dir();
        copy_dir(&self.dir(number), copy.path());
        copy
    }

    /// Puts a copy in place of a stopped node's directory.
    pub(super) fn restore(&mut self, number: u64, copy: tempfile::TempDir) {
        self.dirs.insert(number, copy);
    }

    pub(super) fn ids(&self) -> BTreeSet<NodeId> {
        self.running.values().map(Node::id).collect()
    }

    /// Waits until every running node may accept clients.
    pub(super) fn all_ready(&self) {
        let why = || -> Vec<String> {
            let all = self.running.values();
            all.map(Node::why_not).collect()
        };
        eventually(why, || {
            self.running.values().all(Node::is_ready).then_some(())
        });
    }

    /// Waits until a node is not ready for a reason that contains `text`.
    pub(super) fn not_ready(&self, number: u64, text: &str) {
        let why = || self.node(number).why_not();
        eventually(why, || why().contains(text).then_some(()));
    }

    /// The control group's leader.
    pub(super) fn control_leader(&self) -> u64 {
        eventually(
            || "no control leader",
            || {
                let mut all = self.running.iter();
                let leads =
                    |node: &Node| node.groups.control().is_some_and(|group| group.is_leader());
                all.find(|(_, node)| leads(node)).map(|(number, _)| *number)
            },
        )
    }

    /// Waits until every partition's group consists of exactly these nodes, as voters, and runs nowhere else.
    pub(super) fn replicated_on(&self, nodes: &BTreeSet<NodeId>) {
        let members = || {
            let all = self.running.values();
            all.map(|node| (node.id(), node.plane.status().groups))
                .collect::<Vec<_>>()
        };
        eventually(members, || {
            let all_have = (0..PARTITIONS).map(PartitionId).all(|partition| {
                let mut all = self.running.values();
                all.all(|node| match node.groups.partition(partition) {
                    Some(group) => are(&group.members(), nodes),
                    None => !nodes.contains(&node.id()),
                })
            });
            all_have.then_some(())
        });
    }

    /// Waits until all running nodes know these members, all of them up.
    pub(super) fn know(&self, members: &BTreeSet<NodeId>) {
        eventually(
            || "members",
            || {
                let mut all = self.running.values();
                let knows = |node: &Node| {
                    node.state(|state| {
                        state.members().keys().eq(members.iter())
                            && state
                                .members()
                                .values()
                                .all(|member| member.state == MemberState::Up)
                    })
                };
                all.all(knows).then_some(())
            },
        );
    }
}

/// Whether these nodes are the members, all of them vote, and no change is under way.
pub(super) fn are(members: &Members, nodes: &BTreeSet<NodeId>) -> bool {
    members.voters == *nodes && members.learners.is_empty() && !members.is_joint
}

fn copy_dir(from: &Path, to: &Path) {
    for file in std::fs::read_dir(from).unwrap() {
        let (file, name) = file.map(|file| (file.path(), file.file_name())).unwrap();
        if file.is_dir() {
            std::fs::create_dir(to.join(&name)).unwrap();
            copy_dir(&file, &to.join(&name));
        } else {
            std::fs::copy(&file, to.join(&name)).unwrap();
        }
    }
}

/// Polls until there is an answer.
pub(super) fn eventually<T, W: std::fmt::Debug>(
    what: impl Fn() -> W,
    mut ask: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        assert!(start.elapsed() < SOON, "never came: {:?}", what());
        std::thread::sleep(Duration::from_millis(10));
    }
}
