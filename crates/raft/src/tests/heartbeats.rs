//! Heartbeats that share a request, and elections without a timer that runs all the time.

use std::sync::Arc;
use std::time::Duration;

use magpie_rpc::Purpose;
use magpie_state::NodeId;

use super::harness::{GROUP, Nodes, SOON, eventually, quick, steady};
use super::peer::{self, PEER};
use crate::entry::Vote;
use crate::heartbeats::Heartbeats;
use crate::proto::AppendRequest;
use crate::proto::raft_client::RaftClient;
use crate::{Config, wire};

#[test]
fn a_round_has_a_result_for_each_group_unless_the_node_takes_no_batches() {
    let nodes = Nodes::start(
        2,
        Config {
            heartbeat_every: Duration::from_secs(5),
            ..steady()
        },
    );
    let node = nodes.node(2);
    let _streams = peer::start(node);
    let request = AppendRequest {
        vote: Some(wire::vote(&Vote::new_committed(1, 2))),
        ..AppendRequest::default()
    };
    let all = Arc::new(Heartbeats::default());
    let followers = [
        (GROUP.0 + 1, NodeId(1)),
        (GROUP.0, NodeId(1)),
        (GROUP.0, PEER),
    ];
    let followers = followers.map(|(group, to)| (all.follower(group, to.0), to));
    let send_all = || {
        futures::future::join_all(followers.iter().map(async |(follower, to)| {
            let client = RaftClient::new(node.channels.to(*to, Purpose::Control));
            let reply = follower.send(&client, &request, SOON).await;
            reply.map(|reply| reply.is_ok())
        }))
    };
    let round = async { tokio::join!(biased; all.round(SOON, || ()), send_all()).1 };
    assert_eq!(node.block_on(round), [Some(false), Some(true), None]);
    // Between rounds, the caller repeats a heartbeat that got no reply.
    assert_eq!(node.block_on(send_all()), [None, Some(true), None]);
}

#[test]
fn an_idle_group_keeps_its_leader_until_that_is_silent() {
    let config = quick();
    let mut nodes = Nodes::formed(config.clone());
    nodes.put("a", "1");
    nodes.agree(1);
    let (leader, before) = (nodes.leader().id, nodes.leader().group.leadership());
    std::thread::sleep(config.election_max * 2 + config.election_min);
    assert_eq!(nodes.node(leader.0).group.leadership(), before);
    nodes.kill(leader.0);
    let leads = || nodes.running.values().find(|node| node.group.is_leader());
    assert!(eventually("a new leader", leads).group.leadership().term > before.term);
}
