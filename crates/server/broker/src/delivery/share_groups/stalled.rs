//! Detects stalled members of share groups, pauses them, and lists them for the alarm. With
//! `cluster.share_ack_timeout`, it also disconnects them.
//!
//! A dispatcher's window is per partition and group, but a client's inflight window is per connection. So only the client's node can see that
//! it takes nothing. It then commits a pause in the member's partitions, which return its unsent messages to their groups.
//!
//! ```text
//!          messages are queued and none is sent for a while
//!  active ──────────────────────────────────────────────────► paused
//!     ▲                                                         │
//!     └────── the inflight window and the socket have capacity ─┘
//! ```
//!
//! A member whose window is not full is never paused, because it may acknowledge in batches. It can still raise the alarm.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use magpie_failpoint::{Exempt, exempt};
use magpie_inbox::{Inbox, QueueLock, ShareProgress};
use magpie_session::Eviction;
use magpie_state::{ClientId, PartitionId, Position, Record};
use tokio_util::sync::CancellationToken;

use super::{ShareGroups, in_partition};
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::metrics::Metrics;

/// How often the members are sampled.
const SAMPLE_EVERY: Duration = Duration::from_millis(200);
/// A member is paused when it was sent none of its queued messages for this long. The time doubles with each pause; otherwise a worker with long
/// jobs would return its whole queue after every job.
const PAUSE_AFTER_MIN: Duration = Duration::from_secs(1);
const PAUSE_AFTER_MAX: Duration = Duration::from_secs(32);
/// The doubling starts over after this time without a pause.
const PAUSE_FORGOTTEN_AFTER: Duration = Duration::from_secs(600);
/// A member raises the alarm when it has acknowledged nothing for this long.
const ALARM_AFTER: Duration = Duration::from_secs(30);

/// A connection's pauses in one partition. They identify assignments that were still on their way to this node, and are void.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    pub(super) uncommitted: usize,
    /// The log index of the last committed pause.
    pub(super) index: u64,
}

impl ShareGroups {
    /// Pauses a connection in all its groups, and returns its unsent messages to them. It may be paused already.
    pub(crate) fn pause(&self, handle: &Handle, inbox: &mut Inbox) {
        let mut members = self.members.lock();
        let Some(member) = members.get_mut(&handle.number) else {
            return;
        };
        let Some(sent) = handle
            .mailbox
            .with_queue(|queue| inbox.withdraw_shared(queue))
        else {
            return;
        };
        handle.set_paused(true);
        for &partition in &member.partitions {
            member.pauses.entry(partition).or_default().uncommitted += 1;
            self.of(partition).push(Record::PauseShare {
                member: handle.number,
                sent: in_partition(&sent, partition),
            });
        }
    }

    /// Lets the groups assign messages to a paused connection again.
    pub(crate) fn resume(&self, handle: &Handle) {
        handle.set_paused(false);
        if let Some(member) = self.members.lock().get(&handle.number) {
            for &partition in member.pauses.keys() {
                self.of(partition).push(Record::ResumeShare {
                    member: handle.number,
                });
            }
        }
    }

    /// The clients that raise the alarm, sorted.
    pub(crate) fn stalled_members(&self) -> Vec<ClientId> {
        self.stalled.lock().clone()
    }

    /// Notes the pauses among `records`, which were committed at `position`. Returns false if there are some and the position is unknown, as it
    /// can be after a leader change. The records must then be committed again.
    pub(super) fn note_pauses(
        &self,
        partition: PartitionId,
        records: &[Record],
        position: Option<Position>,
    ) -> bool {
        for record in records {
            let Record::PauseShare { member, .. } = record else {
                continue;
            };
            let Some(position) = position else {
                return false;
            };
            let mut members = self.members.lock();
            if let Some(pauses) = members
                .get_mut(member)
                .and_then(|it| it.pauses.get_mut(&partition))
            {
                pauses.uncommitted -= 1;
                pauses.index = position.index();
            }
        }
        true
    }
}

/// Samples this node's members, until the node stops.
pub(super) async fn watch(
    shares: Arc<ShareGroups>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let mut detectors = Detectors::default();
    while stop
        .run_until_cancelled(magpie_task::tick(SAMPLE_EVERY))
        .await
        .is_some()
    {
        let count = shares.members.lock().len();
        // A stalled member causes no event, so each one has to be sampled.
        let stalled = exempt(Exempt::FromAll, || {
            magpie_task::visit_clients(count, || sample(&shares, &mut detectors))
        });
        metrics.stalled_members.set(stalled.len() as f64);
        *shares.stalled.lock() = stalled;
    }
}

/// The detectors of the members, by connection number.
type Detectors = HashMap<u64, Detector, foldhash::fast::RandomState>;

/// Pauses the members that have stalled. Returns those that raise the alarm, sorted.
fn sample(shares: &ShareGroups, detectors: &mut Detectors) -> Vec<ClientId> {
    let handles: Vec<_> = {
        let members = shares.members.lock();
        detectors.retain(|number, _| members.contains_key(number));
        members.values().map(|it| Arc::clone(&it.handle)).collect()
    };
    let now = Instant::now();
    let mut stalled = Vec::new();
    let ack_timeout = shares.cluster.shares.ack_timeout();
    for handle in handles {
        let detector = detectors
            .entry(handle.number)
            .or_insert_with(|| Detector::new(now));
        if detector.handle_sample(Sample::of(&handle), now) {
            // A closed connection has already returned its messages.
            handle.notify(MailboxEvent::Stalled);
        }
        if ack_timeout.is_some_and(|it| now - detector.owes_since >= it) {
            detector.owes_since = now;
            let client = handle.client().map(tracing::field::display);
            tracing::warn!(
                client,
                "disconnecting a member that has exceeded cluster.share_ack_timeout"
            );
            handle.mailbox.evict(Eviction::Kicked);
        }
        if detector.raises_alarm(now) {
            stalled.extend(handle.client().cloned());
        }
    }
    stalled.sort_unstable();
    stalled
}

