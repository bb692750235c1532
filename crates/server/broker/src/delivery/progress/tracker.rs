//! Finds the sessions whose progress has to be reported.
//!
//! A session in the cohort that has nothing to acknowledge stays there whatever the floors are, so it is not visited. Its mailbox lists it as busy
//! when that changes. A report thus costs nothing for idle clients.

use std::collections::HashMap;
use std::sync::Arc;

use magpie_failpoint::Size;
use magpie_inbox::QueueLock;
use magpie_state::{
    ClientId, Cursor, Epoch, Laggard, PartitionId, Position, SessionProgress, partition_of,
};
use parking_lot::{Mutex, MutexGuard};

use crate::handle::Handle;
use crate::mailbox::BusyList;

/// The most sessions that one report names, apart from those that must leave the cohort.
const SESSIONS_MAX: usize = 4096;
/// More sessions than this that fall behind at once are a crowd.
const CROWD: usize = 2 * SESSIONS_MAX;
/// The sessions that are visited before other tasks may run.
const STEP: Size<usize> = Size::new(512, "queue page", 1);

/// The attached persistent sessions, by session partition.
#[derive(Debug)]
pub(crate) struct ProgressTracker {
    by_partition: Vec<Mutex<Sessions>>,
}

#[derive(Debug, Default)]
struct Sessions {
    /// The key is the connection number.
    all: HashMap<u64, TrackedSession, foldhash::fast::RandomState>,
    /// The sessions that the next report visits: all whose mailboxes are not being watched, and those that have ended.
    busy: BusyList,
    in_cohort: usize,
}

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

