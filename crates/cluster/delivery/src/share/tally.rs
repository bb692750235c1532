//! Keeps the count of the messages that match a filter in a range of the log, while the range
//! moves.
//!
//! The range is divided into buckets. An update counts the new messages, and counts again only the
//! bucket in which the range now begins. So its cost does not depend on the messages in between.
//! A message that is erased in a later bucket counts until the range's start reaches that bucket.

use std::collections::VecDeque;
use std::io;

use magpie_codec::TopicFilter;
use magpie_partitions::index::{Matches, PartitionIndex};
use magpie_state::Position;

/// New messages join the last bucket while it stays below this fraction of all, within these bounds.
/// So there are few buckets, and none takes long to count.
const BUCKET_DIVISOR: u64 = 64;
const BUCKET_MIN: u64 = 1024;
const BUCKET_MAX: u64 = 65_536;

/// The count of one range.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The range begins after this position, and is counted up to `upto`.
    after: Position,
    upto: Position,
    /// Ascending. None is empty.
    buckets: VecDeque<Matches>,
}

impl Tally {
    pub(super) fn count(&self) -> u64 {
        self.buckets.iter().map(|it| it.count).sum()
    }

    pub(super) fn first(&self) -> Option<Position> {
        self.buckets.front()?.first
    }

    /// Moves the range. If the future is dropped, the next update continues its work.
    pub(super) async fn update(
        &mut self,
        index: &PartitionIndex,
        filter: &TopicFilter,
        after: Position,
        upto: Position,
    ) -> io::Result<()> {
        if after < self.after {
            // An ordered group has rewound the topic.
            *self = Self::default();
        }
        self.after = after;
        self.upto = self.upto.max(after);
        // A limit evicts the oldest messages, even if the range does not move.
        let is_intact = |first: Position| first > after && index.published_ms(first).is_some();
        while let Some(front) = self.buckets.front_mut()
            && !front.first.is_some_and(is_intact)
        {
            let from = after.max(Position(
                front.first.unwrap_or_default().0.saturating_sub(1),
            ));
            *front = count(index, filter, from, front.upto).await?;
            if front.count > 0 {
                break;
            }
            self.buckets.pop_front();
        }
        while self.upto < upto {
            let new = index.count_step(filter, self.upto, upto).await?;
            self.upto = new.upto;
            self.push(new);
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn push(&mut self, new: Matches) {
        if new.count == 0 {
            return;
        }
        let bucket_max = (self.count() / BUCKET_DIVISOR).clamp(BUCKET_MIN, BUCKET_MAX);
        match self.buckets.back_mut() {
            Some(last) if last.count + new.count <= bucket_max => {
                last.count += new.count;
                last.upto = new.upto;
            }
            _ => self.buckets.push_back(new),
        }
    }
}

/// Counts a whole range, in steps.
pub(super) async fn count(
    index: &PartitionIndex,
    filter: &TopicFilter,
    mut after: Position,
    upto: Position,
) -> io::Result<Matches> {
    let mut all = Matches {
        upto,
        ..Matches::default()
    };
    while after < upto {
        let step = index.count_step(filter, after, upto).await?;
        all.count += step.count;
        all.first = all.first.or(step.first);
        after = step.upto;
        tokio::task::yield_now().await;
    }
    Ok(all)
}
