//! The copies of QoS 0 messages that one partition has not committed yet, and who may add to them.
//!
//! A user may hold at most as much of the buffer as remains free. So one user fills half of it, and
//! n busy users leave 1/(n + 1) to those who publish little (P19). Nothing is ever evicted. A
//! dropped copy is noted in the batch that would have had it, and committed as a gap.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use foldhash::fast::RandomState;
use magpie_codec::Message;
use magpie_failpoint::Size;
use magpie_state::partition::DISORDER_MS_MAX;
use magpie_state::{EncodedRecords, PublishHead, Qos0Loss, RuleSet};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A batch ends with the record that reaches this size.
const BATCH_BYTES: Size<usize> = Size::new(128 << 10, "log segment", 2 << 10);
/// The memory of a record beyond its message and client id, including its bookkeeping.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The memory of all buffers of a node. A burst usually goes to one partition, so a buffer can
/// borrow what the others leave.
pub(super) struct Pool {
    /// The most bytes in one buffer.
    pub(super) buffer_bytes_max: usize,
    /// A buffer can always have this much, even if a stalled partition has borrowed the rest.
    pub(super) share_bytes: usize,
    /// A buffer exceeds its share only while all together have less than this.
    pub(super) bytes_max: usize,
    /// The bytes in all buffers.
    pub(super) bytes: AtomicUsize,
}

/// The buffer of one partition. Its limit covers the batches that were submitted, too.
pub(super) struct Buffer {
    pool: Arc<Pool>,
    /// The sum of `held`.
    bytes: usize,
    held: HashMap<Owner, usize, RandomState>,
    /// The batches that are not submitted yet, oldest first. Only the last one grows.
    waiting: VecDeque<Batch>,
    /// The beginning and the token of each batch that is not released, oldest first.
    unsettled: Vec<(Instant, CancellationToken)>,
    /// The latest time of a message, in Unix milliseconds.
    newest_ms: u64,
    /// No further message gets an earlier time.
    floor_ms: u64,
}

/// The hash of a user name, or of the client id of a publisher without one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Owner(u64);

/// Records that are submitted together.
pub(super) struct Batch {
    pub(super) records: EncodedRecords,
    /// When its first message arrived.
    pub(super) began: Instant,
    /// The dropped copies that it reports.
    pub(super) lost: Qos0Loss,
    pub(super) claim: Claim,
}

/// The part of the buffer that a batch holds until it is committed or lost.
pub(super) struct Claim {
    /// The loss to report if the batch is not committed.
    pub(super) at_stake: Qos0Loss,
    weights: Vec<(Owner, usize)>,
    settled: CancellationToken,
    settles: DropGuard,
}

/// The result of [`Buffer::push`].
pub(super) struct Pushed {
    pub(super) is_dropped: bool,
    /// The owner holds at least half of what it may.
    pub(super) is_pressed: bool,
    /// Cancelled when the copy or its gap is committed, or has failed.
    pub(super) settled: CancellationToken,
}

