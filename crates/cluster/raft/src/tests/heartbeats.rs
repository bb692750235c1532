//! Heartbeats that share a request, and elections without a timer that runs all the time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magpie_rpc::Purpose;
use magpie_state::NodeId;
use tonic::{Code, Status};

use super::harness::{GROUP, Node, Nodes, SOON, eventually, quick, steady};
use crate::entry::Vote;
use crate::heartbeats::Heartbeats;
use crate::proto::{AppendRequest, Heartbeat, HeartbeatsRequest};
use crate::{Config, wire};

#[test]
fn a_round_has_a_result_for_each_group() {
    let nodes = Nodes::start(
        2,
        Config {
            heartbeat_every: Duration::from_secs(5),
            ..steady()
        },
    );
    let node = nodes.node(2);
    let request = AppendRequest {
        vote: Some(wire::vote(&Vote::new_committed(1, 2))),
        ..AppendRequest::default()
    };
    let all = Arc::new(Heartbeats::default());
    let followers = [(GROUP.0 + 1, NodeId(1)), (GROUP.0, NodeId(1))];
    let followers = followers.map(|(group, to)| (all.follower(group, to.0), to));
    let send_all = || {
        futures::future::join_all(followers.iter().map(async |(follower, to)| {
            let channel = node.channels.to(*to, Purpose::Control);
            let reply = follower.send(&channel, &request, SOON).await;
            reply.map(|reply| reply.is_ok())
        }))
    };
    let round = async { tokio::join!(biased; all.round(SOON, || ()), send_all()).1 };
    assert_eq!(node.block_on(round), [Some(false), Some(true)]);
    // Between rounds, the caller repeats a heartbeat that got no reply.
    assert_eq!(node.block_on(send_all()), [None, Some(true)]);
}

/// Sends a batch of `count` heartbeats without content, and returns the number of results.
fn send(all: &Heartbeats, from: &Node, to: NodeId, count: usize) -> Result<usize, Status> {
    let heartbeats = vec![Heartbeat::default(); count];
    from.block_on(async {
        let request = HeartbeatsRequest {
            heartbeats,
            votes_of: Vec::new(),
        };
        let reply = all
            .streams
            .call(to, request, || from.channels.to(to, Purpose::Control));
        Ok(reply
            .await
            .map_err(magpie_rpc::CallError::into_status)?
            .results
            .len())
    })
}

#[test]
fn batches_share_a_stream_until_it_is_unused_and_each_passes_the_doorkeeper() {
    let nodes = Nodes::start(2, steady());
    let from = nodes.node(2);
    let to = nodes.node(1);
    let all = Heartbeats::default();
    let checks = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&checks);
    to.guard.set_doorkeeper(move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
        Ok(())
    });
    // A new stream is checked once more than its batches.
    let checks_of_a_batch = |count| {
        assert_eq!(send(&all, from, to.id, count).unwrap(), count);
        checks.swap(0, Ordering::SeqCst)
    };
    assert_eq!(checks_of_a_batch(1), 2);
    for count in 2..10 {
        all.streams.close_unused();
        assert_eq!(checks_of_a_batch(count), 1);
    }
    (0..6).for_each(|_| all.streams.close_unused());
    assert_eq!(checks_of_a_batch(1), 2);
    all.streams.close_all();
    assert_eq!(checks_of_a_batch(1), 2);

    to.guard.set_doorkeeper(|_| Err("declared down".into()));
    let refusal = send(&all, from, to.id, 1).unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
}

#[test]
fn a_stream_is_replaced_after_a_restart_and_ends_with_the_last_group() {
    let mut nodes = Nodes::start(2, steady());
    let all = Heartbeats::default();
    assert_eq!(send(&all, nodes.node(2), NodeId(1), 1).unwrap(), 1);
    nodes.kill(1);
    nodes.start_node(1);
    let from = nodes.node(2);
    let to = nodes.node(1);
    assert_eq!(send(&all, from, to.id, 2).unwrap(), 2);

    to.block_on(to.group.stop());
    let ended = send(&all, from, to.id, 1).unwrap_err();
    assert_eq!(ended.message(), "the node is stopping");
}

#[test]
fn an_idle_group_keeps_its_leader_until_that_is_silent() {
    let config = quick();
    let mut nodes = Nodes::formed(config.clone());
    nodes.put("a", "1");
    nodes.agree(1);
    let leader = nodes.leader().id;
    let before = nodes.leader().group.leadership();
    std::thread::sleep(config.election_max * 2 + config.election_min);
    assert_eq!(nodes.node(leader.0).group.leadership(), before);
    nodes.kill(leader.0);
    let leads = || nodes.running.values().find(|node| node.group.is_leader());
    assert!(eventually("a new leader", leads).group.leadership().term > before.term);
}
