//! Publishes the will of a client's earlier connection before the messages of its new one. Otherwise a late "offline" could overwrite the
//! "online" that the client sends after it reconnects.
//!
//! The client's partition puts the will into its outbox, and reports that in its response to the attach. CONNACK waits until the will is
//! committed in the partition of its topic. If that takes too long, the client is accepted, and only its messages to that partition are
//! held back.

use std::pin::pin;
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::query::RetryPause;
use magpie_partitions::stream::{OutboxBatchId, PendingWill};
use magpie_state::{ClientId, Epoch, PartitionId};
use tonic::Status;

use super::Takeover;
use crate::proto;

/// How long a CONNACK waits at least: longer than it takes to elect a leader.
const FINISH_WITHIN: Duration = Duration::from_secs(3);
/// The time that a CONNACK allows for the will's commit, on top of `will_wait`.
const COMMIT_WITHIN: Duration = Duration::from_secs(1);
/// After this time the call is retried with the current leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How often held messages are checked against the publish deadline.
const LOOK_EVERY: Duration = Duration::from_millis(200);

impl Takeover {
    /// Waits until the pending wills are committed in their partitions. Where that takes too long, holds back the client's messages
    /// instead.
    pub(super) async fn wait_for_wills(
        &self,
        client: &ClientId,
        epoch: Epoch,
        wills: &[PendingWill],
    ) {
        let source = self.partition_of(client);
        let finishing = wills.iter().map(async |will| {
            let batch = OutboxBatchId {
                source,
                target: will.target,
                seq: will.seq,
                index: epoch.index(),
            };
            let sent = tokio::time::timeout(self.connack_wait(will.target), self.sent(batch)).await;
            if sent.is_err() {
                self.hold_back(client.clone(), batch);
            }
        });
        futures::future::join_all(finishing).await;
    }

    /// How long CONNACK waits for `target`. Zero if it has lacked a leader for longer than an election takes: waiting is unlikely to help.
    fn connack_wait(&self, target: PartitionId) -> Duration {
        let parts = &self.inner;
        let is_available = !parts.partitions.outages().contains(target);
        match is_available && parts.partitions.leaders.is_led(group_of(target)) {
            // The whole attach has a deadline.
            true => FINISH_WITHIN
                .max(parts.partitions.config.settings.get().will_wait + COMMIT_WITHIN)
                .min(parts.partitions.config.publish_deadline / 2),
            false => Duration::ZERO,
        }
    }

    /// Holds back the client's messages to `batch.target` until that outbox batch is committed there.
    fn hold_back(&self, client: ClientId, mut batch: OutboxBatchId) {
        let Some(stream) = self.streams().get(usize::from(batch.target.0)) else {
            return;
        };
        magpie_metrics::WILLS_LATE_TOTAL.increment(1);
        if !stream.hold_back(&client, batch) {
            return;
        }
        let stream = stream.clone();
        let takeover = self.clone();
        magpie_task::spawn(async move {
            loop {
                let mut sent = pin!(takeover.sent(batch));
                while tokio::time::timeout(LOOK_EVERY, &mut sent).await.is_err() {
                    let partitions = &takeover.inner.partitions;
                    let deadline = partitions.config.publish_deadline;
                    if partitions.outages().contains(batch.target) {
                        // The stream refuses further messages, so there is little to check.
                        stream.give_up_held(&client, Duration::ZERO);
                        let available = partitions.outages().until_available(batch.target);
                        let _ = tokio::time::timeout(deadline, available).await;
                    }
                    stream.give_up_held(&client, deadline);
                }
                match stream.release(&client, batch).await {
                    Ok(()) => return,
                    Err(newer) => batch = newer,
                }
            }
        });
    }

    /// Returns when a batch of an outbox is committed in its target, or the node stops.
    async fn sent(&self, batch: OutboxBatchId) {
        let parts = &self.inner;
        let request = proto::SentRequest {
            source: u32::from(batch.source.0),
            target: u32::from(batch.target.0),
            seq: batch.seq,
            index: batch.index,
        };
        let mut again = RetryPause::new(&parts.partitions.leaders);
        loop {
            if !parts.partitions.outages().until_drained(batch.target).await {
                return;
            }
            let sent = parts
                .partitions
                .calls
                .leader(batch.source, request, ANSWER_WITHIN);
            if sent.await.is_ok() {
                return;
            }
            tokio::select! {
                () = parts.partitions.stop.cancelled() => return,
                () = again.pause() => {}
            }
        }
    }

    /// Serves a `Sent` call from a node that has attached a client whose will is in an outbox that this node sends.
    pub(crate) async fn serve_sent(
        &self,
        request: proto::SentRequest,
    ) -> Result<proto::SentReply, Status> {
        self.inner.partitions.check_formed()?;
        let partition = |number| {
            let number = u16::try_from(number)
                .ok()
                .filter(|it| *it < self.inner.partitions.count());
            number
                .map(PartitionId)
                .ok_or_else(|| Status::invalid_argument("no such partition"))
        };
        let batch = OutboxBatchId {
            source: partition(request.source)?,
            target: partition(request.target)?,
            seq: request.seq,
            index: request.index,
        };
        let parts = &self.inner;
        if parts.sent.wait(&parts.partitions.groups, batch).await {
            Ok(proto::SentReply {})
        } else {
            Err(Status::failed_precondition(
                "this node does not lead the partition",
            ))
        }
    }
}