impl Buffer {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self {
            pool,
            bytes: 0,
            held: HashMap::default(),
            waiting: VecDeque::new(),
            unsettled: Vec::new(),
            newest_ms: 0,
            floor_ms: 0,
        }
    }

    /// Returns the time of the next message: `published_ms`, unless a cut has raised it.
    pub(super) fn stamp(&mut self, published_ms: u64) -> u64 {
        let stamp_ms = later_of(published_ms, self.floor_ms);
        self.newest_ms = later_of(stamp_ms, self.newest_ms);
        stamp_ms
    }

    /// Gives all further messages at least this time. Returns the latest time so far.
    pub(super) fn cut(&mut self, floor_ms: u64) -> u64 {
        if floor_ms > 0 {
            self.floor_ms = later_of(floor_ms, self.floor_ms);
        }
        self.newest_ms
    }

    /// Adds a message, or else a gap for its `rules` if its owner holds too much.
    pub(super) fn push(
        &mut self,
        head: &PublishHead<'_>,
        message: &Message,
        rules: RuleSet,
    ) -> Pushed {
        let user = message.sender.as_deref();
        let name = (user.is_some(), user.unwrap_or(head.client.0.as_str()));
        let owner = Owner(self.held.hasher().hash_one(name));
        // The largest packet may exceed a small buffer, and must still get through.
        let weight = RECORD_OVERHEAD_BYTES + head.client.0.len() + message.bytes();
        let weight = weight.min(self.pool.buffer_bytes_max.min(self.pool.bytes_max) / 4);
        let held = self.held.get(&owner).copied().unwrap_or(0) + weight;
        let free = self.free_bytes().saturating_sub(weight);
        let is_dropped = held > free;
        if !is_dropped {
            self.held.insert(owner, held);
            self.bytes += weight;
            self.pool.bytes.fetch_add(weight, Ordering::Relaxed);
        }
        let until_ms = head.published_ms.saturating_add(1);
        let loss = Qos0Loss { rules, until_ms };
        let batch = self.open_batch();
        if is_dropped {
            batch.lost.add(loss);
        } else {
            batch.records.push_publish(head, message);
            batch.claim.at_stake.add(loss);
            match batch.claim.weights.last_mut() {
                Some((last, sum)) if *last == owner => *sum += weight,
                _ => batch.claim.weights.push((owner, weight)),
            }
        }
        Pushed {
            is_dropped,
            is_pressed: held.saturating_mul(3) >= free,
            settled: batch.claim.settled.clone(),
        }
    }

    /// Makes the next batch report the loss of an earlier one.
    pub(super) fn report(&mut self, loss: Qos0Loss) {
        if loss.rules.is_empty() {
            return;
        }
        match self.waiting.front_mut() {
            Some(next) => next.lost.add(loss),
            None => self.open_batch().lost.add(loss),
        }
    }

    /// The number of batches to submit.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Removes the oldest batch to submit. It must be [released](Self::release).
    pub(super) fn take(&mut self) -> Option<Batch> {
        self.waiting.pop_front()
    }

    /// Frees the capacity of a batch that is committed or lost, and ends the waits for it.
    pub(super) fn release(&mut self, claim: Claim) {
        for (owner, weight) in claim.weights {
            self.bytes -= weight;
            self.pool.bytes.fetch_sub(weight, Ordering::Relaxed);
            let held = self.held.get_mut(&owner).expect("a claim has its owners");
            *held -= weight;
            if *held == 0 {
                self.held.remove(&owner);
            }
        }
        drop(claim.settles);
        self.unsettled.retain(|(_, it)| !it.is_cancelled());
        if self.held.is_empty() {
            self.held.shrink_to_fit();
        }
    }

    /// The tokens of all messages that are neither committed nor lost.
    pub(super) fn unsettled(&self) -> Vec<CancellationToken> {
        self.unsettled.iter().map(|(_, it)| it.clone()).collect()
    }

    /// When the oldest of those messages arrived.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.unsettled.first().map(|(began, _)| *began)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the buffer is half full.
    pub(super) fn is_pressed(&self) -> bool {
        self.bytes >= self.free_bytes()
    }

    fn free_bytes(&self) -> usize {
        let pool = &*self.pool;
        let own = pool.share_bytes.saturating_sub(self.bytes);
        let used = pool.bytes.load(Ordering::Relaxed);
        let free = own.max(pool.bytes_max.saturating_sub(used));
        free.min(pool.buffer_bytes_max.saturating_sub(self.bytes))
    }

    fn open_batch(&mut self) -> &mut Batch {
        let is_full = |batch: &Batch| batch.records.size() >= BATCH_BYTES.get();
        if self.waiting.back().is_none_or(is_full) {
            let began = Instant::now();
            let settled = CancellationToken::new();
            self.unsettled.push((began, settled.clone()));
            self.waiting.push_back(Batch {
                records: EncodedRecords::default(),
                began,
                lost: Qos0Loss::default(),
                claim: Claim {
                    at_stake: Qos0Loss::default(),
                    weights: Vec::new(),
                    settles: settled.clone().drop_guard(),
                    settled,
                },
            });
        }
        self.waiting.back_mut().expect("one was just added")
    }
}