/// The changes since the last report. They count as reported from now on.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) laggards: Vec<Laggard>,
    pub(super) joined: Vec<(ClientId, Epoch)>,
    /// Whether any session shares the floors.
    pub(super) has_cohort: bool,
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
            sessions.all.insert(handle.number, session);
            sessions.busy.lock().push(handle.number);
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
            && let Some(session) = sessions.all.get_mut(&handle.number)
        {
            if let (ReportedAs::InCohort, Some(last)) = (&session.reported, &last) {
                session.ended = Some(last.cursors.clone());
                sessions.busy.lock().push(handle.number);
            } else {
                sessions.remove(handle.number);
            }
        }
        last
    }

    pub(super) fn is_empty(&self, partition: PartitionId) -> bool {
        self.lock(partition).all.is_empty()
    }

    /// Whether a crowd of sessions would have to leave the cohort for it to reach `floors`.
    pub(super) async fn has_crowd_behind(
        &self,
        partition: PartitionId,
        floors: &[Position],
    ) -> bool {
        let busy = Arc::clone(&self.lock(partition).busy);
        let busy = Some(busy.lock())
            .filter(|it| it.len() > CROWD)
            .map(|it| it.clone());
        let mut behind = 0;
        // The newest entries are the likeliest.
        for step in busy.unwrap_or_default().rchunks(STEP.get()) {
            tokio::task::yield_now().await;
            let sessions = self.lock(partition);
            let step = step.iter().filter_map(|number| sessions.all.get(number));
            behind += step
                .filter(|it| {
                    it.reported == ReportedAs::InCohort && !is_done_upto(&it.handle, floors)
                })
                .count();
            if behind > CROWD {
                return true;
            }
        }
        false
    }

    /// Visits the busy sessions of a partition. The tails must have passed `floors` and `passed` before the call, so that every session with an
    /// unacknowledged message up to there is listed.
    pub(super) async fn changes(
        &self,
        partition: PartitionId,
        floors: &[Position],
        passed: &[Position],
        has_lease: impl Fn() -> bool,
    ) -> Changes {
        let busy = std::mem::take(&mut *self.lock(partition).busy.lock());
        let mut changes = Changes::default();
        for (at, step) in busy.chunks(STEP.get()).enumerate() {
            if at > 0 {
                tokio::task::yield_now().await;
            }
            let mut sessions = self.lock(partition);
            for number in step {
                sessions.visit(*number, floors, passed, &has_lease, &mut changes);
            }
        }
        changes.has_cohort = self.lock(partition).in_cohort > 0;
        changes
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

impl Sessions {
    fn remove(&mut self, number: u64) {
        let session = self.all.remove(&number);
        self.in_cohort -=
            usize::from(session.is_some_and(|it| it.reported == ReportedAs::InCohort));
        if self.all.is_empty() {
            // No report is made, which would empty the list.
            self.busy.lock().clear();
        }
    }

    fn visit(
        &mut self,
        number: u64,
        floors: &[Position],
        passed: &[Position],
        has_lease: impl Fn() -> bool,
        changes: &mut Changes,
    ) {
        let Some(TrackedSession {
            handle,
            reported,
            ended,
        }) = self.all.get_mut(&number)
        else {
            return;
        };
        let (Some(client), Some(epoch)) = (handle.client(), handle.epoch()) else {
            return self.busy.lock().push(number);
        };
        let laggard = |progress| Laggard {
            client: client.clone(),
            epoch,
            progress,
        };
        if let Some(progress) = ended.take() {
            changes.laggards.push(laggard(progress));
            return self.remove(number);
        }
        let mailbox = &handle.mailbox;
        let was_in_cohort = *reported == ReportedAs::InCohort;
        // If the report is full, a session outside the cohort keeps its last reported cursors, which remain valid.
        if was_in_cohort || changes.laggards.len() + changes.joined.len() < SESSIONS_MAX {
            if is_done_upto(handle, floors) {
                changes
                    .joined
                    .extend((!was_in_cohort).then(|| (client.clone(), epoch)));
                *reported = ReportedAs::InCohort;
            } else if let Some(cursors) =
                mailbox.with_queue(|queue| queue.cursors(|it| at(passed, it), has_lease))
                && !matches!(reported, ReportedAs::Own(Some(known)) if *known == cursors)
            {
                changes.laggards.push(laggard(cursors.clone()));
                *reported = ReportedAs::Own(Some(cursors));
            }
        }
        let is_in_cohort = *reported == ReportedAs::InCohort;
        self.in_cohort = self.in_cohort + usize::from(is_in_cohort) - usize::from(was_in_cohort);
        if !(is_in_cohort && mailbox.watch(&self.busy, number)) {
            self.busy.lock().push(number);
        }
    }
}

fn is_done_upto(handle: &Handle, floors: &[Position]) -> bool {
    handle
        .mailbox
        .with_queue(|queue| queue.is_done_upto(|it| at(floors, it)))
}

fn at(positions: &[Position], partition: PartitionId) -> Position {
    let position = positions.get(usize::from(partition.0));
    position.copied().unwrap_or(Position::START)
}

#[cfg(test)]
mod tests {
    use magpie_codec::{Message, QoS, TopicName};
    use magpie_inbox::{Inbox, Origin};
    use magpie_session::Delivery;

    use super::*;
    use crate::mailbox::Wakes;

    const PARTITION: PartitionId = PartitionId(0);

    fn subscriber(number: u64) -> Arc<Handle> {
        let handle = Handle::connected(number, "phone", 60);
        handle.set_epoch(Epoch(1));
        Inbox::default().make_persistent(&*handle.mailbox, 100);
        handle
            .mailbox
            .with_queue(|queue| queue.open_lanes(&[(PARTITION, 0)], &mut []));
        handle
    }

    fn offer(handle: &Handle, index: u64) {
        let delivery = Delivery {
            message: Arc::new(Message::new(TopicName::from_static("t"), "x".into())),
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_ids: Default::default(),
            token: Origin::Log(PARTITION, Position::at(index, 0)).into(),
            expires_at: None,
            overlapping: None,
            published: Default::default(),
        };
        handle
            .mailbox
            .offer(&mut Wakes::default(), |queue, compactor| {
                queue.offer(delivery, compactor)
            });
    }

    #[tokio::test]
    async fn an_idle_session_is_not_visited_until_it_is_offered_a_message() {
        let (tracker, handle) = (ProgressTracker::new(1), subscriber(1));
        let report = async |index| {
            let floors = [Position::end_of(index)];
            let it = tracker.changes(PARTITION, &floors, &floors, || true).await;
            let to_visit = tracker.lock(PARTITION).busy.lock().len();
            (it.joined.len(), it.laggards.len(), it.has_cohort, to_visit)
        };
        tracker.add(&handle);
        assert_eq!(report(1).await, (1, 0, true, 0));
        assert_eq!(report(2).await, (0, 0, true, 0));
        offer(&handle, 4);
        assert_eq!(
            report(3).await,
            (0, 0, true, 1),
            "the floors have not reached it"
        );
        assert_eq!(report(4).await, (0, 1, false, 1));
        assert_eq!(
            report(5).await,
            (0, 0, false, 1),
            "its cursors are the same"
        );
    }

    #[tokio::test]
    async fn a_message_to_very_many_makes_a_crowd_once_the_floors_pass_it() {
        let (tracker, floors) = (ProgressTracker::new(1), |index| [Position::end_of(index)]);
        let handles = Vec::from_iter((0..=CROWD as u64).map(subscriber));
        handles.iter().for_each(|it| tracker.add(it));
        while !tracker
            .changes(PARTITION, &floors(1), &floors(1), || true)
            .await
            .joined
            .is_empty()
        {}
        handles[1..].iter().for_each(|it| offer(it, 2));
        assert!(!tracker.has_crowd_behind(PARTITION, &floors(2)).await);
        offer(&handles[0], 2);
        assert!(!tracker.has_crowd_behind(PARTITION, &floors(1)).await);
        assert!(tracker.has_crowd_behind(PARTITION, &floors(2)).await);
    }
}
