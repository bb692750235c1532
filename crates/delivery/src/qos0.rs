//! Commits copies of the QoS 0 messages that history rules and sinks store. ADR 74 has the reasons.
//!
//! Subscribers receive such a message in the direct class, and nothing waits for its copy. The copy
//! enters a bounded `buffer` for its partition, which a task submits to the partition's stream at
//! intervals. A stream applies each record at most once, and a copy that fails is not retried.

mod buffer;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::Message;
use magpie_control::{ControlGroup, ControlPlane, Disk};
use magpie_partitions::query::partition_id;
use magpie_partitions::stream::{Done, Records, Stream};
use magpie_partitions::{Exception, Partitions, proto};
use magpie_rpc::Purpose;
use magpie_state::partition::Rejection;
use magpie_state::{NodeId, PartitionId, PublishHead};
use magpie_storage::{Log, Space};
use metrics::{Counter, counter, gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::retained::Retained;
use buffer::{Batch, Buffer, Claim};

/// The interval between the submissions of a buffer. All partitions submit together, so that they
/// share a sync of the log.
const SUBMIT_EVERY: Duration = Duration::from_millis(50);
/// The time by which the live delivery of a message precedes the submission of its copy. A replay
/// reads the copies that were committed before its SUBSCRIBE, which must not arrive live as well.
const HEAD_START: Duration = Duration::from_millis(20);

/// This node's buffers of QoS 0 messages to store. Cheap to clone.
#[derive(Clone)]
pub struct Qos0Buffers {
    partitions: Partitions,
    control: ControlGroup,
    disk: Disk,
    retained: Retained,
    /// Indexed by partition.
    intakes: Arc<OnceLock<Vec<Arc<Intake>>>>,
}

/// The buffer of one partition, and the way from it into the log.
struct Intake {
    partition: PartitionId,
    buffer: Mutex<Buffer>,
    /// Notified when a message enters a buffer that has none to submit.
    filled: Notify,
    stream: Stream,
    retained: Retained,
    disk: Disk,
    log: Log,
    /// A batch that has waited for this long is given up, like any submission to a stream.
    deadline: Duration,
    overflows: Counter,
}

/// The copies that one publisher has put into the buffers, by its latest batch in each partition.
#[derive(Debug, Default)]
pub struct Qos0Copies(Vec<(PartitionId, CancellationToken)>);

impl Qos0Buffers {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, retained: &Retained) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            disk: plane.disk.clone(),
            retained: retained.clone(),
            intakes: Arc::default(),
        }
    }

    /// Starts one task for each partition, once the cluster has formed.
    pub fn form(&self, log: &Log) {
        let Partitions { config, stop, .. } = &self.partitions;
        let wanted = config.settings.get().qos0_buffer_bytes.as_u64();
        let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
        let capacity = config.buffer_bytes(wanted, self.partitions.count());
        let start = |partition| {
            let intake = Arc::new(Intake {
                partition,
                buffer: Mutex::new(Buffer::new(capacity)),
                filled: Notify::new(),
                stream: self.partitions.stream(partition).clone(),
                disk: self.disk.clone(),
                retained: self.retained.clone(),
                log: log.clone(),
                deadline: config.publish_deadline,
                overflows: dropped("overflow"),
            });
            let running = Arc::clone(&intake).run();
            magpie_task::spawn(stop.clone().run_until_cancelled_owned(running));
            intake
        };
        self.intakes
            .get_or_init(|| self.partitions.all().map(start).collect());
    }

    /// Copies a message into the buffer of its partition, or counts it as an overflow. Call it
    /// before the message is delivered, so that a subscriber who erases it erases the copy too.
    pub fn store(
        &self,
        partition: PartitionId,
        head: &PublishHead<'_>,
        message: &Message,
        copies: &mut Qos0Copies,
    ) {
        let intake = &self.intakes()[usize::from(partition.0)];
        let mut buffer = intake.buffer.lock();
        let was_idle = buffer.is_idle();
        let Some(settled) = buffer.push(head, message) else {
            return intake.overflows.increment(1);
        };
        drop(buffer);
        copies.note(partition, settled);
        if was_idle {
            intake.filled.notify_one();
        }
    }

    /// Resolves when the messages that this node has buffered so far are committed or lost.
    pub fn flush(&self) -> BoxFuture<'static, ()> {
        settled(self.intakes().iter().flat_map(|it| it.unsettled()))
    }

    /// Waits until the messages that any node has buffered for these partitions are committed or
    /// lost. Returns false if a node that is in service has not confirmed that in time.
    pub fn settle<'a>(&'a self, partitions: &'a [PartitionId]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let (control, config) = (&self.control, &self.partitions.config);
            if control.state(|state| state.qos0_filters().next().is_none()) {
                return true;
            }
            let request = proto::SettleQos0Request {
                partitions: partitions.iter().map(|it| it.0.into()).collect(),
            };
            let settling = control.on_every_node(|node| self.settle_on(node, request.clone()));
            let within = config.down_after + config.publish_deadline;
            timeout(within, settling).await.is_ok()
        })
    }

    /// Serves a node that is about to commit an erasure.
    ///
    /// # Errors
    /// The request names an invalid partition.
    pub async fn serve_settle(&self, request: proto::SettleQos0Request) -> Result<(), Status> {
        let mut batches = Vec::new();
        for partition in request.partitions {
            let intake = self.intakes().get(usize::from(partition_id(partition)?.0));
            batches.extend(intake.into_iter().flat_map(|it| it.unsettled()));
        }
        magpie_failpoint::case!("an erasure meets buffered messages", !batches.is_empty());
        settled(batches).await;
        Ok(())
    }

    async fn settle_on(&self, node: NodeId, request: proto::SettleQos0Request) -> bool {
        if node == self.partitions.local.node {
            return self.serve_settle(request).await.is_ok();
        }
        let channel = self.partitions.channels.to(node, Purpose::Waiting);
        let mut sessions = proto::sessions_client::SessionsClient::new(channel);
        sessions.settle_qos0(request).await.is_ok()
    }

    /// There are none until the cluster has formed, and nothing is published before that.
    fn intakes(&self) -> &[Arc<Intake>] {
        self.intakes.get().map_or(&[], Vec::as_slice)
    }
}

