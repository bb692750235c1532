//! This node's ordered, exactly-once stream of writes to each partition.
//!
//! Submitted records are grouped into numbered batches, and the partition accepts each number once and in order. So a retry, a leader
//! change or a lost response causes neither duplicates nor reordering. `sender` sends the batches to the current leader, where
//! `cluster/appends.rs` receives them and `append` proposes them. The stream reports outcomes; the broker decides what to
//! acknowledge.
//!
//! While the partition is [unavailable](crate::outages), submissions fail at once. The batches that were already built are still sent.

mod append;
mod batch;
mod held;
mod overdue;
mod refusals;
mod sender;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magpie_raft::ClusterFormat;
use magpie_state::partition::Rejection;
use magpie_state::{ClientId, EncodedRecords, PartitionId, Record};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

pub use crate::interface::publish::{OnDone, PendingWill};
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::outages::Outages;
use crate::{Error, Exception, Partitions, Submitted};
pub use append::{Appended, check, propose_append};
use held::Held;
use overdue::Overdue;
use refusals::MemoryRefusals;

const LOG: &str = "magpie_cluster::stream";

/// Maximum number of submissions queued for the sender; further ones wait. Bytes are limited separately.
const QUEUED_MAX: usize = 1024;
/// Bookkeeping overhead that each submission adds to the queue's size.
const SUBMISSION_OVERHEAD_BYTES: usize = 256;

/// Maximum size of a submission, so that it fits into a log entry of 16 MiB.
const SUBMISSION_BYTES_MAX: usize = 15 << 20;

/// Identifies a batch that the outbox of `source` sends to `target`.
#[derive(Debug, Clone, Copy)]
pub struct OutboxBatchId {
    /// The partition whose outbox has the batch.
    pub source: PartitionId,
    /// The partition that is to commit it.
    pub target: PartitionId,
    /// Its number among the batches between these two.
    pub seq: u64,
    /// An index of the source's log at which the outbox held the batch.
    pub index: u64,
}

/// Takes a control record that needs no commit of its own, if there is one; must not block.
pub type Rider = Box<dyn Fn() -> Option<Record> + Send + Sync>;

/// Encoded records to submit to a stream.
pub struct Records {
    /// They are committed together and in this order.
    pub encoded: EncodedRecords,
    /// If set, the deadline no longer applies once the records are in a batch: the submitter needs the real outcome.
    pub is_patient: bool,
    /// The publisher, if these are messages. A takeover has to know whose submissions timed out and may still commit.
    pub client: Option<ClientId>,
}

/// Records that are to be committed together, in order.
struct Item {
    records: Records,
    queued: Instant,
    /// Whether it has no deadline, and stays in the stream during an outage.
    outlasts_outage: bool,
    done: OnDone,
    _bytes: OwnedSemaphorePermit,
}

/// The handle for writing to one partition. Cheap to clone.
#[derive(Clone)]
pub struct Stream {
    partition: PartitionId,
    outages: Outages,
    queue: mpsc::Sender<Item>,
    bytes: Arc<Semaphore>,
    bytes_max: usize,
    format: ClusterFormat,
    overdue: Arc<Overdue>,
    held: Arc<Held>,
    refusals: Arc<MemoryRefusals>,
    rider: Arc<OnceLock<Rider>>,
    batches: watch::Receiver<Batches>,
}

/// The numbers of the last batch that was built, and of the last that was answered.
#[derive(Default)]
struct Batches {
    built: u64,
    answered: u64,
}

/// The node is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopping;

impl From<Stopping> for Error {
    fn from(_: Stopping) -> Self {
        Self::Stopping
    }
}

impl Stream {
    /// Starts the stream into `partition`.
    pub(crate) fn start(
        partition: PartitionId,
        partitions: Partitions,
        format: ClusterFormat,
        fatal: FatalSwitch,
    ) -> Self {
        let overdue = Arc::new(Overdue::new());
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        let (progress, batches) = watch::channel(Batches::default());
        let config = &partitions.config;
        let bytes_max = config.buffer_bytes(config.queue_bytes, config.partitions);
        let outages = partitions.outages().clone();
        let sender = sender::Sender::new(
            partition,
            partitions,
            fatal,
            queued,
            Arc::clone(&overdue),
            progress,
        );
        let refusals = Arc::clone(&sender.refusals);
        let rider = Arc::clone(&sender.rider);
        magpie_task::spawn(sender.run());
        Self {
            partition,
            outages,
            queue,
            bytes: Arc::new(Semaphore::new(bytes_max)),
            bytes_max,
            format,
            overdue,
            held: Arc::default(),
            refusals,
            rider,
            batches,
        }
    }

