//! The guards around openraft, and the defects that it has fixed since they needed one (ADR 2).

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use magpie_rpc::Purpose;
use magpie_state::NodeId;
use magpie_storage::GroupId;
use openraft::network::{
    NetSnapshot as _, NetStreamAppend as _, RPCOption, RaftNetworkFactory as _,
};
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogStorage as _, RaftSnapshotBuilder as _, RaftStateMachine as _};
use tonic::{Code, Request, Status};

use super::harness::{GROUP, Node, Nodes, SOON, Tally, eventually, quick, steady};
use super::peer::{self, PEER};
use crate::commit_notices::Awaited;
use crate::driver::Driver;
use crate::entry::{Command, Entry, LogId, Membership, Payload, SnapshotMeta, Types, Vote, log_id};
use crate::log_store::LogStore;
use crate::proto::raft_client::RaftClient;
use crate::proto::snapshot_part::Part;
use crate::proto::{
    AppendReply, AppendRequest, SnapshotHead, SnapshotPart, SnapshotTail, VoteRequest,
};
use crate::transport::{self, MemberClient, Transport};
use crate::wire;
use crate::wire::Client;
use crate::{Config, MembersError};

/// The vote of the mock as the leader of term 1.
fn vote() -> Vote {
    Vote::new_committed(1, PEER.0)
}

/// Entry 0 makes node 1 and the mock the voters. The others are commands of term 1.
fn entry(index: u64) -> Entry {
    let voters = BTreeSet::from([1, PEER.0]);
    Entry {
        log_id: log_id(index.min(1), index),
        payload: match index {
            0 => Payload::Membership(Membership::new_with_defaults(vec![voters], [])),
            _ => Payload::Normal(Command(format!("{index}=v").into())),
        },
    }
}

fn append(indexes: std::ops::Range<u64>, commit: Option<LogId>) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: vote(),
        prev_log_id: indexes.start.checked_sub(1).map(|prev| entry(prev).log_id),
        entries: indexes.map(entry).collect(),
        leader_commit: commit,
    }
}

/// A client of node 1 on node 2.
fn client(nodes: &Nodes) -> Client {
    RaftClient::new(nodes.node(2).channels.to(NodeId(1), Purpose::Control))
}

fn to_group<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(transport::GROUP, GROUP.0.into());
    request
}

/// Sends entries to node 1, which must accept them.
fn send(nodes: &Nodes, request: AppendRequest) {
    let call = async { client(nodes).append(to_group(request)).await };
    assert!(
        nodes
            .node(2)
            .block_on(call)
            .unwrap()
            .get_ref()
            .matched
            .is_some()
    );
}

/// Sends a snapshot without rows to node 1.
fn send_snapshot(nodes: &Nodes, last: LogId) -> Result<Vote, Status> {
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        ..SnapshotMeta::default()
    };
    let head = SnapshotHead {
        vote: Some(wire::vote(&vote())),
        meta: Some(wire::snapshot_meta(&meta)),
        data_format: 0,
        lineage: None,
    };
    let parts = [Part::Head(head), Part::Tail(SnapshotTail::default())];
    let parts = stream::iter(parts.map(|part| SnapshotPart { part: Some(part) }));
    let call = async { client(nodes).snapshot(to_group(parts)).await };
    wire::to_vote(nodes.node(2).block_on(call)?.into_inner().vote)
}

/// The log of a group that does not run on the node.
fn other_log(node: &Node) -> LogStore {
    LogStore::new(node.log.clone(), GroupId(2), 1 << 20)
}

/// A replication link from the node to the mock.
async fn link(node: &Node) -> MemberClient {
    link_with(node, steady()).await
}

