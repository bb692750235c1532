//! Publishes the remains of erased deletes, edits and push events again, for the readers that
//! would lose them.

use std::sync::Arc;

use magpie_archive::HistorySelection;
use magpie_codec::Message;
use magpie_state::{Condition, LogMessage, PartitionId, Position, Publish};

use super::Eraser;
use crate::{Error, HISTORY_AWAITED};

impl Eraser {
    /// Replaces queued messages that a batch is about to delete: unlike history, a queue cannot
    /// store the remains in place.
    pub(super) async fn requeue(
        &self,
        partition: PartitionId,
        remains: Vec<(Position, Publish)>,
    ) -> Result<(), Error> {
        magpie_failpoint::case!(
            "an erased delete or edit is queued again",
            !remains.is_empty()
        );
        let mut deletes = Vec::new();
        for (position, publish) in remains {
            let remains = LogMessage::new(partition, position, publish);
            if remains.message.edits().is_none() {
                deletes.push(repetition(&remains, self.partitions.clock.later_ms()));
                continue;
            }
            match self.repeat_edit(partition, &remains).await {
                // A batch must not wait for a restore.
                Err(Error::NotProposed(HISTORY_AWAITED)) => {}
                result => result?,
            }
        }
        self.publish_notices(partition, deletes).await
    }

    /// Repeats a blank edit if it is the current version of its original. A second call therefore
    /// does nothing.
    async fn repeat_edit(&self, partition: PartitionId, edit: &LogMessage) -> Result<(), Error> {
        let Some(original) = edit.message.edits().map(Position) else {
            return Ok(());
        };
        let topic = &edit.message.topic;
        let stored = [HistorySelection {
            above: Position(original.0.saturating_sub(1)),
            upto: original,
            only_count: true,
            ..HistorySelection::for_erasure(topic, 1)
        }];
        let page = self.history.read(partition, &stored).await?.pop();
        let Some(page) = page.filter(|it| it.count > 0) else {
            return Ok(());
        };
        let later = self.versions_in_history(topic, original, edit.position);
        if !later.await?.is_empty() {
            return Ok(());
        }
        magpie_failpoint::case!("a blank edit is repeated");
        let publish = Publish {
            condition: Some(Condition::Verified(page.upto)),
            ..repetition(edit, self.partitions.clock.later_ms())
        };
        self.publish_notices(partition, vec![publish]).await
    }
}

/// A new message that does not expire before `remains`.
fn repetition(remains: &LogMessage, published_ms: u64) -> Publish {
    let age_s = published_ms.saturating_sub(remains.published_ms) / 1000;
    let mut message = Message::clone(&remains.message);
    if let Some(properties) = &mut message.properties
        && let Some(left_s) = &mut properties.expiry_interval_s
    {
        *left_s = left_s.saturating_sub(age_s.try_into().unwrap_or(u32::MAX));
    }
    Publish {
        published_ms,
        ..Publish::from_broker(Arc::new(message))
    }
}