    /// Asks `rider` for a record whenever a small batch is built. That record is resent with its batch until it commits, so it precedes
    /// everything that is submitted after it was taken. Only the first call has an effect.
    pub fn carry(&self, rider: Rider) {
        self.rider.get_or_init(|| rider);
    }

    /// Resolves when the batches that are in flight now have been answered, the stream has ended, or its partition is unavailable.
    pub fn in_flight(&self) -> impl Future<Output = ()> + use<> {
        let mut batches = self.batches.clone();
        let built = self.batches.borrow().built;
        let outages = self.outages.clone();
        let partition = self.partition;
        async move {
            let answered = async { drop(batches.wait_for(|it| it.answered >= built).await) };
            let _ = outages.during(partition, answered).await;
        }
    }

    /// Whether a batch has been built that the partition has not answered.
    pub fn has_unanswered(&self) -> bool {
        let batches = self.batches.borrow();
        batches.answered < batches.built
    }

    /// Holds back the messages of `client`, in order, until [`release`](Self::release) reports the outbox batch `until` as committed.
    ///
    /// Returns false if they were held already. The task that waits to release them then learns of `until` from `release`.
    pub fn hold_back(&self, client: &ClientId, until: OutboxBatchId) -> bool {
        self.held.hold_back(client, until)
    }

    /// Whether the messages of `client` are held back.
    pub fn holds(&self, client: &ClientId) -> bool {
        self.held.has(client)
    }

    /// Reports the outbox batch `sent` as committed, and queues the held messages of `client`.
    ///
    /// # Errors
    /// A later batch that they still have to wait for.
    pub async fn release(
        &self,
        client: &ClientId,
        sent: OutboxBatchId,
    ) -> Result<(), OutboxBatchId> {
        while let Some(item) = self.held.next(client, sent)? {
            if self.queue.send(item).await.is_err() {
                // The node is stopping.
                break;
            }
        }
        Ok(())
    }

    /// Fails the messages of `client` that have been held for longer than `deadline`, as not proposed.
    pub fn give_up_held(&self, client: &ClientId, deadline: Duration) {
        for item in self.held.take_late(client, deadline) {
            (item.done)(Submitted::NotProposed);
        }
    }

    /// The time until which `client` must submit nothing, because the partition has just refused it for lack of memory.
    pub fn paused_until(&self, client: &ClientId) -> Option<Instant> {
        self.refusals.paused_until(client)
    }

    /// Whether a submission of `client` ended as [`Submitted::Unknown`] and may still commit after a later write of any node.
    pub fn is_overdue(&self, client: &ClientId) -> bool {
        if !self.overdue.has(client) {
            return false;
        }
        let is_skipped = self.outages.may_skip(self.partition);
        magpie_failpoint::case!("a takeover skips an overdue batch", is_skipped);
        !is_skipped
    }

    /// Resolves when no submission of `client` [is overdue](Self::is_overdue).
    pub async fn settled(&self, client: &ClientId) -> Result<(), Stopping> {
        tokio::select! {
            biased;
            settled = self.overdue.settled(client) => settled,
            () = self.outages.until_skippable(self.partition) => {
                magpie_failpoint::case!("a detach skips an overdue batch");
                Ok(())
            }
        }
    }

