//! Nothing that is newer than the cluster's data format reaches a log, or another node.

use bytes::Bytes;
use magpie_access::{Action, Change, Effect, Rule, Who};
use magpie_cluster::Error;
use magpie_delivery::tail::Feeds;
use magpie_partitions::Submitted;
use magpie_partitions::groups::Groups;
use magpie_partitions::stream::Records;
use magpie_raft::{Observer as _, ProposeError, RaftGroup};
use magpie_state::control::ControlCommand;
use magpie_state::partition::{Append, HistoryCommand, PartitionCommand};
use magpie_state::{
    EncodedRecords, Epoch, HistoryRule, HistoryRules, Incarnation, NodeId, NodeIncarnation,
    PartitionId, Publish, Record, Restrictions, StateMachine, Version,
};

use crate::node::{client, head, message, nodes_with};

/// Commits the no-op `barrier`, and returns the whole log up to it.
async fn log_of(
    groups: &Groups,
    group: &RaftGroup<impl StateMachine>,
    barrier: Bytes,
) -> Vec<Bytes> {
    let access = groups.index(PartitionId(0)).unwrap().access();
    let (last, _) = group.propose(barrier).await.unwrap();
    group.wait_applied(last).await.unwrap();
    let log = group
        .read_log(access, 0..last + 1, usize::MAX)
        .await
        .unwrap();
    assert!(log.first <= 1 && log.next > last);
    log.commands.into_iter().map(|(_, it)| it).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_commands_that_are_too_new_are_refused() {
    let nodes = nodes_with(1, |config| config.newest = Version(9)).await;
    let control = &nodes[0].cluster.control;
    let rule = Rule {
        effect: Effect::Allow,
        action: Action::History,
        who: Who::Everybody,
        pattern: "a".try_into().unwrap(),
    };
    let old = ControlCommand::Access(Change::AddRule { rule });
    let new = ControlCommand::BeginBackup { id: "1".into() };
    control.propose(old.clone()).await.unwrap();
    let Err(Error::TooNew(unmet)) = control.propose(new.clone()).await else {
        panic!("the command was not refused");
    };
    let why = "recording the id of a backup needs data format 10: run `magpie ctl upgrade` once all nodes have this release";
    assert_eq!(unmet.to_string(), why);
    // The leader may only lag behind the node that has forwarded it, so it gives no answer, and that node retries.
    assert!(control.propose_here(new.encode()).await.answer.is_empty());
    let groups = &nodes[0].cluster.partitions.groups;
    let log = log_of(groups, groups.control().unwrap(), old.encode()).await;
    assert!(log.contains(&old.encode()) && !log.contains(&new.encode()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_commands_and_records_that_are_too_new_are_refused() {
    let nodes = nodes_with(1, |config| config.newest = Version(9)).await;
    let cluster = &nodes[0].cluster;
    let stream = cluster.partitions.stream(PartitionId(0));
    let group = cluster.partitions.groups.partition(PartitionId(0)).unwrap();
    let raise = |to| PartitionCommand::RaiseVersion { to }.encode();
    let chats = HistoryRule {
        id: 1,
        filter: "chat/+".try_into().unwrap(),
        retention_s: 1,
        bytes_max: 1,
        created_ms: 1,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: true,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: Restrictions::default(),
    };
    let revision = 1;
    let rules = vec![chats];
    let flag =
        PartitionCommand::History(HistoryCommand::Rules(HistoryRules { revision, rules })).encode();
    for command in [flag, raise(Version(10))] {
        let refusal = group.propose(command).await.unwrap_err();
        assert!(matches!(refusal, ProposeError::TooNew(Version(10))));
    }
    let mut clearing = Publish::from_broker(message("a", "").into());
    clearing.extensions.clears_own = Some(true);
    assert_eq!(
        stream.commit(&[Record::Publish(clearing)]).await,
        Ok(Submitted::NotProposed)
    );
    let mut records = EncodedRecords::default();
    records.push_publish(&head(&client("phone"), Epoch(1)), &message("a", "b"));
    let done = stream.commit_records(Records::new(records, None)).await;
    assert!(matches!(done, Ok(Submitted::Committed(_))));
    let mut records = Vec::new();
    for entry in log_of(&cluster.partitions.groups, &group, raise(Version(9))).await {
        match PartitionCommand::decode(&entry).unwrap() {
            PartitionCommand::Append(batch) => {
                records.extend(batch.records().map(|it| it.version()))
            }
            command => assert!(command.version() <= Version(9), "{command:?}"),
        }
    }
    assert_eq!(records, [Version::FIRST]);

    // A leader whose control state lags still accepts what its partition has. Any control command ends the lag, and the attempt with it.
    let format = cluster.control.format();
    while format.get() != Version::FIRST {
        format.set(Version::FIRST);
        group.propose(raise(Version(9))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_a_subscriber_does_not_wait_for_a_commit() {
    let mut records = EncodedRecords::default();
    records.push_publish(&head(&client("phone"), Epoch(1)), &message("a", "b"));
    let incarnation = Incarnation {
        counter: 1,
        nonce: 1,
    };
    let append = PartitionCommand::Append(Append {
        stream: NodeIncarnation {
            node: NodeId(1),
            incarnation,
        },
        seq: 1,
        has_control: records.must_read(),
        count: records.count(),
        records: records.into_bytes(),
    });
    let nodes = nodes_with(1, |_| {}).await;
    let feed = Feeds::new(&magpie_cluster::Config::default())
        .restart(PartitionId(0), &nodes[0].cluster.partitions.groups);
    assert!(!feed.is_awaited_on(NodeId(2), &append.encode()));
}