/// The later of two times. `other_ms` does not count if it is so far ahead that it must be from
/// before a correction of the clocks.
pub(super) fn later_of(now_ms: u64, other_ms: u64) -> u64 {
    if other_ms.saturating_sub(now_ms) > DISORDER_MS_MAX {
        now_ms
    } else {
        now_ms.max(other_ms)
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::{QoS, Text, TopicName};
    use magpie_state::{ClientId, Epoch, Extensions, Reach};

    use super::*;

    const CAPACITY: usize = 1 << 20;

    fn pool(share_bytes: usize) -> Arc<Pool> {
        Arc::new(Pool {
            buffer_bytes_max: CAPACITY,
            share_bytes,
            bytes_max: CAPACITY,
            bytes: AtomicUsize::new(0),
        })
    }

    fn push(buffer: &mut Buffer, user: &str, bytes: usize) -> Option<CancellationToken> {
        // Every message comes from another connection.
        let client = ClientId(Text::try_from(buffer.bytes().to_string()).expect("a short text"));
        let head = PublishHead {
            client: &client,
            epoch: Epoch(1),
            qos: QoS::AtMostOnce,
            retain: false,
            reach: Reach::ArchiveOnly,
            published_ms: 1,
            dedup: None,
            key: None,
            owner: None,
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions::NONE,
        };
        let message = Message {
            sender: Some(Text::try_from(user).expect("a short text")),
            ..Message::new(TopicName::from_static("a"), vec![0; bytes].into())
        };
        let pushed = buffer.push(&head, &message, RuleSet::default());
        (!pushed.is_dropped).then_some(pushed.settled)
    }

    fn flood(buffer: &mut Buffer, user: &str, bytes: usize) -> usize {
        std::iter::from_fn(|| push(buffer, user, bytes)).count()
    }

    #[test]
    fn users_who_flood_the_buffer_leave_capacity_for_the_others() {
        for bytes in [0, 1000, CAPACITY / 5, 2 * CAPACITY] {
            let mut buffer = Buffer::new(pool(CAPACITY));
            assert!(flood(&mut buffer, "heavy", bytes) > 0, "{bytes}");
            assert!(buffer.bytes() <= CAPACITY / 2, "{bytes}");
            for user in 0..8 {
                flood(&mut buffer, &format!("heavy{user}"), bytes);
            }
            assert!(push(&mut buffer, "light", 100).is_some(), "{bytes}");
            assert!(buffer.bytes() <= CAPACITY, "{bytes}");
        }
    }

    #[test]
    fn a_buffer_borrows_from_the_others_but_cannot_take_their_shares() {
        let pool = pool(CAPACITY / 16);
        let [mut stalled, mut other] = [(); 2].map(|()| Buffer::new(Arc::clone(&pool)));
        flood(&mut stalled, "ann", 100);
        assert!(stalled.bytes() > CAPACITY / 3);
        for user in 0..100 {
            flood(&mut stalled, &user.to_string(), 100);
        }
        flood(&mut other, "ann", 100);
        assert!((CAPACITY / 33..=CAPACITY / 32).contains(&other.bytes()));
    }

    #[test]
    fn a_cut_separates_the_times_of_messages_unless_the_clocks_were_corrected() {
        let mut buffer = Buffer::new(pool(CAPACITY));
        assert_eq!([buffer.stamp(7), buffer.stamp(5)], [7, 5]);
        assert_eq!([buffer.cut(8), buffer.cut(0), buffer.cut(6)], [7; 3]);
        assert_eq!([buffer.stamp(5), buffer.stamp(9)], [8, 9]);
        buffer.cut(1 << 40);
        buffer.stamp(1 << 40);
        assert_eq!([buffer.stamp(10), buffer.cut(0)], [10, 10]);
    }

    #[test]
    fn a_submitted_batch_holds_its_capacity_until_it_is_released() {
        let mut buffer = Buffer::new(pool(CAPACITY));
        let first = push(&mut buffer, "ann", 1000).expect("it is empty");
        let count = 1 + flood(&mut buffer, "ann", 1000);
        let batches = Vec::from_iter(std::iter::from_fn(|| buffer.take()));
        let counts = batches.iter().map(|it| it.records.count() as usize);
        assert_eq!(counts.sum::<usize>(), count);
        assert!(batches.len() > 1 && buffer.waiting() == 0);
        assert!(push(&mut buffer, "ann", 1000).is_none());
        let gap = buffer.take().expect("a dropped copy opens a batch");
        buffer.release(gap.claim);

        for (left, batch) in batches.into_iter().enumerate().rev() {
            assert!(!first.is_cancelled());
            buffer.release(batch.claim);
            assert_eq!(buffer.unsettled().len(), left);
        }
        assert!(first.is_cancelled());
        assert_eq!((buffer.bytes(), buffer.held.capacity()), (0, 0));
    }
}
