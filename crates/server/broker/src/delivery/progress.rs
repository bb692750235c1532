//! Reports to the session partitions how far this node's persistent sessions have acknowledged their messages.
//!
//! Once a second, one record per session partition gives the floors of the node's cohort: everything up to these positions is done. The floors are
//! the positions that the tails had passed a second earlier. A session that is behind them leaves the cohort and reports its own cursors whenever
//! they change; it rejoins when it has caught up. A message to many subscribers thus costs one number per node, not one per subscriber.
//!
//! This is the last step of a message's path. Deleting messages that no session needs is left to the cluster's retention.

mod tracker;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_cluster::Cluster;
use magpie_failpoint::fail_point;
use magpie_state::{ClientId, Epoch, Laggard, PartitionId, Position, Record};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::delivery::subscribers::Subscribers;

use magpie_cluster::Sessions;
use tracker::Changes;
pub(crate) use tracker::ProgressTracker;

/// The interval between reports.
const EVERY: Duration = Duration::from_secs(1);
/// The interval between reports without changes. If this node dies, its last report is when its clients were last seen.
const ALIVE_EVERY: Duration = Duration::from_secs(10);
/// A message to a million sessions takes seconds. So many reports wait for that, instead of moving all of them out of the cohort and back.
const CROWD_WAITS_MAX: u32 = 15;
/// A new record begins at this size. Reports can be large: a session with one unacknowledged message lists every later one that is done.
const RECORD_BYTES: usize = 1 << 20;

/// The state of reporting to one partition.
struct Reported {
    /// The floors of the last report.
    floors: Vec<Position>,
    /// Records that the cluster has not accepted yet, in order. They are sent before any newer report.
    unsent: VecDeque<Record>,
    /// When the last report was committed.
    at: Instant,
    /// How many reports in a row have found a crowd behind the floors.
    crowded: u32,
}

/// Reports until the node stops.
pub(crate) async fn run(
    cluster: Cluster,
    tracker: Arc<ProgressTracker>,
    subscribers: Arc<Subscribers>,
    stop: CancellationToken,
) {
    let partitions = (0..subscribers.positions.partitions()).map(PartitionId);
    let reporting = partitions
        .map(|partition| report_to_partition(&cluster, &tracker, &subscribers, partition));
    stop.run_until_cancelled(join_all(reporting)).await;
}

/// Reports to one partition. Each partition has its own loop, so that one without a leader does not delay the reports to the others.
async fn report_to_partition(
    cluster: &Cluster,
    tracker: &ProgressTracker,
    subscribers: &Subscribers,
    partition: PartitionId,
) {
    let mut ticks = magpie_task::ticks(EVERY);
    let mut reported = Reported {
        floors: Vec::new(),
        unsent: VecDeque::new(),
        at: Instant::now(),
        crowded: 0,
    };
    let mut passed_before: Option<Vec<Position>> = None;
    loop {
        ticks.tick().await;
        if reported.unsent.is_empty() && tracker.is_empty(partition) {
            passed_before = None;
            continue;
        }
        let passed = subscribers.positions.all_passed();
        // Without a lease, the node may have missed a join, and its tails have passed over those messages.
        if !has_lease(cluster) {
            magpie_failpoint::case!("a progress report waits for a lease");
            continue;
        }
        if let Some(floors) = passed_before.replace(passed.clone()) {
            let report = report(cluster, tracker, partition, &mut reported, &floors, &passed);
            report.await;
        }
    }
}

fn has_lease(cluster: &Cluster) -> bool {
    cluster.health.lease.is_valid(Instant::now().into_std())
}

