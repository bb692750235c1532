//! Finds the kept messages that are erased, so that the leader can delete their rows.

use std::io;

use magpie_failpoint::Size;
use magpie_state::{Erasures, Position, Publish};

use super::PartitionIndex;

/// The most messages, and bytes of records, in one step.
const MESSAGES_MAX: Size<usize> = Size::new(8192, "trim", 3);
const BYTES_MAX: u64 = 4 << 20;

/// The erased ones among some kept messages.
pub struct ErasedKept {
    /// In ascending order.
    pub positions: Vec<Position>,
    /// The remains of the deletes, edits and push events among them.
    pub remains: Vec<(Position, Publish)>,
    /// The last message that was checked.
    pub last: Position,
}

impl PartitionIndex {
    /// Checks the next kept messages above `after`. Returns `None` if no message is left.
    ///
    /// The index knows only topics and positions, so records are read to find senders, edits and expired messages. The result may then
    /// include the messages of later erasures.
    pub async fn erased_kept(
        &self,
        erasures: &Erasures,
        after: Position,
    ) -> io::Result<Option<ErasedKept>> {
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
            if erasures.hides_topic(topic, it.position) {
                erased.push(it.position);
            } else if reads_all || topics.binary_search(&topic).is_ok() {
                suspects.push(it.position);
            }
        }
        let (records, found, ()) = self.read(|it| (it.index.at(&suspects), ())).await?;
        let mut remains = Vec::new();
        for message in records.publishes() {
            let (position, publish) = message.map_err(io::Error::other)?;
            if found.binary_search(&position).is_ok() {
                remains.push((position, publish));
            }
        }
        erased.extend(found);
        erased.sort_unstable();
        match self.group.installs() == installs {
            true => Ok(Some(ErasedKept {
                positions: erased,
                remains,
                last,
            })),
            false => Err(io::Error::other("a snapshot has replaced the rows")),
        }
    }
}
