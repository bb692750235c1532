//! Reports to the session partitions how far this node's persistent sessions have acknowledged their messages.
//!
//! Once a second, one record per session partition gives the floors of the node's cohort: everything up to these positions is done. The floors are
//! the positions that the tails had passed a second earlier. A session that is behind them leaves the cohort and reports its own cursors whenever
//! they change; it rejoins when it has caught up. A message to many subscribers thus costs one number per node, not one per subscriber.
//!
//! This is the last step of a message's path. Deleting messages that no session needs is left to the cluster's retention.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_cluster::Cluster;
use magpie_failpoint::fail_point;
use magpie_inbox::QueueLock;
use magpie_state::{
    ClientId, Cursor, Epoch, Laggard, PartitionId, Position, Record, SessionProgress, Version,
    partition_of,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::delivery::subscribers::Subscribers;
use crate::handle::Handle;

/// The interval between reports.
const EVERY: Duration = Duration::from_secs(1);
/// The interval between reports without changes. If this node dies, its last report is when its clients were last seen.
const ALIVE_EVERY: Duration = Duration::from_secs(10);
/// The most sessions that one report names, apart from those that must leave the cohort.
const SESSIONS_MAX: usize = 4096;
/// A new record begins at this size. Reports can be large: a session with one unacknowledged message lists every later one that is done.
const RECORD_BYTES: usize = 1 << 20;

/// The attached persistent sessions, by session partition.
#[derive(Debug)]
pub(crate) struct ProgressTracker {
    by_partition: Vec<Mutex<Sessions>>,
}

/// The key is the connection number.
type Sessions = HashMap<u64, TrackedSession, foldhash::fast::RandomState>;

#[derive(Debug)]
struct TrackedSession {
    handle: Arc<Handle>,
    reported: ReportedAs,
    /// The final cursors, once the connection has closed. The session must leave the cohort before the floors advance, because its detach may commit
    /// at any later time.
    ended: Option<Vec<Cursor>>,
}

/// How a session's progress was last reported to its partition.
#[derive(Debug, PartialEq, Eq)]
enum ReportedAs {
    /// The session shares the cohort's floors.
    InCohort,
    /// The session has its own cursors; `None` if nothing was reported since the attach.
    Own(Option<Vec<Cursor>>),
}

impl ProgressTracker {
    pub(crate) fn new(partitions: u16) -> Self {
        let mut by_partition = Vec::new();
        by_partition.resize_with(usize::from(partitions), Mutex::default);
        Self { by_partition }
    }

    /// Starts to track an attached session. Its lanes must already be set up.
    pub(crate) fn add(&self, handle: &Arc<Handle>) {
        if let Some(mut sessions) = self.sessions_of(handle) {
            let session = TrackedSession {
                handle: Arc::clone(handle),
                reported: ReportedAs::Own(None),
                ended: None,
            };
            sessions.insert(handle.number, session);
        }
    }

    /// Runs `end`, which closes the inbox and returns its final progress. Reports are locked out meanwhile, so that none advances past messages that
    /// the session leaves unacknowledged.
    pub(crate) fn end(
        &self,
        handle: &Handle,
        end: impl FnOnce() -> Option<SessionProgress>,
    ) -> Option<SessionProgress> {
        let sessions = self.sessions_of(handle);
        let last = end();
        if let Some(mut sessions) = sessions
            && let Some(session) = sessions.get_mut(&handle.number)
        {
            match (&session.reported, &last) {
                (ReportedAs::InCohort, Some(last)) => session.ended = Some(last.cursors.clone()),
                _ => {
                    sessions.remove(&handle.number);
                }
            }
        }
        last
    }

    fn sessions_of(&self, handle: &Handle) -> Option<MutexGuard<'_, Sessions>> {
        let partitions = u16::try_from(self.by_partition.len()).ok()?;
        let partition = partition_of(&handle.client()?.0, partitions);
        Some(self.lock(partition))
    }

    fn lock(&self, partition: PartitionId) -> MutexGuard<'_, Sessions> {
        self.by_partition[usize::from(partition.0)].lock()
    }
}

