//! Replicas that get the requests which a rolled-back majority would send. Node 2 is the sender.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use magpie_rpc::Purpose;
use magpie_state::NodeId;
use magpie_storage::{GroupId, MemoryStore};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::{RaftLogReader as _, RaftStateMachine as _};
use tonic::Request;

use super::harness::{GROUP, Nodes, Tally, eventually, steady};
use crate::driver::Driver;
use crate::entry::{Command, Entry, Payload, Vote, log_id};
use crate::log_store::LogStore;
use crate::proto::AppendRequest;
use crate::{Fork, transport, wire};

const OTHER: GroupId = GroupId(2);
const FORK: Option<Fork> = Some(Fork {
    group: GROUP,
    node: NodeId(2),
});

/// A whole log with these terms from the leader of the last one, committed through an index.
fn log(terms: &[u64], committed: usize) -> AppendRequest {
    let entries = Vec::from_iter(terms.iter().zip(0..).map(|(term, index)| Entry {
        log_id: log_id(*term, index),
        payload: Payload::Blank(Some(7)),
    }));
    wire::append(AppendEntriesRequest {
        vote: Vote::new_committed(*terms.last().unwrap(), 2),
        prev_log_id: None,
        leader_commit: Some(entries[committed].log_id),
        entries,
    })
}

fn call<T>(nodes: &Nodes, to: u64, group: GroupId, message: T) -> (wire::Client, Request<T>) {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(transport::GROUP, group.0.into());
    let channel = nodes.node(2).channels.to(NodeId(to), Purpose::Log);
    (wire::Client::new(channel), request)
}

fn accepts(nodes: &Nodes, to: u64, group: GroupId, request: AppendRequest) -> bool {
    let matched = nodes.node(2).block_on(async {
        let (mut client, request) = call(nodes, to, group, stream::iter([request]));
        let mut replies = client.stream_append(request).await.ok()?.into_inner();
        replies.next().await?.ok()?.matched
    });
    matched.is_some()
}

/// Two nodes that have applied logs with these terms.
fn applied(logs: [&[u64]; 2]) -> Nodes {
    let nodes = Nodes::start(2, steady());
    for (terms, id) in logs.into_iter().zip(1..) {
        let last = terms.len() - 1;
        assert!(accepts(&nodes, id, GROUP, log(terms, last)));
        let node = nodes.node(id);
        node.block_on(node.group.wait_applied(last as u64)).unwrap();
    }
    nodes
}

fn fork(nodes: &Nodes) -> Option<Fork> {
    *nodes.node(1).registry.fork().borrow()
}

#[test]
fn another_branch_is_not_appended_to_committed_entries() {
    let mut led_twice = log(&[0, 1, 1, 1], 0);
    led_twice.entries[1].payload = vec![8; 8].into();
    for request in [log(&[0, 1, 2, 2], 0), led_twice] {
        let nodes = applied([&[0, 1, 1], &[0]]);
        assert!(!accepts(&nodes, 1, GROUP, request));
        assert_eq!(fork(&nodes), FORK);
        assert_eq!(nodes.node(1).group.log_range(), 0..3);
    }
}

#[test]
fn a_deposed_leader_is_no_fork() {
    let nodes = applied([&[0, 1, 2], &[0]]);
    assert!(!accepts(&nodes, 1, GROUP, log(&[0, 1, 1, 1], 1)));
    assert_eq!(fork(&nodes), None);
}

#[test]
fn no_group_is_truncated_if_another_has_forked() {
    for (leader, expected) in [(&[0, 1, 2][..], FORK), (&[0, 1, 1, 2], None)] {
        let nodes = applied([&[0, 1, 1], leader]);
        let other = nodes.node(1).add_group(OTHER);
        assert!(accepts(&nodes, 1, OTHER, log(&[0, 1, 1, 1], 1)));
        accepts(&nodes, 1, OTHER, log(&[0, 1, 2], 1));
        assert_eq!(fork(&nodes), expected);
        assert_eq!(other.log_range().end == 4, expected.is_some());
    }
}

#[test]
fn a_snapshot_of_another_branch_is_refused_after_both_logs_are_purged() {
    let mut nodes = Nodes::start(2, steady());
    // Both lead the same terms alone, so only the nonces differ.
    for id in [1, 2] {
        let node = nodes.node(id);
        node.block_on(node.group.initialize(&[node.id].into()))
            .unwrap();
        for _ in 0..id * 3 {
            eventually("a commit", || node.put("k", "v").ok());
        }
        let last = node.group.applied();
        eventually("a purge", || {
            node.block_on(node.group.discard(last, last)).then_some(())
        });
    }
    nodes.kill(2);
    nodes.start_node(2);
    let leader = nodes.node(2);
    eventually("a learner", || {
        leader.block_on(leader.group.stand());
        leader.block_on(leader.group.add_learner(NodeId(1))).ok()
    });
    assert_eq!(Some(eventually("a fork", || fork(&nodes))), FORK);
    assert_eq!(nodes.node(1).group.with_state(|it| it.count), 3);
}