impl Intake {
    async fn run(self: Arc<Self>) {
        loop {
            self.filled.notified().await;
            magpie_task::tick_after(Instant::now(), SUBMIT_EVERY).await;
            let batches = self.buffer.lock().take();
            self.report_size();
            sleep(HEAD_START).await;
            for batch in batches {
                self.submit(batch).await;
            }
        }
    }

    /// Waits only until the stream has taken the batch, which keeps the batches in order.
    async fn submit(self: &Arc<Self>, batch: Batch) {
        let Batch {
            records,
            began,
            claim,
        } = batch;
        let count = u64::from(records.count());
        if records.must_read() {
            self.retained.precede_copies(self.partition).await;
        }
        if self.disk.has_unsaved_files() || self.log.space() != Space::Ok {
            dropped("disk_full").increment(count);
            return self.release(claim);
        }
        if began.elapsed() > self.deadline {
            dropped("unavailable").increment(count);
            return self.release(claim);
        }
        // An erasure waits for the outcome, so a batch that may still commit must not have one.
        let records = Records {
            is_patient: true,
            ..Records::new(records, None)
        };
        let this = Arc::clone(self);
        let done = Box::new(move |done| {
            count_outcome(&done, count);
            this.release(claim);
        });
        // Submitting fails only when the node is stopping. Dropping the claim ends all waits.
        let _ = self.stream.submit(records, done).await;
    }

    fn release(&self, claim: Claim) {
        self.buffer.lock().release(claim);
        self.report_size();
    }

    fn unsettled(&self) -> Vec<CancellationToken> {
        self.buffer.lock().unsettled()
    }

    fn report_size(&self) {
        let size = gauge!("magpie_qos0_buffer_bytes", "group" => self.partition.to_string());
        let buffer = self.buffer.lock();
        size.set(buffer.bytes() as f64);
    }
}

impl Qos0Copies {
    /// Whether all of the publisher's messages are committed or lost.
    #[must_use]
    pub fn are_settled(&self) -> bool {
        self.0.iter().all(|(_, settled)| settled.is_cancelled())
    }

    /// Resolves when they are.
    pub fn settled(self) -> BoxFuture<'static, ()> {
        settled(self.0.into_iter().map(|(_, settled)| settled))
    }

    fn note(&mut self, partition: PartitionId, settled: CancellationToken) {
        match self.0.iter_mut().find(|(of, _)| *of == partition) {
            Some((_, known)) => *known = settled,
            None => self.0.push((partition, settled)),
        }
    }
}

fn settled(batches: impl IntoIterator<Item = CancellationToken>) -> BoxFuture<'static, ()> {
    let all = join_all(batches.into_iter().map(CancellationToken::cancelled_owned));
    Box::pin(async move { drop(all.await) })
}

fn count_outcome(done: &Done, count: u64) {
    let Done::Taken { committed, .. } = done else {
        return dropped("unavailable").increment(count);
    };
    let exceptions = &committed.exceptions;
    let quota = Exception::Rejected(Rejection::HistoryQuota);
    let over_quota = exceptions.iter().filter(|(_, it)| *it == quota).count() as u64;
    let refused = exceptions.len() as u64;
    counter!("magpie_qos0_stored_total").increment(count.saturating_sub(refused));
    dropped("history_quota").increment(over_quota);
    // Only a fence refuses a copy for another reason.
    dropped("takeover").increment(refused - over_quota);
}

fn dropped(reason: &'static str) -> Counter {
    counter!("magpie_qos0_dropped_total", "reason" => reason)
}
