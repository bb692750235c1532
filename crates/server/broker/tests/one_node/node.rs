//! A node of a cluster of one, in this process.

use std::net::SocketAddr;
use std::time::Duration;

use magpie_audit::Audit;
use magpie_broker::{Config, Memory, Node};
use magpie_cluster::{Cluster, Events, Readiness};
use magpie_codec::Text;
use magpie_state::{ClientId, Epoch, PartitionId, Record};
use magpie_tests::scratch_dir;
use tempfile::TempDir;

/// Long enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Stops with the test.
pub(crate) struct TestNode {
    pub(crate) node: Node,
    pub(crate) cluster: Cluster,
    pub(crate) address: SocketAddr,
    _data_dir: TempDir,
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// With the default configuration, changed.
    pub(crate) async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        Self::start_limited(|_| {}, change).await
    }

    /// With that of the cluster changed, too.
    pub(crate) async fn start_limited(
        change_cluster: impl FnOnce(&mut magpie_cluster::Config),
        change: impl FnOnce(&mut Config),
    ) -> Self {
        Self::start_within(Memory::default(), change_cluster, change).await
    }

    /// With a budget for memory, too.
    pub(crate) async fn start_within(
        memory: Memory,
        change_cluster: impl FnOnce(&mut magpie_cluster::Config),
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let data_dir = scratch_dir();
        let (cluster, events) = cluster(&data_dir, change_cluster).await;
        let formed = tokio::time::timeout(PATIENCE, cluster.formed());
        formed.await.expect("a cluster of one forms by itself");
        let mut config = Config::default();
        config.listener.mqtt_listen = Some(([127, 0, 0, 1], 0).into());
        change(&mut config);
        let mut readiness = cluster.health.readiness();
        let audit = Audit::without_file("one");
        let node = Node::start(config, cluster.clone(), events, audit, memory).unwrap();
        let ready = readiness.wait_for(|it| *it == Readiness::Ready);
        tokio::time::timeout(PATIENCE, ready)
            .await
            .expect("a cluster of one is ready soon")
            .expect("the cluster lives");
        let listening = node.listen().expect("a free port");
        Self {
            node,
            cluster,
            address: listening.mqtt.expect("a configured listener"),
            _data_dir: data_dir,
        }
    }
}

impl TestNode {
    /// Waits until all partitions know their limits.
    pub(crate) async fn limited(&self) {
        let knows = |group: &magpie_cluster::GroupStatus| {
            let holds = group.holds.as_ref();
            holds.is_none_or(|holds| holds.sessions_max.is_some())
        };
        crate::until("limits that are known", || {
            self.cluster.status().groups.iter().all(knows)
        })
        .await;
    }

    /// Brings all partitions to data format 4 now. Their leaders would do so a moment after the start.
    pub(crate) async fn raised(&self) {
        let nothing = [Record::SetExpiry {
            client: ClientId(Text::from_static("")),
            epoch: Epoch::default(),
            session_expiry_s: 0,
        }];
        for partition in (0..self.cluster.partitions()).map(PartitionId) {
            self.cluster
                .shares
                .commit(partition, &nothing)
                .await
                .unwrap();
        }
    }

    /// Waits until the client has no connection any more.
    pub(crate) async fn gone(&self, id: &str) {
        let is_here = || self.node.clients().iter().any(|it| &*it.client.0 == id);
        crate::until("a client that is gone", || !is_here()).await;
    }

    /// Waits until the end of a connection is committed. An evicted one is [gone](Self::gone) earlier.
    pub(crate) async fn detached(&self, id: &'static str) {
        let client = ClientId(Text::from_static(id));
        let detaching = async {
            while let Some(session) = self.cluster.inspector.session(&client).await.unwrap()
                && session.attached.is_some()
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PATIENCE, detaching).await.expect(id);
    }
}

async fn cluster(
    data_dir: &TempDir,
    change: impl FnOnce(&mut magpie_cluster::Config),
) -> (Cluster, Events) {
    let mut config = magpie_cluster::Config {
        data_dir: data_dir.path().to_owned(),
        cluster_listen: "127.0.0.1:0".to_owned(),
        cluster_advertise: "127.0.0.1:0".to_owned(),
        direct_filters: vec!["direct/#".to_owned()],
        partitions: 3,
        ..magpie_cluster::Config::default()
    };
    // With the default timeouts, a node that a busy machine pauses closes its clients.
    config.settings.get_mut().heartbeat = Some(Duration::from_secs(1));
    config.derive_timeouts();
    change(&mut config);
    Cluster::start(config)
        .await
        .expect("a cluster of one starts")
}
