//! Keeps the newest retained QoS 0 message of each topic while its partition accepts none.
//!
//! Wills wait for an unavailable partition. Without this, a device's "online" would be lost, and the
//! "offline" of its previous connection would stay. The writes are submitted again after the outage,
//! and so follow those wills.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use magpie_codec::TopicName;

use super::write::{RetainedWrite, WillEnd, WillWatch};

/// A write of up to this size to the will topic of an open connection does not count towards the
/// limit. Each connection has only one such topic.
const STATUS_BYTES_MAX: usize = 2048;
/// The fewest such writes between two searches for those whose connections have ended.
const REVIEW_AFTER_MIN: usize = 1024;

/// The parked writes of one partition.
pub(super) struct Parked {
    /// Each with the bytes that it counts for.
    writes: HashMap<TopicName, (RetainedWrite, usize), RandomState>,
    bytes: usize,
    bytes_max: usize,
    /// The writes that were not counted since the last review.
    uncounted: usize,
}

impl Parked {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            writes: HashMap::default(),
            bytes: 0,
            bytes_max,
            uncounted: 0,
        }
    }

    /// Keeps a write, unless its topic has a newer one. Returns the number of writes that were dropped
    /// for lack of space.
    pub(super) fn add(&mut self, write: RetainedWrite) -> u64 {
        let mut dropped = u64::from(!self.insert(write));
        if self.uncounted > REVIEW_AFTER_MIN.max(self.writes.len() / 2) {
            for write in self.take() {
                dropped += u64::from(!self.insert(write));
            }
            self.uncounted = 0;
        }
        dropped
    }

    /// Removes all writes, and returns those that no will has replaced.
    pub(super) fn take(&mut self) -> Vec<RetainedWrite> {
        let all = std::mem::replace(self, Self::new(self.bytes_max)).writes;
        let is_replaced =
            |it: &RetainedWrite| it.will.as_ref().and_then(WillWatch::end) == Some(WillEnd::Due);
        let writes = all.into_values().map(|(write, _)| write);
        writes.filter(|it| !is_replaced(it)).collect()
    }

    /// Returns false if there is no space. An older write of the topic is then dropped too.
    fn insert(&mut self, write: RetainedWrite) -> bool {
        let known = self.writes.get(&write.topic);
        if known.is_some_and(|(known, _)| write.stamp < known.stamp) {
            return true;
        }
        self.bytes -= self
            .writes
            .remove(&write.topic)
            .map_or(0, |(_, bytes)| bytes);

        let is_open = write.will.as_ref().is_some_and(|it| it.end().is_none());
        let is_status = is_open && write.record.size() <= STATUS_BYTES_MAX;
        let bytes = if is_status { 0 } else { write.weight() };
        if self.bytes + bytes > self.bytes_max {
            return false;
        }
        self.bytes += bytes;
        self.uncounted += usize::from(is_status);
        self.writes.insert(write.topic.clone(), (write, bytes));
        true
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::{ClientId, EncodedRecords, PartitionId, Record};

    use super::*;
    use crate::OpenWill;

    fn write(topic: impl ToString, stamp: u64, will: Option<&OpenWill>) -> RetainedWrite {
        RetainedWrite {
            client: ClientId(Default::default()),
            partition: PartitionId(0),
            topic: topic.to_string().try_into().expect("a topic"),
            stamp: Some(stamp),
            record: EncodedRecords::of(&[Record::NodeAlive { at_ms: stamp }]),
            will: will.map(OpenWill::watch),
        }
    }

    fn for_writes(count: usize) -> Parked {
        Parked::new(count * write("a", 0, None).weight())
    }

    fn stamps(parked: &mut Parked) -> Vec<u64> {
        let mut stamps = Vec::from_iter(parked.take().iter().filter_map(|it| it.stamp));
        stamps.sort_unstable();
        stamps
    }

    #[test]
    fn the_newest_write_of_each_topic_is_kept_within_the_limit() {
        let mut parked = for_writes(2);
        let writes = [("a", 1), ("a", 3), ("a", 2), ("b", 4), ("c", 5), ("b", 6)];
        let dropped = writes.map(|(topic, stamp)| parked.add(write(topic, stamp, None)));
        assert_eq!(dropped, [0, 0, 0, 0, 1, 0]);
        assert_eq!(stamps(&mut parked), [3, 6]);
    }

    #[test]
    fn a_status_needs_no_space_and_gives_way_to_its_will() {
        let mut parked = for_writes(0);
        let [open, dead, gone] = [(); 3].map(|()| OpenWill::default());
        for (stamp, will) in (1..).zip([&open, &dead, &gone]) {
            assert_eq!(parked.add(write(stamp, stamp, Some(will))), 0);
        }
        dead.make_due();
        drop(gone);
        assert_eq!(stamps(&mut parked), [1, 3]);
    }

    #[test]
    fn connections_that_have_ended_count_towards_the_limit() {
        let mut parked = for_writes(10);
        for number in 0..10 * REVIEW_AFTER_MIN as u64 {
            parked.add(write(number, number, Some(&OpenWill::default())));
            assert!(parked.writes.len() <= 12 + REVIEW_AFTER_MIN);
        }
    }
}
