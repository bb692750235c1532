//! Deletes the kept messages that no session needs any more. Runs on the partition leader.
//!
//! It asks about each topic once, and then visits only the messages that it deletes. So a pass takes no longer with a larger backlog.

use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_partitions::index::PartitionIndex;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::PartitionCommand;
use magpie_state::{PartitionId, Position};

use super::undelivered::UndeliveredQuery;

/// The most topics in one batch.
const TOPICS_MAX: Size<usize> = Size::new(8192, "trim", 2);
/// The most messages that one command deletes.
const MESSAGES_MAX: Size<usize> = Size::new(32_768, "trim", 10);

/// Checks at most `batches` of the topics after `swept`, which is `None` at the start and at the end of a pass.
pub async fn sweep(
    partition: PartitionId,
    group: &Partition,
    index: &PartitionIndex,
    undelivered_query: &UndeliveredQuery<'_>,
    swept: &mut Option<TopicName>,
    batches: usize,
) -> Option<()> {
    for _ in 0..batches {
        let kept = index
            .kept_topics(swept.as_ref(), TOPICS_MAX.get())
            .await
            .ok()?;
        let needed = undelivered_query
            .ask(partition, group, &kept.topics, Some(kept.newest))
            .await?;
        // The reply says nothing about the messages that were kept after the query began.
        let unneeded = |(topic, number)| {
            (
                topic,
                needed
                    .above(number)
                    .map_or(kept.newest, |it| it.min(kept.newest)),
            )
        };
        let unneeded: Vec<_> = kept.topics.iter().zip(0..).map(unneeded).collect();
        let mut after = Position::START;
        loop {
            let mut positions = index
                .kept_up_to(&unneeded, after, MESSAGES_MAX.get())
                .await
                .ok()?;
            let Some(last) = positions.last() else {
                break;
            };
            after = *last;
            positions.retain(|position| !needed.is_inflight(*position));
            if !positions.is_empty() {
                propose(group, &PartitionCommand::ForgetKept { positions }).await?;
            }
        }
        *swept = kept.next;
        if swept.is_none() {
            break;
        }
    }
    Some(())
}
