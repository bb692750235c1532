//! Accounts for the memory of queued messages.
//!
//! A new message is a slice of a log entry or of a read buffer, and keeps all of that alive. While the client keeps up, this is cheaper than a copy.
//! A message that stays queued is copied into allocations of its own, so that its weight is accurate.

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;

use magpie_codec::Message;
use magpie_session::{Delivery, copies_bytes};

/// A payload of at least this size is never copied, because it is a large part of the buffer that it keeps alive.
pub const SLICE_BYTES_MIN: usize = 16 * 1024;

/// The most queued messages that may be slices. Later ones are copied on arrival.
pub(crate) const SLICES_MAX: usize = 1024;

/// The overhead of a message: its slot in a list that may be half empty, and the headers of its allocations.
const OVERHEAD_BYTES: usize = 2 * size_of::<Delivery>() + size_of::<Message>() + 32;

/// An amount of queued messages. A message that several clients share counts in full for each.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Weight {
    /// The number of messages.
    pub messages: usize,
    /// Topics, payloads and properties, and about 300 bytes for each message.
    pub bytes: usize,
}

impl Weight {
    #[inline]
    pub(crate) fn of(delivery: &Delivery) -> Self {
        Self {
            messages: 1,
            bytes: OVERHEAD_BYTES + delivery.message.bytes(),
        }
    }
}

impl AddAssign for Weight {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Weight {
    fn sub_assign(&mut self, other: Self) {
        self.messages -= other.messages;
        self.bytes -= other.bytes;
    }
}

/// Remembers the last message that was copied, so that all slow receivers of a message share one copy.
#[derive(Debug, Default)]
pub struct Compactor {
    last: Option<(Arc<Message>, Arc<Message>)>,
}

impl Compactor {
    pub(crate) fn compact(&mut self, message: &Arc<Message>) -> Arc<Message> {
        if let Some((original, copy)) = &self.last
            && Arc::ptr_eq(original, message)
        {
            return Arc::clone(copy);
        }
        let copy = Arc::new(message.compact());
        self.last = Some((Arc::clone(message), Arc::clone(&copy)));
        copy
    }
}

/// Copies the first deliveries, which may still be slices, unless the copies for all receivers would take more than they free.
pub(crate) fn compact<'a>(deliveries: impl Iterator<Item = &'a mut Delivery>) {
    for delivery in deliveries.take(SLICES_MAX) {
        if copies_bytes(&delivery.message) < SLICE_BYTES_MIN {
            delivery.message = Arc::new(delivery.message.compact());
        }
    }
}
