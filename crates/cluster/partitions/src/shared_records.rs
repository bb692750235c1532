//! Gives all readers of a large record the same bytes, for as long as any of them holds it.
//!
//! This is no cache: it keeps nothing alive, and it decides nothing. A reader first learns from a
//! replica that it may have the record at a position, and applies the erasures to what it gets here.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use hashbrown::HashMap;
use magpie_failpoint::Size;
use magpie_state::Position;
use parking_lot::Mutex;

/// A shorter record is copied for each reader, whose pages and mailbox bound those copies.
pub(crate) const SHARED_BYTES_MIN: Size<usize> = Size::new(16 << 10, "queue page", 100);

/// The large records of one partition that readers hold.
#[derive(Default)]
pub(crate) struct SharedRecords(Mutex<Held>);

#[derive(Default)]
struct Held {
    /// The vector has an allocation of its own, which a weak reference does not keep.
    records: HashMap<Position, Weak<Vec<u8>>, foldhash::fast::RandomState>,
    /// With so many entries, those without a reader are removed.
    sweep_at: usize,
}

struct Owner(Arc<Vec<u8>>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl SharedRecords {
    /// The record at this position, if a reader holds it.
    pub(crate) fn get(&self, position: Position) -> Option<Bytes> {
        let record = self.0.lock().records.get(&position)?.upgrade()?;
        Some(Bytes::from_owner(Owner(record)))
    }

    /// Returns bytes equal to `record`: those that other readers hold, or else a copy that later
    /// readers get too. One position can have two records, because a retained message lacks its key.
    pub(crate) fn share(&self, position: Position, record: &[u8]) -> Bytes {
        if let Some(known) = self.get(position).filter(|it| it == record) {
            return known;
        }
        let record = Arc::new(record.to_vec());
        let mut held = self.0.lock();
        if held.records.len() >= held.sweep_at {
            held.records.retain(|_, it| it.strong_count() > 0);
            held.records.shrink_to_fit();
            held.sweep_at = 2 * held.records.len() + 16;
        }
        held.records.insert(position, Arc::downgrade(&record));
        Bytes::from_owner(Owner(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_records_are_shared_and_only_while_a_reader_holds_them() {
        let (shared, position) = (SharedRecords::default(), Position(7));
        let first = shared.share(position, b"image");
        assert_eq!(shared.share(position, b"image").as_ptr(), first.as_ptr());
        assert_eq!(shared.share(position, b"other"), &b"other"[..]);
        assert_eq!(shared.get(position), None);

        for position in 0..1000 {
            shared.share(Position(position), b"image");
        }
        assert!(shared.0.lock().records.len() <= 16);
    }
}