async fn link_with(node: &Node, config: Config) -> MemberClient {
    let (channels, config) = (node.channels.clone(), Arc::new(config));
    let mut transport = Transport::new(
        GROUP,
        channels,
        Arc::default(),
        crate::rollback::ReplicaGuard::new(
            Arc::default(),
            other_log(node),
            Arc::default(),
            node.channels.clone(),
            config.call_within,
        ),
        config,
        || Box::new(()),
        Awaited {
            command: Arc::new(|_, _| true),
            read_index: tokio::sync::watch::channel(0).1,
        },
    );
    transport.new_client(PEER.0, &()).await
}

#[test]
fn a_commit_of_a_later_term_is_not_sent() {
    let sent = |term| wire::append(append(1..2, Some(log_id(term, 5)))).leader_commit;
    assert_eq!(
        (sent(1), sent(2)),
        (Some(wire::log_id(&log_id(1, 5))), None)
    );
}

#[test]
fn a_commit_of_a_later_term_commits_nothing() {
    let nodes = Nodes::start(2, steady());
    send(&nodes, wire::append(append(0..3, Some(log_id(1, 1)))));
    let stale = AppendRequest {
        leader_commit: Some(wire::log_id(&log_id(3, 5))),
        ..wire::append(append(3..4, None))
    };
    send(&nodes, stale);
    let node = nodes.node(1);
    let raft = &node.group.inner.raft;
    let committed = raft.with_raft_state(|state| state.local_committed().copied());
    assert_eq!(node.block_on(committed).unwrap(), Some(log_id(1, 1)));
}

#[test]
fn a_snapshot_of_a_later_term_is_not_sent() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let _streams = peer::start(node);
    let refused = node.block_on(async {
        let rows = &super::in_memory(magpie_storage::MemoryStore::default());
        let mut driver =
            Driver::<Tally>::open(rows, GROUP, other_log(node), Arc::new(()), Arc::default())
                .unwrap();
        let later = Entry {
            log_id: log_id(2, 1),
            payload: Payload::Blank(None),
        };
        driver
            .apply(stream::iter([Ok((later, None))]))
            .await
            .unwrap();
        let snapshot = driver.build_snapshot().await.unwrap();
        let (mut link, never) = (link(node).await, std::future::pending());
        link.full_snapshot(vote(), snapshot, never, RPCOption::new(SOON))
            .await
    });
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("newer than"), "{refused}");
}

#[test]
fn a_snapshot_of_a_later_term_is_refused() {
    let nodes = Nodes::start(2, steady());
    let refused = send_snapshot(&nodes, log_id(2, 5)).unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(send_snapshot(&nodes, log_id(1, 5)).unwrap(), vote());
    assert_eq!(nodes.node(1).group.installs(), 1);
}

#[test]
fn a_snapshot_that_ends_inside_the_log_commits_the_log() {
    let nodes = Nodes::start(2, steady());
    send(&nodes, wire::append(append(0..6, None)));
    assert_eq!(send_snapshot(&nodes, log_id(1, 3)).unwrap(), vote());
    let node = nodes.node(1);
    node.block_on(node.group.wait_applied(3)).unwrap();
    send(&nodes, wire::append(append(6..6, Some(log_id(1, 5)))));
    node.block_on(node.group.wait_applied(5)).unwrap();
    assert_eq!(node.group.with_state(|tally| tally.count), 5);
    assert_eq!(node.group.installs(), 0);
}

#[test]
fn entries_behind_a_purge_are_not_sent() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let mut streams = peer::start(node);
    node.block_on(async {
        let mut log = other_log(node);
        log.purge(log_id(1, 4)).await.unwrap();
        // A read from entry 3 returns entry 5 first.
        let gap = AppendEntriesRequest {
            prev_log_id: Some(log_id(1, 2)),
            ..append(5..6, None)
        };
        let mut link = link(node).await;
        let answers = link.stream_append(stream::iter([gap]), RPCOption::new(SOON));
        let mut answers = answers.await.unwrap();
        let (mut requests, replies) = streams.recv().await.unwrap();
        assert_eq!(requests.message().await.unwrap(), None);
        drop(replies);
        assert!(answers.next().await.unwrap().is_err());
        drop(answers);
        // A report of the commit index reads no entries.
        let report = stream::iter([append(3..3, None)]);
        let _answers = link.stream_append(report, RPCOption::new(SOON)).await;
        let (requests, _replies) = streams.recv().await.unwrap();
        assert_eq!(requests.count().await, 1);
    });
}

