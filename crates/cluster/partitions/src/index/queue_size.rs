//! Measures a session's queue in one partition, for the per-session size limit.
//!
//! The scan runs in steps and releases the index lock between them, so that it does not block readers.

use std::io;

use magpie_state::Position;

use super::topic_index::WaitingFor;
use super::{PLACES, PartitionIndex};

/// The number of histogram buckets in each pass of the search for a cut.
const RANGES: u64 = 256;

/// The count and size of a set of queued messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueSize {
    /// How many messages the set has.
    pub messages: u64,
    /// Bytes of their records.
    pub bytes: u64,
}

/// The oldest part of a queue, selected to be dropped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cut {
    /// The cut includes the messages up to this position.
    pub upto: Position,
    /// The size of the messages up to `upto`.
    pub weight: QueueSize,
}

impl PartitionIndex {
    /// A cheap upper bound on the bytes queued for a session.
    pub async fn weigh_topics(&self, of: &WaitingFor) -> io::Result<u64> {
        self.follow(self.group.applied()).await?;
        Ok(self.followed.lock().index.weigh_topics(of))
    }

    /// The exact size of a session's queue.
    pub async fn weigh(&self, of: &WaitingFor) -> io::Result<QueueSize> {
        let mut weight = QueueSize::default();
        let all = (of.floor, Position(u64::MAX));
        self.show(of, all, |_, bytes| {
            weight.messages += 1;
            weight.bytes += u64::from(bytes);
        })
        .await?;
        Ok(weight)
    }

    /// Selects a session's oldest queued messages, in whole log entries, until they total at least `bytes` or none is left.
    pub async fn cut(&self, of: &WaitingFor, bytes: u64) -> io::Result<Cut> {
        let mut cut = Cut::default();
        let mut low = of.floor.index();
        let mut high = self.group.applied();
        // Each pass subdivides the bucket that contains the cut.
        while low <= high && cut.weight.bytes < bytes {
            let width = (high - low) / RANGES + 1;
            let mut ranges = vec![QueueSize::default(); RANGES as usize];
            let within = (Position::at(low, 0), Position::end_of(high));
            let from = low;
            self.show(of, within, |position, bytes| {
                let at = position.index().saturating_sub(from) / width;
                if let Some(range) = ranges.get_mut(at as usize) {
                    range.messages += 1;
                    range.bytes += u64::from(bytes);
                }
            })
            .await?;
            let mut found = None;
            for (number, range) in (0u64..).zip(ranges) {
                let end = (from + (number + 1) * width - 1).min(high);
                if cut.weight.bytes + range.bytes >= bytes && width > 1 {
                    found = Some((from + number * width, end));
                    break;
                }
                cut.weight.bytes += range.bytes;
                cut.weight.messages += range.messages;
                cut.upto = Position::end_of(end);
                if cut.weight.bytes >= bytes {
                    return Ok(cut);
                }
            }
            match found {
                Some(range) => (low, high) = range,
                None => break,
            }
        }
        Ok(cut)
    }

    async fn show(
        &self,
        of: &WaitingFor,
        (after, upto): (Position, Position),
        mut show: impl FnMut(Position, u32),
    ) -> io::Result<()> {
        self.follow(self.group.applied()).await?;
        let filters = of.matcher();
        // The lower bound is exclusive, and the first position of an entry must be included.
        let from = Position(after.0.saturating_sub(1));
        // The last step is followed by a pause too, because a caller may scan again at once.
        magpie_task::scan(Some(from), |from| {
            let after = from?;
            let index = &self.followed.lock().index;
            Some(index.show_waiting(of, &filters, after, upto, PLACES.get(), &mut show))
        })
        .await;
        Ok(())
    }
}
