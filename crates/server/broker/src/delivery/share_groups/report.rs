//! Collects what this node has to tell the share groups of one partition, and decides when.
//!
//! Below saturation, a commit costs the same whatever it holds. So completions travel with the node's next batch for that partition, and get
//! a commit of their own only if something waits for them, or after [`COMPLETED_WITHIN`].

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use magpie_inbox::AssignmentId;
use magpie_state::{JoinId, Position, Record};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::handle::Handle;

/// How long an urgent report is batched.
const COLLECTED_FOR: Duration = Duration::from_millis(3);
/// The longest that a completion waits for a batch. If the node dies meanwhile, the message is delivered again.
const COMPLETED_WITHIN: Duration = Duration::from_millis(250);
/// This many completions are worth a commit. That also limits what they add to a batch.
const WAITING_MAX: usize = 1024;

/// The most positions (16 bytes each) in one submission, and the overhead of each record in the same unit.
const PART_PLACES_MAX: usize = 16_384;
const RECORD_PLACES: usize = 8;

type Completions = HashMap<JoinId, Vec<Position>, foldhash::fast::RandomState>;

/// The pending reports to one partition.
#[derive(Debug, Default)]
pub(super) struct Report {
    unsent: Mutex<Unsent>,
    wake: Notify,
    /// The number of the last record up to which all are committed.
    pub(super) committed: watch::Sender<u64>,
    /// The number of this node's connections that may have joined a group in this partition.
    pub(super) members: watch::Sender<usize>,
}

#[derive(Debug, Default)]
struct Unsent {
    done: Completions,
    done_count: usize,
    /// The completed messages that a session has bound to a QoS 2 packet id.
    bound: Vec<(Arc<Handle>, AssignmentId)>,
    /// Other records, which are sent after the completions.
    records: Vec<Record>,
    /// The number of records ever queued.
    queued: u64,
    /// The dispatcher may wait for the completion of any message up to here.
    awaited_upto: Position,
    due: Due,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Due {
    /// Nothing is unsent.
    #[default]
    Never,
    /// Only completions are unsent, and nothing waits for them.
    At(Instant),
    Now,
}

/// A report that is due.
pub(super) struct Taken {
    /// Its submissions, in order.
    pub(super) parts: Vec<Vec<Record>>,
    pub(super) bound: Vec<(Arc<Handle>, AssignmentId)>,
    /// The number of its last record.
    pub(super) queued: u64,
}

impl Report {
    /// The number of the last record that was queued.
    pub(super) fn queued(&self) -> u64 {
        self.unsent.lock().queued
    }

    /// Queues a record, and returns its number.
    pub(super) fn push(&self, record: Record) -> u64 {
        self.push_bound(record, None)
    }

    /// As [`push`](Self::push), for a record that may end a message with a QoS 2 packet id.
    pub(super) fn push_bound(
        &self,
        record: Record,
        bound: Option<(Arc<Handle>, AssignmentId)>,
    ) -> u64 {
        let mut unsent = self.unsent.lock();
        unsent.bound.extend(bound);
        unsent.records.push(record);
        unsent.queued += 1;
        let number = unsent.queued;
        self.schedule(unsent, true);
        number
    }

    /// Makes the completions of all messages up to `position` urgent.
    pub(super) fn await_upto(&self, position: Position) {
        let mut unsent = self.unsent.lock();
        unsent.awaited_upto = unsent.awaited_upto.max(position);
    }

    /// Queues a completion. `bound_by` is the connection whose session has bound the message to a QoS 2 packet id.
    pub(super) fn complete(&self, id: AssignmentId, bound_by: Option<&Arc<Handle>>) {
        let (_, join_id, position) = id;
        let mut unsent = self.unsent.lock();
        unsent.done.entry(join_id).or_default().push(position);
        unsent.done_count += 1;
        unsent.bound.extend(bound_by.map(|it| (Arc::clone(it), id)));
        let is_urgent = bound_by.is_some()
            || position <= unsent.awaited_upto
            || unsent.done_count >= WAITING_MAX;
        self.schedule(unsent, is_urgent);
    }

    fn schedule(&self, mut unsent: MutexGuard<'_, Unsent>, is_urgent: bool) {
        unsent.due = match (unsent.due, is_urgent) {
            (Due::Now, _) | (Due::At(_), false) => return,
            (_, true) => Due::Now,
            (Due::Never, false) => Due::At(Instant::now() + COMPLETED_WITHIN),
        };
        drop(unsent);
        self.wake.notify_one();
    }

    /// Takes the completions for a batch that is sent anyway. Urgent ones stay, because their commit is awaited.
    pub(super) fn take_completions(&self) -> Option<Record> {
        let mut unsent = self.unsent.lock();
        matches!(unsent.due, Due::At(_)).then(|| Record::ShareDone {
            done: Vec::from_iter(unsent.take_done()),
        })
    }

