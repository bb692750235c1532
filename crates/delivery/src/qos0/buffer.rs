//! The copies of QoS 0 messages that one partition has not committed yet, and who may add to them.
//!
//! A user may hold at most as much of the buffer as remains free. So one user fills half of it, and
//! n busy users leave 1/(n + 1) to those who publish little (P19). Nothing is ever evicted.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use magpie_codec::Message;
use magpie_failpoint::Size;
use magpie_state::{EncodedRecords, PublishHead};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A batch ends with the record that reaches this size.
const BATCH_BYTES: Size<usize> = Size::new(128 << 10, "log segment", 2 << 10);
/// The memory of a record beyond its message and client id, including its bookkeeping.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The buffer of one partition. Its limit covers the batches that were submitted, too.
pub(super) struct Buffer {
    capacity: usize,
    /// The sum of `held`.
    bytes: usize,
    held: HashMap<Owner, usize, RandomState>,
    /// The batches that are not submitted yet, oldest first. Only the last one grows.
    waiting: Vec<Batch>,
    /// One for each batch that is not released, oldest first.
    unsettled: Vec<CancellationToken>,
}

/// The hash of a user name, or of the client id of a publisher without one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Owner(u64);

/// Records that are submitted together.
pub(super) struct Batch {
    pub(super) records: EncodedRecords,
    /// When its first message arrived.
    pub(super) began: Instant,
    pub(super) claim: Claim,
}

/// The part of the buffer that a batch holds until it is committed or lost.
pub(super) struct Claim {
    weights: Vec<(Owner, usize)>,
    settled: CancellationToken,
    settles: DropGuard,
}

impl Buffer {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            bytes: 0,
            held: HashMap::default(),
            waiting: Vec::new(),
            unsettled: Vec::new(),
        }
    }

    /// Adds a message unless its owner holds too much. Returns a token that is cancelled when the
    /// message is committed or lost.
    pub(super) fn push(
        &mut self,
        head: &PublishHead<'_>,
        message: &Message,
    ) -> Option<CancellationToken> {
        let user = message.sender.as_deref();
        let name = (user.is_some(), user.unwrap_or(head.client.0.as_str()));
        let owner = Owner(self.held.hasher().hash_one(name));
        // The largest packet may exceed a small buffer, and must still get through.
        let weight = RECORD_OVERHEAD_BYTES + head.client.0.len() + message.bytes();
        let weight = weight.min(self.capacity / 4);
        let held = self.held.get(&owner).copied().unwrap_or(0) + weight;
        if self.bytes + weight + held > self.capacity {
            return None;
        }
        self.held.insert(owner, held);
        self.bytes += weight;
        let Batch { records, claim, .. } = self.open_batch();
        records.push_publish(head, message);
        match claim.weights.last_mut() {
            Some((last, sum)) if *last == owner => *sum += weight,
            _ => claim.weights.push((owner, weight)),
        }
        Some(claim.settled.clone())
    }

    /// Removes the batches to submit. Each must be [released](Self::release).
    pub(super) fn take(&mut self) -> Vec<Batch> {
        std::mem::take(&mut self.waiting)
    }

    /// Frees the capacity of a batch that is committed or lost, and ends the waits for it.
    pub(super) fn release(&mut self, claim: Claim) {
        for (owner, weight) in claim.weights {
            self.bytes -= weight;
            let held = self.held.get_mut(&owner).expect("a claim has its owners");
            *held -= weight;
            if *held == 0 {
                self.held.remove(&owner);
            }
        }
        drop(claim.settles);
        self.unsettled.retain(|it| !it.is_cancelled());
        if self.held.is_empty() {
            self.held.shrink_to_fit();
        }
    }

    /// The tokens of all messages that are neither committed nor lost.
    pub(super) fn unsettled(&self) -> Vec<CancellationToken> {
        self.unsettled.clone()
    }

    /// Whether there is nothing to submit.
    pub(super) const fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn open_batch(&mut self) -> &mut Batch {
        let is_full = |batch: &Batch| batch.records.size() >= BATCH_BYTES.get();
        if self.waiting.last().is_none_or(is_full) {
            let settled = CancellationToken::new();
            self.unsettled.push(settled.clone());
            self.waiting.push(Batch {
                records: EncodedRecords::default(),
                began: Instant::now(),
                claim: Claim {
                    weights: Vec::new(),
                    settles: settled.clone().drop_guard(),
                    settled,
                },
            });
        }
        self.waiting.last_mut().expect("one was just added")
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::{QoS, Text, TopicName};
    use magpie_state::{ClientId, Epoch, Extensions, Reach};

    use super::*;

    const CAPACITY: usize = 1 << 20;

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
        buffer.push(&head, &message)
    }

    fn flood(buffer: &mut Buffer, user: &str, bytes: usize) -> usize {
        std::iter::from_fn(|| push(buffer, user, bytes)).count()
    }

    #[test]
    fn users_who_flood_the_buffer_leave_capacity_for_the_others() {
        for bytes in [0, 1000, CAPACITY / 5, 2 * CAPACITY] {
            let mut buffer = Buffer::new(CAPACITY);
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
    fn a_submitted_batch_holds_its_capacity_until_it_is_released() {
        let mut buffer = Buffer::new(CAPACITY);
        let first = push(&mut buffer, "ann", 1000).expect("it is empty");
        let count = 1 + flood(&mut buffer, "ann", 1000);
        let batches = buffer.take();
        let counts = batches.iter().map(|it| it.records.count() as usize);
        assert_eq!(counts.sum::<usize>(), count);
        assert!(batches.len() > 1 && buffer.is_idle());
        assert!(push(&mut buffer, "ann", 1000).is_none());

        for (left, batch) in batches.into_iter().enumerate().rev() {
            assert!(!first.is_cancelled());
            buffer.release(batch.claim);
            assert_eq!(buffer.unsettled().len(), left);
        }
        assert!(first.is_cancelled());
        assert_eq!((buffer.bytes(), buffer.held.capacity()), (0, 0));
    }
}
