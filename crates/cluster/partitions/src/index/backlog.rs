//! Counts the messages that match a filter, for the backlog of a share group.

use std::io;

use magpie_codec::TopicFilter;
use magpie_state::Position;

use super::topic_index::WaitingFor;
use super::{PLACES, PartitionIndex};

/// The matching messages in a range of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Matches {
    /// Their number.
    pub count: u64,
    /// The first of them; `None` if there is none.
    pub first: Option<Position>,
    /// The end of the range.
    pub upto: Position,
}

impl PartitionIndex {
    /// Counts the matching messages above `after`, in one step of bounded work. It ends at `upto`,
    /// or earlier. A share name is ignored.
    pub async fn count_step(
        &self,
        filter: &TopicFilter,
        after: Position,
        upto: Position,
    ) -> io::Result<Matches> {
        self.follow(self.group.applied()).await?;
        let of = WaitingFor {
            filters: vec![(filter.unshared(), Position::START)],
            ..WaitingFor::default()
        };
        let mut matches = Matches::default();
        let count = |position, _| {
            matches.count += 1;
            matches.first.get_or_insert(position);
        };
        let index = &self.followed.lock().index;
        let end = index.show_waiting(&of, &of.matcher(), after, upto, PLACES.get(), count);
        matches.upto = end.unwrap_or(upto);
        Ok(matches)
    }

    /// About when a message was published, in Unix milliseconds; `None` if the index lacks it.
    pub fn published_ms(&self, position: Position) -> Option<u64> {
        self.followed.lock().index.published_ms(position)
    }
}