    /// Waits until a report needs a commit of its own, and takes it.
    pub(super) async fn next(&self) -> Taken {
        loop {
            let due = self.unsent.lock().due;
            match due {
                Due::Never => self.wake.notified().await,
                Due::At(due) if due <= Instant::now() => break,
                Due::At(due) => drop(tokio::time::timeout_at(due, self.wake.notified()).await),
                Due::Now => break tokio::time::sleep(COLLECTED_FOR).await,
            }
        }
        let mut unsent = self.unsent.lock();
        let (done, records) = (unsent.take_done(), mem::take(&mut unsent.records));
        let (bound, queued) = (mem::take(&mut unsent.bound), unsent.queued);
        drop(unsent);
        let parts = in_parts(done, records);
        Taken {
            parts,
            bound,
            queued,
        }
    }
}

impl Unsent {
    fn take_done(&mut self) -> Completions {
        (self.due, self.done_count) = (Due::Never, 0);
        mem::take(&mut self.done)
    }
}

/// Splits a report into submissions of bounded size. A report grows for as long as its partition has no leader.
fn in_parts(done: Completions, records: Vec<Record>) -> Vec<Vec<Record>> {
    let done = done.into_iter().flat_map(|(join_id, positions)| {
        let some = |positions: &[Position]| Record::ShareDone {
            done: vec![(join_id, positions.to_vec())],
        };
        positions
            .chunks(PART_PLACES_MAX)
            .map(some)
            .collect::<Vec<_>>()
    });
    let mut parts: Vec<Vec<Record>> = Vec::new();
    let mut room = 0;
    for record in done.chain(records) {
        let places = match &record {
            Record::ShareDone { done } => done.iter().map(|(_, positions)| positions.len()).sum(),
            Record::LeaveShare { filter, sent, .. } => {
                sent.as_ref().map_or(0, Vec::len) + filter.as_str().len() / 16
            }
            Record::DetachShare { sent, .. } => sent.as_ref().map_or(0, Vec::len),
            Record::PauseShare { sent, .. } => sent.len(),
            Record::ShareFailed(failure) => 2 * failure.messages.len(),
            _ => 0,
        };
        let weight = places + RECORD_PLACES;
        match parts.last_mut() {
            Some(part) if weight <= room => part.push(record),
            _ => {
                parts.push(vec![record]);
                room = PART_PLACES_MAX;
            }
        }
        room = room.saturating_sub(weight);
    }
    parts
}

#[cfg(test)]
mod tests {
    use magpie_state::PartitionId;

    use super::*;

    fn complete(report: &Report, position: u64) {
        let id = (PartitionId(0), JoinId(Position(1)), Position(position));
        report.complete(id, None);
    }

    fn done(positions: &[u64]) -> Record {
        let positions = positions.iter().copied().map(Position).collect();
        Record::ShareDone {
            done: vec![(JoinId(Position(1)), positions)],
        }
    }

    /// The records of the next report, and how long it has waited.
    async fn next(report: &Report) -> (Vec<Record>, Duration) {
        let start = Instant::now();
        (report.next().await.parts.concat(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn completions_wait_for_a_batch_from_the_time_of_the_oldest() {
        let report = Report::default();
        complete(&report, 5);
        tokio::time::sleep(COMPLETED_WITHIN / 2).await;
        assert_eq!(report.take_completions(), Some(done(&[5])));
        assert_eq!(report.take_completions(), None);
        complete(&report, 6);
        tokio::time::sleep(COMPLETED_WITHIN / 2).await;
        complete(&report, 7);
        assert_eq!(
            next(&report).await,
            (vec![done(&[6, 7])], COMPLETED_WITHIN / 2)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn whatever_is_awaited_takes_the_waiting_completions_along() {
        let report = Report::default();
        let leave = || Record::DetachShare {
            member: 1,
            sent: None,
        };
        complete(&report, 5);
        report.push(leave());
        assert_eq!(report.take_completions(), None);
        assert_eq!(
            next(&report).await,
            (vec![done(&[5]), leave()], COLLECTED_FOR)
        );
        report.await_upto(Position(6));
        complete(&report, 7);
        complete(&report, 6);
        assert_eq!(next(&report).await, (vec![done(&[7, 6])], COLLECTED_FOR));
        (7..).take(WAITING_MAX).for_each(|it| complete(&report, it));
        assert_eq!(next(&report).await.1, COLLECTED_FOR);
    }

    #[test]
    fn a_long_report_goes_in_parts_and_in_order() {
        let join_id = |number| JoinId(Position(number));
        let positions: Vec<_> = (0..40_000).map(Position).collect();
        let done = HashMap::from_iter([(join_id(1), positions.clone())]);
        let part = |member| Record::DetachShare {
            member,
            sent: Some(vec![(join_id(2), Position(9)); 5000]),
        };
        let parts = in_parts(done, (0..10).map(part).collect());
        assert!(parts.len() > 4);
        let (mut told, mut parted) = (Vec::new(), Vec::new());
        for record in parts.iter().flatten() {
            match record {
                Record::ShareDone { done } => {
                    assert!(parted.is_empty(), "what is done comes first");
                    told.extend(done.iter().flat_map(|(_, positions)| positions.clone()));
                }
                Record::DetachShare { member, .. } => parted.push(*member),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(told, positions);
        assert_eq!(parted, (0..10).collect::<Vec<_>>());
        assert!(parts.iter().all(|part| part.len() <= 4));
        assert!(in_parts(HashMap::default(), Vec::new()).is_empty());
    }
}