/// The state of reporting to one partition.
struct Reported {
    /// The floors of the last report.
    floors: Vec<Position>,
    /// Records that the cluster has not accepted yet, in order. They are sent before any newer report.
    unsent: VecDeque<Record>,
    /// When the last report was committed.
    at: Instant,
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
    };
    let mut passed_before: Option<Vec<Position>> = None;
    loop {
        ticks.tick().await;
        if reported.unsent.is_empty() && tracker.lock(partition).is_empty() {
            passed_before = None;
            continue;
        }
        let passed = subscribers.positions.all_passed();
        if let Some(floors) = passed_before.replace(passed.clone()) {
            let report = report(cluster, tracker, partition, &mut reported, &floors, &passed);
            report.await;
        }
    }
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
        let mut sessions = tracker.lock(partition);
        reported.unsent = compose(&mut sessions, &reported.floors, floors, passed);
        drop(sessions);
        if !reported.unsent.is_empty() {
            reported.floors = floors.to_vec();
        } else if reported.at.elapsed() >= ALIVE_EVERY && cluster.allows(Version::FOURTH) {
            reported.unsent = records(Vec::new(), Vec::new(), Vec::new());
        } else {
            return;
        }
    }
    fail_point!("progress.composed", [partition.0.to_le_bytes()]);
    while let Some(record) = reported.unsent.front() {
        if let Err(error) = cluster.report_progress(partition, record.clone()).await {
            // The record is retried before anything newer. A record whose outcome is unknown stays in the node's stream.
            debug!(%partition, %error, "progress report failed, retrying");
            return;
        }
        reported.unsent.pop_front();
    }
    reported.at = Instant::now();
    fail_point!("progress.reported", [partition.0.to_le_bytes()]);
}

/// Builds the records for the changes since the last report; empty if there are none.
fn compose(
    sessions: &mut Sessions,
    reported_floors: &[Position],
    floors: &[Position],
    passed: &[Position],
) -> VecDeque<Record> {
    if sessions.is_empty() {
        return VecDeque::new();
    }
    let at = |positions: &[Position], partition: PartitionId| {
        let position = positions.get(usize::from(partition.0));
        position.copied().unwrap_or(Position::START)
    };
    let (mut laggards, mut joined) = (Vec::new(), Vec::new());
    let mut has_members = false;
    for (_, TrackedSession { handle, ended, .. }) in
        sessions.extract_if(|_, session| session.ended.is_some())
    {
        if let (Some(client), Some(epoch), Some(progress)) =
            (handle.client(), handle.epoch(), ended)
        {
            laggards.push(Laggard {
                client: client.clone(),
                epoch,
                progress,
            });
        }
    }
    for TrackedSession {
        handle, reported, ..
    } in sessions.values_mut()
    {
        let (Some(client), Some(epoch)) = (handle.client(), handle.epoch()) else {
            continue;
        };
        let is_caught_up = handle
            .mailbox
            .with_queue(|queue| queue.is_done_upto(|it| at(floors, it)));
        let has_room = laggards.len() + joined.len() < SESSIONS_MAX;
        match is_caught_up {
            true if *reported == ReportedAs::InCohort => has_members = true,
            true if has_room => {
                joined.push((client.clone(), epoch));
                *reported = ReportedAs::InCohort;
                has_members = true;
            }
            // The report is full. The session keeps its last reported cursors, which remain valid.
            true => {}
            // A session that falls behind must leave the cohort, even if the report is full.
            false if has_room || *reported == ReportedAs::InCohort => {
                let cursors = handle
                    .mailbox
                    .with_queue(|queue| queue.cursors(|it| at(passed, it)));
                let own = ReportedAs::Own(cursors.clone());
                if let (Some(progress), true) = (cursors, *reported != own) {
                    laggards.push(Laggard {
                        client: client.clone(),
                        epoch,
                        progress,
                    });
                    *reported = own;
                }
            }
            false => {}
        }
    }
    let has_changed = !laggards.is_empty() || !joined.is_empty();
    if !has_changed && (reported_floors == floors || !has_members) {
        return VecDeque::new();
    }
    let floors = (0u16..).map(PartitionId).zip(floors.iter().copied());
    records(floors.collect(), laggards, joined)
}

/// Splits a report into records of bounded size. The floors are in the last one, so all laggards leave the cohort before it advances.
fn records(
    floors: Vec<(PartitionId, Position)>,
    laggards: Vec<Laggard>,
    joined: Vec<(ClientId, Epoch)>,
) -> VecDeque<Record> {
    let mut records = VecDeque::new();
    let (mut some, mut bytes) = (Vec::new(), 0);
    for laggard in laggards {
        if bytes >= RECORD_BYTES {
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
    records.push_back(Record::Progress {
        floors,
        laggards: some,
        joined,
    });
    records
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
