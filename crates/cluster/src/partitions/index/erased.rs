//! Finds the kept messages that are erased, so that the leader can delete their rows.

use std::io;

use magpie_failpoint::Size;
use magpie_state::{Erasures, Position};

use super::PartitionIndex;

/// The most messages, and bytes of records, in one step.
const MESSAGES_MAX: Size<usize> = Size::new(8192, "trim", 3);
const BYTES_MAX: u64 = 4 << 20;

impl PartitionIndex {
    /// Checks the next kept messages above `after`. Returns the erased ones and where to continue; `None` if no message is left.
    ///
    /// The index knows topics but no senders, so the records are read only if `erasures` name a sender. The result then includes
    /// the messages of later erasures.
    pub(crate) async fn erased_kept(
        &self,
        erasures: &Erasures,
        after: Position,
    ) -> io::Result<Option<(Vec<Position>, Position)>> {
        let installs = self.group.installs();
        let kept = self
            .kept_after(after, MESSAGES_MAX.get(), MESSAGES_MAX.get(), BYTES_MAX)
            .await?;
        let Some(last) = kept.messages.last().map(|it| it.position) else {
            return Ok(None);
        };
        let erased = if erasures.senders().is_empty() {
            let topic = |number: u32| kept.topics[number as usize].as_str().as_bytes();
            let erased = kept
                .messages
                .iter()
                .filter(|it| erasures.hides(topic(it.topic), &[], it.position));
            erased.map(|it| it.position).collect()
        } else {
            let positions: Vec<_> = kept.messages.iter().map(|it| it.position).collect();
            self.read(|it| (it.index.at(&positions), ())).await?.1
        };
        match self.group.installs() == installs {
            true => Ok(Some((erased, last))),
            false => Err(io::Error::other("a snapshot has replaced the rows")),
        }
    }
}