/// Sends one report to one partition.
async fn report(
    cluster: &Cluster,
    tracker: &ProgressTracker,
    partition: PartitionId,
    reported: &mut Reported,
    floors: &[Position],
    passed: &[Position],
) {
    if reported.unsent.is_empty() {
        let is_crowded = tracker.has_crowd_behind(partition, floors).await;
        reported.crowded = if is_crowded {
            reported.crowded.saturating_add(1)
        } else {
            0
        };
        let changes = match is_crowded && reported.crowded <= CROWD_WAITS_MAX {
            true => Changes::default(),
            false => {
                tracker
                    .changes(partition, floors, passed, || has_lease(cluster))
                    .await
            }
        };
        let has_changed = !changes.laggards.is_empty() || !changes.joined.is_empty();
        if has_changed || (changes.has_cohort && reported.floors != floors) {
            let places = (0u16..).map(PartitionId).zip(floors.iter().copied());
            reported.unsent = records(places.collect(), changes.laggards, changes.joined);
            reported.floors = floors.to_vec();
        } else if reported.at.elapsed() >= ALIVE_EVERY {
            reported.unsent = records(Vec::new(), Vec::new(), Vec::new());
        } else {
            return;
        }
    }
    fail_point!("progress.composed", [partition.0.to_le_bytes()]);
    while let Some(record) = reported.unsent.front() {
        if let Err(error) = cluster
            .sessions
            .report_progress(partition, record.clone())
            .await
        {
            // The record is retried before anything newer. A record whose outcome is unknown stays in the node's stream.
            debug!(%partition, %error, "progress report failed, retrying");
            return;
        }
        reported.unsent.pop_front();
    }
    reported.at = Instant::now();
    fail_point!("progress.reported", [partition.0.to_le_bytes()]);
}

/// Splits a report into records of bounded size. The floors come with the last laggards, so all laggards leave the cohort before it advances.
fn records(
    floors: Vec<(PartitionId, Position)>,
    laggards: Vec<Laggard>,
    joined: Vec<(ClientId, Epoch)>,
) -> VecDeque<Record> {
    let mut records = VecDeque::new();
    let (mut some, mut bytes) = (Vec::new(), 0);
    for laggard in laggards {
        if bytes >= RECORD_BYTES || some.len() >= Sessions::PROGRESS_SESSIONS_MAX {
            records.push_back(Record::Progress {
                floors: Vec::new(),
                laggards: std::mem::take(&mut some),
                joined: Vec::new(),
            });
            bytes = 0;
        }
        let done = laggard.progress.iter().map(|cursor| cursor.done.len() + 2);
        bytes += laggard.client.0.len() + size_of::<Position>() * done.sum::<usize>();
        some.push(laggard);
    }
    let mut joined = joined.into_iter();
    loop {
        let count = Sessions::PROGRESS_SESSIONS_MAX - some.len();
        records.push_back(Record::Progress {
            floors: floors.clone(),
            laggards: std::mem::take(&mut some),
            joined: joined.by_ref().take(count).collect(),
        });
        if joined.len() == 0 {
            return records;
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;
    use magpie_state::Cursor;

    use super::*;

    /// The log refuses records above a few megabytes, and a refused report would be retried forever.
    #[test]
    fn a_long_report_is_told_in_parts_and_those_who_leave_come_first() {
        const SESSIONS: usize = 300;
        let laggard = |number: usize| Laggard {
            client: ClientId(Text::try_from(format!("c{number}")).expect("a name")),
            epoch: Epoch(1),
            progress: vec![Cursor {
                partition: PartitionId(0),
                floor: Position(1),
                done: (0..20_000).map(|at| Position(3 + at)).collect(),
            }],
        };
        let floors = vec![(PartitionId(0), Position(9))];
        let records = records(floors, (0..SESSIONS).map(laggard).collect(), Vec::new());
        let mut reported = 0;
        for (at, record) in records.iter().enumerate() {
            let Record::Progress {
                floors, laggards, ..
            } = record
            else {
                panic!("{record:?}");
            };
            assert_eq!(floors.is_empty(), at + 1 < records.len());
            let mut bytes = bytes::BytesMut::new();
            record.encode(&mut bytes);
            assert!(bytes.len() < 2 * RECORD_BYTES, "{}", bytes.len());
            reported += laggards.len();
        }
        assert_eq!(reported, SESSIONS);
    }
}
