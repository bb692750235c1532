//! Leaders that answer late, or never.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::future::pending;
use std::net::TcpListener;
use std::pin::pin;
use std::time::Duration;

use magpie_rpc::{Directory, Identity, Secret};
use magpie_state::{ClusterId, Incarnation, NodeIncarnation};
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::proto;

const PARTITION: PartitionId = PartitionId(0);

/// What node 1 knows of a leader that accepts connections and never answers. For tests whose clock is paused.
pub(crate) struct SilentLeader {
    /// Of node 1.
    pub(crate) local: NodeIncarnation,
    pub(crate) leaders: Leaders,
    pub(crate) channels: Channels,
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
        let (leaders, group) = (Leaders::default(), group_of(partition));
        leaders.hint(group, NodeId(2));
        Self {
            local,
            leaders,
            channels: Channels::new(identity, directory),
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
        self.leaders.hint(self.group, NodeId(3));
        let ended = timeout(MOMENT, call).await;
        ended.expect("it still waits for the old leader")
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_is_not_waited_for_when_there_is_another() {
    let leader = SilentLeader::of(PARTITION);
    let asking = QueryContext {
        node: leader.local.node,
        groups: &Groups::default(),
        leaders: &leader.leaders,
        channels: &leader.channels,
    };
    let patience = Duration::from_secs(60);
    let asked = asking.leader(PARTITION, proto::ReadIndexRequest::default(), patience);
    assert!(leader.replace_during(asked).await.is_none());
}

/// By a clock that the test owns.
#[tokio::test(start_paused = true)]
async fn a_slow_commit_is_waited_for_while_its_leader_proves_itself() {
    let (leaders, group) = (Leaders::default(), group_of(PARTITION));
    leaders.hint(group, NodeId(2));
    let proving = async {
        loop {
            leaders.confirm(group, NodeId(2), 1, Instant::now());
            sleep(SILENT_AFTER / 3).await;
        }
    };
    let slow = committed(&leaders, group, NodeId(2), sleep(SILENT_AFTER * 4));
    tokio::select! {
        answer = slow => assert!(answer.is_some()),
        () = proving => {}
    }
    let never = committed(&leaders, group, NodeId(2), pending::<()>());
    assert!(never.await.is_none(), "nothing is heard of it any more");
}
