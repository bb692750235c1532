//! Leaders that answer late, or never.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::convert::Infallible;
use std::future::{Pending, pending};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use magpie_state::{ClusterId, Incarnation};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::service::Routes;

use super::*;
use crate::proto;
use crate::rpc::{self, Directory, Identity, Secret};

const PARTITION: PartitionId = PartitionId(0);
const PATIENCE: Duration = Duration::from_secs(60);

/// A leader whose connections live on and whose answers never come.
#[derive(Clone)]
struct Silent;

impl NamedService for Silent {
    const NAME: &'static str = "magpie.cluster.v1.Partitions";
}

impl tower::Service<http::Request<Body>> for Silent {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pending<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        pending()
    }
}

#[tokio::test]
async fn a_leader_is_not_waited_for_when_there_is_another() {
    let incarnation = Incarnation {
        counter: 1,
        nonce: 1,
    };
    let identity = Identity::new(NodeId(1), incarnation, Secret::new(b"secret"));
    assert!(identity.join(ClusterId(7)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let directory = Directory::default();
    directory.set(NodeId(2), listener.local_addr().unwrap().to_string());
    crate::task::spawn(rpc::serve(listener, None, Routes::new(Silent), pending()));
    let (groups, leaders) = (Groups::default(), Leaders::default());
    leaders.hint(group_of(PARTITION), NodeId(2));
    let asking = Asking {
        node: NodeId(1),
        groups: &groups,
        leaders: &leaders,
        channels: &Channels::new(Arc::clone(&identity), directory),
    };
    let asked = asking.leader(PARTITION, proto::ReadIndexRequest::default(), PATIENCE * 60);
    let elected = async { leaders.hint(group_of(PARTITION), NodeId(3)) };
    let both = futures::future::join(asked, elected);
    let (answer, ()) = timeout(PATIENCE, both).await.expect("not waited for");
    assert!(answer.is_none());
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