    /// Queues encoded records after everything queued before; waits while too many bytes are queued or in flight. If the future is dropped
    /// before it resolves, nothing was queued and `done` is not called.
    ///
    /// Records of a newer data format than the cluster's end as [`Submitted::NotProposed`]. They must be refused here: the leader does not decode
    /// them, and could not drop a batch without leaving a gap in the stream.
    pub async fn submit(&self, records: Records, done: OnDone) -> Result<(), Stopping> {
        let bytes = records.encoded.size();
        let needed = records.encoded.version();
        if needed > self.format.get() {
            tracing::debug!(target: LOG, %needed, "refused records of a newer data format");
            done(Submitted::NotProposed);
            return Ok(());
        }
        if bytes > SUBMISSION_BYTES_MAX {
            // It could never be committed, and would block all later submissions.
            tracing::warn!(
                target: LOG,
                bytes,
                "refused a submission that is too large for a log entry"
            );
            done(Submitted::NotProposed);
            return Ok(());
        }
        let Ok(permit) = self
            .outages
            .during(self.partition, self.reserve(bytes))
            .await
        else {
            // A caller that retries must learn that the node is stopping.
            if self.queue.is_closed() {
                return Err(Stopping);
            }
            magpie_failpoint::case!("a submission meets a mark");
            done(Submitted::Unavailable(self.partition));
            return Ok(());
        };
        let item = Item {
            records,
            queued: Instant::now(),
            outlasts_outage: false,
            done,
            _bytes: permit?,
        };
        match self.held.pass(item) {
            Some(item) => self.queue.send(item).await.map_err(|_| Stopping),
            None => Ok(()),
        }
    }

    /// Queues small control records for an unavailable partition. They commit when it returns, before
    /// everything that this node submits later. Waits while the stream is full.
    pub async fn submit_for_later(&self, records: &[Record]) -> Result<(), Stopping> {
        let records = Records::new(EncodedRecords::of(records), None);
        let permit = self.reserve(records.encoded.size()).await?;
        let item = Item {
            records,
            queued: Instant::now(),
            outlasts_outage: true,
            done: Box::new(|_| ()),
            _bytes: permit,
        };
        self.queue.send(item).await.map_err(|_| Stopping)
    }

    async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Stopping> {
        let weight = (bytes + SUBMISSION_OVERHEAD_BYTES).min(self.bytes_max);
        let weight = u32::try_from(weight).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.bytes).acquire_many_owned(weight).await;
        permit.map_err(|_| Stopping)
    }

    /// [Submits](Self::submit) control records, and waits for the outcome.
    pub async fn commit(&self, records: &[Record]) -> Result<Submitted, Stopping> {
        self.commit_records(Records::new(EncodedRecords::of(records), None))
            .await
    }

    /// Like [`commit`](Self::commit), but once the records are in a batch, it waits for their outcome without a timeout.
    pub async fn commit_for_certain(&self, records: &[Record]) -> Result<Submitted, Stopping> {
        let records = Records {
            is_patient: true,
            ..Records::new(EncodedRecords::of(records), None)
        };
        self.commit_records(records).await
    }

    /// [Submits](Self::submit) records, and waits for the outcome.
    pub async fn commit_records(&self, records: Records) -> Result<Submitted, Stopping> {
        let (answer, answered) = tokio::sync::oneshot::channel();
        // The caller may have been cancelled by then.
        let done = Box::new(move |done| drop(answer.send(done)));
        self.submit(records, done).await?;
        Ok(answered.await.unwrap_or(Submitted::Unknown))
    }
}

impl Records {
    /// Records to which the stream's deadline applies.
    pub const fn new(encoded: EncodedRecords, client: Option<ClientId>) -> Self {
        Self {
            encoded,
            is_patient: false,
            client,
        }
    }
}

/// Wraps the broker's callback, and counts the messages that the partition has refused for a limit.
pub fn counting_refusals(done: OnDone) -> OnDone {
    Box::new(move |submitted| {
        if let Submitted::Committed(committed) = &submitted {
            for limit in committed.exceptions.iter().filter_map(|it| limit_of(it.1)) {
                magpie_metrics::PUBLISHES_REFUSED_TOTAL
                    .with(limit)
                    .increment(1);
            }
        }
        done(submitted);
    })
}

/// The label of the limit that has caused an exception, if one has.
const fn limit_of(exception: Exception) -> Option<&'static str> {
    Some(match exception {
        Exception::Full => "retained",
        Exception::Rejected(Rejection::ErasuresFull) => "deletes",
        Exception::Rejected(Rejection::HistoryQuota) => "history_quota",
        Exception::Rejected(Rejection::MemoryFull | Rejection::IndexFull) => "memory",
        Exception::Rejected(Rejection::DiskFull) => "disk_full",
        Exception::Rejected(Rejection::ScheduleFull | Rejection::UserScheduleFull) => "delayed",
        _ => return None,
    })
}