#[test]
fn requests_are_not_polled_after_the_replies_are_dropped() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let mut streams = peer::start(node);
    node.block_on(async {
        let (requests, input) = tokio::sync::mpsc::channel(1);
        let input = tokio_stream::wrappers::ReceiverStream::new(input);
        let mut link = link(node).await;
        let answers = link.stream_append(input, RPCOption::new(SOON));
        let answers = answers.await.unwrap();
        let _open = streams.recv().await.unwrap();
        drop(answers);
        requests.closed().await;
    });
}

#[test]
fn a_stream_ends_although_the_follower_keeps_it_open() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let mut streams = peer::start(node);
    node.block_on(async {
        let mut link = link_with(node, quick()).await;
        let answers = link.stream_append(stream::empty(), RPCOption::new(SOON));
        let answers = answers.await.unwrap();
        let _open = streams.recv().await.unwrap();
        let failed = answers.map(|answer| answer.is_err());
        assert_eq!(failed.collect::<Vec<_>>().await, [true]);
    });
}

#[test]
fn a_transfer_overrides_the_lease_of_the_leader_that_it_names() {
    let is_granted = |from: Option<Vote>| {
        let nodes = Nodes::start(2, steady());
        send(&nodes, wire::append(append(0..2, None)));
        eventually("a leader", || nodes.node(1).group.leader());
        let request = VoteRequest {
            vote: Some(wire::vote(&Vote::new(2, 2))),
            last_log: Some(wire::log_id(&log_id(1, 1))),
            transfer_from: from.as_ref().map(wire::vote),
        };
        let call = async { client(&nodes).vote(to_group(request)).await };
        nodes.node(2).block_on(call).unwrap().get_ref().granted
    };
    assert!(!is_granted(None));
    assert!(is_granted(Some(vote())));
    assert!(!is_granted(Some(Vote::new_committed(0, 2))));
}

#[test]
fn a_reply_does_not_confirm_a_later_request() {
    let nodes = Nodes::start(1, steady());
    let node = nodes.node(1);
    let mut streams = peer::start(node);
    // The third request has no entries. The mock replies to some of them, and ends the stream.
    let mut confirmed = async |matched: &[u64]| {
        let input = stream::iter([0..2, 2..3, 3..3].map(|indexes| append(indexes, None)));
        let mut link = link(node).await;
        let answers = link.stream_append(input, RPCOption::new(SOON));
        let answers = answers.await.unwrap();
        let (requests, replies) = streams.recv().await.unwrap();
        assert_eq!(requests.count().await, 3);
        for index in matched {
            let reply = AppendReply {
                matched: Some(wire::log_id(&log_id(1, *index))),
                ..AppendReply::default()
            };
            replies.send(Ok(reply)).await.unwrap();
        }
        drop(replies);
        let indexes = answers.map(|answer| Some(answer.ok()?.unwrap().unwrap().index));
        indexes.collect::<Vec<_>>().await
    };
    assert_eq!(node.block_on(confirmed(&[1, 2])), [Some(1), None]);
    assert_eq!(node.block_on(confirmed(&[1, 2, 2])), [Some(1), Some(2)]);
}