#[test]
fn a_replica_that_is_behind_supports_no_leader_without_the_committed_entries() {
    let nodes = applied([&[0, 1], &[0, 1, 2, 2]]);
    let node = nodes.node(1);
    let reports_vote = || {
        let replica = &node.registry.handlers()[0];
        node.block_on(replica.reporter().report()).is_some()
    };
    assert!(reports_vote());
    node.registry.hold_back();
    node.block_on(node.registry.compare(&node.channels, NodeId(2)))
        .unwrap();
    node.registry.open();
    assert!(node.registry.is_recovering());
    assert!(!reports_vote());
    assert!(!accepts(&nodes, 1, GROUP, log(&[0, 1, 1], 1)));
    let grants = |index| {
        let request = VoteRequest::new(Vote::new(3, 2), Some(log_id(2, index)));
        nodes.node(2).block_on(async {
            let (mut client, request) = call(&nodes, 1, GROUP, wire::vote_request(&request));
            client
                .vote(request)
                .await
                .is_ok_and(|it| it.get_ref().granted)
        })
    };
    assert!(!grants(2));
    assert!(grants(3));
    assert!(accepts(&nodes, 1, GROUP, log(&[0, 1, 2, 2, 3], 4)));
    assert!(reports_vote());
    eventually("recovery", || {
        (!node.registry.is_recovering()).then_some(())
    });
}

#[test]
fn an_election_after_a_restart_waits_for_entries_that_may_be_committed() {
    let nodes = Nodes::start(2, steady());
    let voter = nodes.node(2);
    voter
        .block_on(voter.group.initialize(&[voter.id, NodeId(3)].into()))
        .unwrap();
    eventually("a voter", || voter.group.members().voters.first().copied());
    let node = nodes.node(1);
    node.registry.hold_back();
    node.block_on(node.registry.compare(&node.channels, voter.id))
        .unwrap();
    node.registry.open();
    let replica = &node.registry.handlers()[0];
    let check = |last| {
        replica
            .guard()
            .check_candidate(&VoteRequest::new(Vote::new(3, 3), last))
    };
    assert!(check(None).is_err());
    assert!(check(Some(log_id(0, 0))).is_ok());
}

#[test]
fn requests_that_openraft_only_asserts_against_are_refused() {
    let mut of_candidate = log(&[0, 1], 0);
    of_candidate.vote = Some(wire::vote(&Vote::new(1, 2)));
    assert!(wire::to_append(of_candidate).is_err());
    assert!(wire::to_append(log(&[0, 2, 1, 2], 0)).is_err());
}

#[test]
fn a_log_that_a_snapshot_has_replaced_is_purged_whatever_its_term() {
    let mut nodes = applied([&[0, 1, 1, 1], &[0]]);
    let node = nodes.node(1);
    drop(node.block_on(node.group.pin(3)).unwrap());
    let uncommitted = magpie_storage::Entry {
        index: 1,
        term: 2,
        payload: "k=v".into(),
    };
    node.log.truncate(GROUP, 1, |_| {}).unwrap();
    node.log.append(GROUP, vec![uncommitted], |_| {}).unwrap();
    nodes.kill(1);
    nodes.start_node(1);
    assert_eq!(nodes.node(1).log.last(GROUP), Some((3, 1)));
}

#[test]
fn a_long_commit_is_applied_without_being_held_in_memory() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let entries = (0..12).map(|index| {
        let payload = match index {
            6 => Payload::Blank(None),
            _ => Payload::Normal(Command(format!("{index}={}", "v".repeat(240 << 10)).into())),
        };
        let log_id = log_id(1, index);
        let (term, payload) = crate::entry::encode(Entry { log_id, payload });
        magpie_storage::Entry {
            index,
            term,
            payload,
        }
    });
    node.log.append(OTHER, entries.collect(), |_| {}).unwrap();
    let mut store = LogStore::new(node.log.clone(), OTHER, 1 << 20);
    let rows = &super::in_memory(MemoryStore::default());
    let mut driver =
        Driver::<Tally>::open(rows, OTHER, store.clone(), Arc::new(()), Arc::default()).unwrap();
    node.block_on(async {
        let entries: Vec<_> = store
            .entries_stream(0..11)
            .await
            .try_collect()
            .await
            .unwrap();
        let is_read = |it: &&Entry| matches!(it.payload, Payload::Normal(_));
        assert_eq!(entries.iter().filter(is_read).count(), 4);
        driver
            .apply(stream::iter(entries).map(|it| Ok((it, None))))
            .await
            .unwrap();
    });
    assert_eq!(
        driver.shared().with_state(|it| (it.count, it.values.len())),
        (10, 10)
    );
}
