//! Deletes the kept messages that no session needs any more. Runs on the partition leader.
//!
//! It asks about each topic once, and then visits only the messages that it deletes. So a pass takes no longer with a larger backlog.
//! Retention begins no further pass while nothing has changed since the last one began.

use std::time::Duration;

use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_partitions::index::PartitionIndex;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::PartitionCommand;
use magpie_state::{PartitionId, Position};
use tokio::time::Instant;

use super::undelivered::{Revisions, UndeliveredQuery};

/// The most topics in one batch.
const TOPICS_MAX: Size<usize> = Size::new(8192, "trim", 2);
/// The most messages that one command deletes.
const MESSAGES_MAX: Size<usize> = Size::new(32_768, "trim", 10);
/// A pass that deletes nothing is followed by a pause of this many times its duration. Any client can
/// change the revisions, and would otherwise keep the leaders busy.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The passes of retention in one term. Each may take many rounds.
#[derive(Default)]
pub(super) struct Passes {
    /// The current pass has checked the topics up to this one.
    swept: Option<TopicName>,
    /// The revisions before the current pass, or before the last one if that is complete.
    began_at: Option<Revisions>,
    paused_until: Option<Instant>,
}

impl Passes {
    /// Continues the current pass with at most `batches`, or begins one if it may find something.
    pub(super) async fn advance(
        &mut self,
        partition: PartitionId,
        group: &Partition,
        index: &PartitionIndex,
        query: &UndeliveredQuery<'_>,
        batches: usize,
    ) -> Option<()> {
        if self.paused_until.is_some_and(|it| Instant::now() < it) {
            magpie_failpoint::case!("a sweep pauses after a pass in vain");
            return Some(());
        }
        // A failure leaves no revisions behind, so that another pass follows.
        let mut began_at = self.began_at.take();
        if self.swept.is_none() {
            // The index follows the log only when it is read.
            if index.kept_bytes_of(None).await.ok()? == 0 {
                return Some(());
            }
            let upto = index.size().newest_kept;
            let now = query.revisions(partition, group, upto).await?;
            if began_at.is_some_and(|it| it == now) {
                magpie_failpoint::case!("a sweep is skipped");
                self.began_at = Some(now);
                return Some(());
            }
            began_at = Some(now);
        }
        let began = Instant::now();
        let has_deleted = sweep(partition, group, index, query, &mut self.swept, batches).await?;
        let pause = (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        let is_in_vain = !has_deleted && self.swept.is_none();
        self.paused_until = is_in_vain.then(|| Instant::now() + pause);
        self.began_at = began_at;
        Some(())
    }
}

/// Checks at most `batches` of the topics after `swept`, which is `None` at the start and at the end of a pass.
/// Returns whether it deleted a message.
pub async fn sweep(
    partition: PartitionId,
    group: &Partition,
    index: &PartitionIndex,
    undelivered_query: &UndeliveredQuery<'_>,
    swept: &mut Option<TopicName>,
    batches: usize,
) -> Option<bool> {
    let mut has_deleted = false;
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
                has_deleted = true;
            }
        }
        *swept = kept.next;
        if swept.is_none() {
            break;
        }
    }
    Some(has_deleted)
}