#[test]
fn a_heartbeat_waits_only_for_the_entries_that_it_names() {
    let nodes = Nodes::start(2, steady());
    send(&nodes, wire::append(append(0..3, None)));
    let node = nodes.node(1);
    // The log writes nothing while this callback blocks.
    let (resume, held) = mpsc::sync_channel::<()>(1);
    let (blocks, is_blocked) = mpsc::sync_channel(1);
    let block = move |_| {
        blocks.send(()).unwrap();
        let _ = held.recv();
    };
    node.log
        .save_vote(GroupId(2), "vote".into(), block)
        .unwrap();
    is_blocked.recv().unwrap();
    let is_answered = |request| {
        let call = async {
            let mut client = client(&nodes);
            let call = client.append(to_group(wire::append(request)));
            tokio::time::timeout(Duration::from_millis(200), call).await
        };
        nodes.node(2).block_on(call).is_ok()
    };
    assert!(!is_answered(append(3..4, None)));
    eventually("an entry", || {
        (node.group.metrics().last_log == 3).then_some(())
    });
    send(&nodes, wire::append(append(3..3, None)));
    assert!(!is_answered(append(4..4, None)));
    resume.send(()).unwrap();
    send(&nodes, wire::append(append(4..4, None)));
}

#[test]
fn a_leader_changes_no_members_before_its_first_commit() {
    let nodes = Nodes::start(2, steady());
    let node = nodes.node(1);
    let _streams = peer::start(node);
    send(&nodes, wire::append(append(0..2, Some(log_id(1, 1)))));
    // The mock elects the node and confirms its heartbeats, but no entry.
    eventually("a leader with a lease", || {
        if node.group.leader() == Some(PEER) {
            node.block_on(node.group.give_up_lease_of(PEER));
            node.block_on(node.group.stand());
        }
        node.group.metrics().since_quorum
    });
    let refused = node.block_on(node.group.add_learner(NodeId(2)));
    assert_eq!(refused, Err(MembersError::InProgress));
    assert!(node.group.members().learners.is_empty());
}

#[test]
fn the_group_continues_after_a_failed_transfer() {
    let mut nodes = Nodes::formed(steady());
    nodes.put("a", "1");
    nodes.agree(1);
    let gone = nodes.follower().id;
    nodes.kill(gone.0);
    let within = Duration::from_millis(200);
    let leader = nodes.leader();
    let refused = leader.block_on(leader.group.transfer_leader(gone, within));
    assert!(matches!(refused, Err(MembersError::Refused(_))));
    nodes.put("b", "2");
    // The same holds when the caller stops waiting.
    let leader = nodes.leader();
    let term = leader.group.leadership().term;
    let transfer = leader.group.transfer_leader(gone, within);
    assert!(leader.block_on(async { futures::poll!(Box::pin(transfer)).is_pending() }));
    eventually("a later term", || {
        (leader.group.leadership().term > term).then_some(())
    });
    nodes.put("c", "3");
    nodes.start_node(gone.0);
    nodes.agree(3);
}

#[test]
fn a_leader_that_is_elected_again_reports_a_failed_transfer() {
    let mut nodes = Nodes::formed(quick());
    nodes.put("a", "1");
    nodes.agree(1);
    let gone = nodes.follower().id;
    nodes.kill(gone.0);
    // The other follower may win the election instead.
    let leader = nodes.leader();
    let outcome = leader.block_on(leader.group.transfer_leader(gone, SOON));
    assert_eq!(outcome.is_err(), leader.group.is_leader(), "{outcome:?}");
    nodes.put("b", "2");
}

#[test]
fn a_former_only_voter_that_replays_its_history_does_not_elect_itself() {
    let mut nodes = Nodes::start(2, steady());
    let mut request = append(0..3, None);
    let alone = Membership::new_with_defaults(vec![BTreeSet::from([1])], []);
    request.entries[0].payload = Payload::Membership(alone);
    request.vote = Vote::new_committed(4, PEER.0);
    send(&nodes, wire::append(request));
    for _start in 0..2 {
        let node = nodes.node(1);
        node.block_on(node.group.stand());
        std::thread::sleep(steady().heartbeat_every * 10);
        let raft = &node.group.inner.raft;
        let vote = node.block_on(raft.with_raft_state(|state| *state.vote_ref()));
        assert_eq!(vote.unwrap(), Vote::new_committed(4, PEER.0));
        nodes.kill(1);
        nodes.start_node(1);
    }
}
