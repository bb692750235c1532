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
    /// The index knows only topics and positions, so records are read to find senders, edits and expired messages. The result may then
    /// include the messages of later erasures.
    pub async fn erased_kept(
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
        let (topics, reads_all) = (
            erasures.topics(),
            !erasures.senders().is_empty() || erasures.expired_ms().is_some(),
        );
        let (mut erased, mut suspects) = (Vec::new(), Vec::new());
        for it in &kept.messages {
            let topic = kept.topics[it.topic as usize].as_str().as_bytes();
            if erasures.hides_original(topic, &[], it.position) {
                erased.push(it.position);
            } else if reads_all || topics.binary_search(&topic).is_ok() {
                suspects.push(it.position);
            }
        }
        erased.extend(self.read(|it| (it.index.at(&suspects), ())).await?.1);
        erased.sort_unstable();
        match self.group.installs() == installs {
            true => Ok(Some((erased, last))),
            false => Err(io::Error::other("a snapshot has replaced the rows")),
        }
    }
}