/// The state of a member's connection at one moment.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    /// The number of PUBLISH packets so far, of any subscription.
    sent: u64,
    /// Whether messages of any subscription are queued in memory.
    has_queued: bool,
    shared: ShareProgress,
    is_paused: bool,
}

impl Sample {
    fn of(handle: &Handle) -> Self {
        handle.mailbox.with_queue(|queue| Self {
            sent: handle.traffic.sent.load(Ordering::Relaxed),
            has_queued: queue.held().messages > 0,
            shared: queue.share_progress(),
            is_paused: handle.is_paused(),
        })
    }

    /// Whether messages are waiting to be sent. For a paused member, only those count that another pause would return.
    const fn is_waiting(self) -> bool {
        self.shared.has_unsent || self.has_queued && !self.is_paused
    }
}

/// Judges the samples of one member.
#[derive(Debug)]
struct Detector {
    last: Sample,
    /// The last time that the member was sent a message, or had none waiting.
    blocked_since: Instant,
    /// The last time that the member acknowledged a message, or owed no acknowledgement and was not paused.
    silent_since: Instant,
    /// The last time that the member acknowledged a message, or owed no acknowledgement.
    owes_since: Instant,
    pause_after: Duration,
    paused_at: Instant,
}

impl Detector {
    fn new(now: Instant) -> Self {
        Self {
            last: Sample::default(),
            blocked_since: now,
            silent_since: now,
            owes_since: now,
            pause_after: PAUSE_AFTER_MIN,
            paused_at: now,
        }
    }

    /// Returns whether the member should be paused.
    fn handle_sample(&mut self, sample: Sample, now: Instant) -> bool {
        let last = std::mem::replace(&mut self.last, sample);
        let has_acknowledged = sample.shared.acknowledged != last.shared.acknowledged;
        if has_acknowledged || !sample.shared.has_unacknowledged {
            self.owes_since = now;
        }
        if has_acknowledged || !(sample.shared.has_unacknowledged || sample.is_paused) {
            self.silent_since = now;
        }
        if sample.sent != last.sent || !sample.is_waiting() {
            self.blocked_since = now;
        }
        if now - self.paused_at >= PAUSE_FORGOTTEN_AFTER {
            self.pause_after = PAUSE_AFTER_MIN;
        }
        let limit = if sample.is_paused {
            PAUSE_AFTER_MIN
        } else {
            self.pause_after
        };
        if now - self.blocked_since < limit {
            return false;
        }
        if !sample.is_paused {
            self.pause_after = PAUSE_AFTER_MAX.min(2 * self.pause_after);
        }
        (self.blocked_since, self.paused_at) = (now, now);
        true
    }

    fn raises_alarm(&self, now: Instant) -> bool {
        now - self.silent_since >= ALARM_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one sample per second, and returns the seconds of the pauses and of the first alarm.
    fn run(seconds: u64, sample_at: impl Fn(u64) -> Sample) -> (Vec<u64>, Option<u64>) {
        let start = Instant::now();
        let (mut detector, mut pauses, mut alarm) = (Detector::new(start), Vec::new(), None);
        for second in 0..seconds {
            let now = start + Duration::from_secs(second);
            pauses.extend(
                detector
                    .handle_sample(sample_at(second), now)
                    .then_some(second),
            );
            alarm = alarm.or_else(|| detector.raises_alarm(now).then_some(second));
        }
        (pauses, alarm)
    }

    fn worker(jobs_done: u64, has_unsent: bool) -> Sample {
        Sample {
            sent: jobs_done + 1,
            has_queued: has_unsent,
            shared: ShareProgress {
                acknowledged: jobs_done,
                has_unacknowledged: true,
                has_unsent,
            },
            is_paused: false,
        }
    }

    #[test]
    fn idle_and_busy_members_are_left_alone() {
        assert_eq!(run(100, |_| Sample::default()), (vec![], None));
        assert_eq!(run(100, |second| worker(second, true)), (vec![], None));
    }

    #[test]
    fn a_member_that_acknowledges_nothing_raises_the_alarm_although_its_window_is_not_full() {
        assert_eq!(run(100, |_| worker(0, false)), (vec![], Some(30)));
    }

    #[test]
    fn a_paused_member_is_paused_again_only_for_a_late_assignment() {
        let sample_at = |second| Sample {
            has_queued: true,
            is_paused: second > 1,
            ..worker(0, second <= 1 || second == 5)
        };
        assert_eq!(run(100, sample_at), (vec![1, 5], Some(30)));
    }

    #[test]
    fn a_worker_with_long_jobs_is_not_paused_after_each() {
        let (pauses, alarm) = run(600, |second| worker(second / 5, true));
        assert_eq!((pauses, alarm), (vec![1, 3, 9], None));
    }
}
