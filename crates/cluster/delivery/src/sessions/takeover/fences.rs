//! Raises and lowers the fences that keep the messages of an unconfirmed connection out of the partitions.

use futures::future::{join_all, try_join_all};
use magpie_partitions::{Error, Submitted};
use magpie_state::{ClientId, Epoch, NodeIncarnation, PartitionId, Record};
use magpie_task::Backoff;

use super::{CONFIRM_WITHIN, Takeover};

impl Takeover {
    /// Commits a fence in every partition. Retries until all have it, or until the incarnation `against` is over, which makes fences
    /// unnecessary.
    pub(super) async fn fence(
        &self,
        client: &ClientId,
        epoch: Epoch,
        against: NodeIncarnation,
    ) -> Result<(), Error> {
        let record = [Record::Fence {
            client: client.clone(),
            epoch,
            against,
        }];
        let partitions = self.inner.partitions.all();
        let fences = partitions.map(|partition| self.fence_in(partition, &record, against));
        tokio::select! {
            raised = try_join_all(fences) => raised.map(|_| ()),
            () = self.wait_until_over(against) => Ok(()),
        }
    }

    async fn fence_in(
        &self,
        partition: PartitionId,
        fence: &[Record],
        against: NodeIncarnation,
    ) -> Result<(), Error> {
        let parts = &self.inner;
        let stream = parts.partitions.stream(partition);
        loop {
            match stream.commit(fence).await? {
                Submitted::Committed(_) => return Ok(()),
                Submitted::Unavailable(_) => break,
                Submitted::NotProposed | Submitted::NoRoom | Submitted::Unknown => {
                    Backoff::Prompt.pause().await
                }
            }
        }
        // A mark is lifted only when all nodes refuse the incarnations that have ended.
        let has_ended = parts.control.has_ended(against);
        if has_ended && parts.partitions.outages().mark(partition).is_some() {
            return Ok(());
        }
        // The old connection may still be open when the partition returns. The fence then precedes
        // the messages of the new one, which use the same stream.
        magpie_failpoint::case!("a fence is queued for an unavailable partition");
        Ok(stream.submit_for_later(fence).await?)
    }

    /// Returns when an incarnation is over and every leader has had time to learn that. Such a leader refuses the incarnation's batches.
    async fn wait_until_over(&self, holder: NodeIncarnation) {
        let control = &self.inner.control;
        let mut applied = control.applied();
        if applied
            .wait_for(|_| control.has_ended(holder))
            .await
            .is_err()
        {
            // The node is stopping.
            std::future::pending::<()>().await;
        }
        let config = &self.inner.partitions.config;
        tokio::time::sleep(config.for_round_trips(CONFIRM_WITHIN, 2)).await;
    }

    /// Returns whether every available partition has committed the Unfence. The leader of another
    /// one repeats the request when it has returned (`abandoned`).
    pub(super) async fn lower_fences(&self, client: ClientId, epoch: Epoch) -> bool {
        let record = [Record::Unfence { client, epoch }];
        let lowered = self.streams().iter().map(|stream| stream.commit(&record));
        let lowered = join_all(lowered).await;
        lowered
            .iter()
            .all(|it| matches!(it, Ok(Submitted::Committed(_) | Submitted::Unavailable(_))))
    }
}
