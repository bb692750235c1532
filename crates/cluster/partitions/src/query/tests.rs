//! Leaders that answer late, or never.

use std::future::pending;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep};

use super::*;
use crate::kit::silent_leader::SilentLeader;
use crate::proto;

const PARTITION: PartitionId = PartitionId(0);

#[tokio::test(start_paused = true)]
async fn a_leader_is_not_waited_for_when_there_is_another_and_the_log_says_so() {
    // With a single subscriber, another test's thread could disable the statement for all threads.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let file = tempfile::NamedTempFile::new().expect("a file");
    let log = tracing_subscriber::fmt().with_writer(file.reopen().expect("a file"));
    let _logging = tracing::subscriber::set_default(log.finish());
    let leader = SilentLeader::of(PARTITION);
    let calls = &leader.partitions.calls;
    let patience = Duration::from_secs(60);
    let asked = calls.leader(PARTITION, proto::ReadIndexRequest::default(), patience);
    let error = leader.replace_during(asked).await.err();
    assert!(matches!(error, Some(CallError::Unknown(_))), "{error:?}");
    let logged = std::fs::read_to_string(file).expect("a file");
    assert!(
        logged.contains("the partition has a new leader"),
        "{logged}"
    );
}

#[tokio::test(start_paused = true)]
async fn results_share_a_message_unless_they_are_late_or_large() {
    let result = async |(ms, bytes)| {
        sleep(Duration::from_millis(ms)).await;
        proto::BatchResult {
            reply: Some(vec![0; bytes].into()),
            ..Default::default()
        }
    };
    let results = [(0, 1), (1, 1), (2, 1), (500, 1 << 20), (501, 1)].map(result);
    let messages = batch::combine_results(FuturesUnordered::from_iter(results));
    let counts: Vec<_> = messages.map(|it| 1 + it.others.len()).collect().await;
    assert_eq!(counts, [3, 1, 1]);
}

/// By a clock that the test owns.
#[tokio::test(start_paused = true)]
async fn a_slow_commit_is_waited_for_while_its_leader_proves_itself() {
    let leaders = Leaders::default();
    let group = group_of(PARTITION);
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
