//! Holds a replica's index below its [ceiling](magpie_state::partition::MemoryShare), without evicting anything.

use std::time::Duration;

use magpie_state::partition::{Append, IndexRequest, MemoryShare};

use super::PartitionIndex;
use super::admission::{Admission, Amounts, MESSAGE_BYTES, topic_memory};
use super::topics::Publisher;

/// A measurement visits every topic. The pause after it is this long for each, which is about 50
/// times as long as the visit.
const PAUSE_PER_TOPIC: Duration = Duration::from_micros(1);

impl PartitionIndex {
    /// The memory that counted against the ceiling when the index last caught up; `None` until it is built.
    pub fn charged_bytes(&self) -> Option<u64> {
        *self.measured.lock()
    }

    /// Whether the index has used more than half of its ceiling.
    pub fn is_tight(&self) -> bool {
        *self.tight.borrow()
    }

    /// Resolves when the index [is tight](Self::is_tight).
    pub async fn until_tight(&self) {
        // The sender lives in `self`.
        let _ = self.tight.subscribe().wait_for(|it| *it).await;
    }

    /// Marks the messages of a batch that do not fit, so that the partition rejects them. Returns
    /// whether there were any.
    pub(crate) fn mark_refused(&self, append: &mut Append) -> bool {
        let mut admission = self.admission.lock();
        let Some(admission) = &mut *admission else {
            return false;
        };
        let followed = self.followed.lock();
        let refused = append.refuse_queueable(|request: IndexRequest<'_>| {
            let mut bytes = MESSAGE_BYTES;
            if !followed.index.has_topic(request.topic) {
                bytes += topic_memory(request.topic.as_str().len());
            }
            let publisher = self.publisher_of(request.sender);
            if request.is_clearing {
                admission.admit_clearing(publisher, bytes)
            } else {
                admission.admit(publisher, bytes)
            }
        });
        magpie_failpoint::case!("a full index refuses a message", refused > 0);
        refused > 0
    }

    /// Compares the index with its ceiling. Returns the least pause before the next call.
    pub(super) async fn measure(&self) -> Duration {
        // A follower measures the size too, so that it is ready when it is elected.
        let mut amounts = Amounts::default();
        let mut topics = 0;
        if self.group.is_leader() && self.size_and_limits().1.is_some() {
            magpie_task::scan(0, |step| {
                let has_more = self.followed.lock().index.add_amounts(step, &mut amounts);
                has_more.then_some(step + 1)
            })
            .await;
            topics = self.followed.lock().index.topic_count() as u32;
        }
        let (used, limits) = self.size_and_limits();
        *self.measured.lock() = Some(used);
        self.tight
            .send_if_modified(|it| std::mem::replace(it, limits.is_some()) != *it);
        let Some((ceiling, share)) = limits else {
            *self.admission.lock() = None;
            return Duration::ZERO;
        };
        // The partitions that have borrowed from this one count as one publisher.
        amounts.insert(Publisher::default(), share.lent());
        let mut admission = self.admission.lock();
        *admission = Some(Admission::new(
            used,
            ceiling,
            share.reserve(),
            amounts,
            admission.as_ref(),
        ));
        PAUSE_PER_TOPIC * topics
    }

    /// The memory of the index. If that exceeds half of its ceiling, also the ceiling and the share that it follows from.
    fn size_and_limits(&self) -> (u64, Option<(u64, MemoryShare)>) {
        let limits = self.group.with_state(|state| {
            let share = state.limits().memory?;
            Some((share.index_ceiling(state.memory().total()), share))
        });
        let used = self.followed.lock().index.charged_bytes();
        (used, limits.filter(|(ceiling, _)| used > ceiling / 2))
    }
}
