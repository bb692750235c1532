//! A leader that never answers.

use std::net::TcpListener;
use std::pin::pin;
use std::time::Duration;

use magpie_partitions::{Partitions, group_of};
use magpie_raft::GroupId;
use magpie_rpc::{Channels, Directory, Identity, Secret};
use magpie_state::{ClusterId, Incarnation, NodeId, NodeIncarnation, PartitionId};
use tokio::time::timeout;

/// What node 1 knows of a leader that accepts connections and never answers. For tests whose clock is paused.
pub(crate) struct SilentLeader {
    pub(crate) partitions: Partitions,
    group: GroupId,
    _listener: TcpListener,
}

impl SilentLeader {
    pub(crate) fn of(partition: PartitionId) -> Self {
        let local = NodeIncarnation {
            node: NodeId(1),
            incarnation: Incarnation {
                counter: 1,
                nonce: 1,
            },
        };
        let identity = Identity::new(local.node, local.incarnation, Secret::new(b"secret"));
        assert!(identity.join(ClusterId(7)));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let directory = Directory::default();
        directory.set(NodeId(2), listener.local_addr().unwrap().to_string());
        let channels = Channels::new(identity, directory);
        let partitions = Partitions::new(local, Default::default(), channels, Default::default());
        let group = group_of(partition);
        partitions.leaders.hint(group, NodeId(2));
        Self {
            partitions,
            group,
            _listener: listener,
        }
    }

    /// Checks that `call` waits for this leader, and that it ends when another one is elected.
    pub(crate) async fn replace_during<T>(&self, call: impl Future<Output = T>) -> T {
        /// Longer than a pause between two tries, far shorter than any timeout.
        const MOMENT: Duration = Duration::from_millis(100);
        let mut call = pin!(call);
        assert!(timeout(MOMENT, &mut call).await.is_err(), "it did not wait");
        self.partitions.leaders.hint(self.group, NodeId(3));
        let ended = timeout(MOMENT, call).await;
        ended.expect("it still waits for the old leader")
    }
}
