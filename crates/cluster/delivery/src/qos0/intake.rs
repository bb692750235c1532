//! The way from one partition's buffer into its log. A task submits the buffer at intervals, and at
//! once when it is half full or a caller waits for it.

use std::sync::Arc;
use std::time::Duration;

use magpie_codec::Message;
use magpie_control::Disk;
use magpie_metrics::Counter;
use magpie_partitions::stream::{Records, Stream};
use magpie_partitions::{Exception, Submitted};
use magpie_state::partition::Rejection;
use magpie_state::{EncodedRecords, PartitionId, PublishHead, Qos0Loss, Record, RuleSet};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Qos0Buffers;
use super::buffer::{Batch, Buffer, Claim, Pool, Pushed};
use crate::retained::Retained;

/// The interval between the submissions of a buffer. All partitions submit together, so that they
/// share a sync of the log.
const SUBMIT_EVERY: Duration = Duration::from_millis(50);

/// The buffer of one partition, and its task's resources.
pub(super) struct Intake {
    partition: PartitionId,
    buffer: Mutex<Buffer>,
    /// Notified when a buffer that had nothing to submit gets a batch.
    filled: Notify,
    /// Notified to end the interval early.
    hurried: Notify,
    stream: Stream,
    retained: Retained,
    disk: Disk,
    /// A batch that has waited for this long is given up, like any submission to a stream.
    deadline: Duration,
    overflows: Counter,
}

impl Intake {
    pub(super) fn start(
        partition: PartitionId,
        buffers: &Qos0Buffers,
        pool: &Arc<Pool>,
    ) -> Arc<Self> {
        let partitions = &buffers.partitions;
        let intake = Arc::new(Self {
            partition,
            buffer: Mutex::new(Buffer::new(Arc::clone(pool))),
            filled: Notify::new(),
            hurried: Notify::new(),
            stream: partitions.stream(partition).clone(),
            retained: buffers.retained.clone(),
            disk: buffers.disk.clone(),
            deadline: partitions.config.publish_deadline,
            overflows: dropped("overflow"),
        });
        let running = Arc::clone(&intake).run();
        magpie_task::spawn(partitions.stop.clone().run_until_cancelled_owned(running));
        intake
    }

    /// Gives a message its time, and adds it to the buffer. Both happen under one lock, so a
    /// [`flush`](Self::flush) covers every message that has an earlier time than its floor.
    pub(super) fn push(
        &self,
        head: &PublishHead<'_>,
        message: &Message,
        rules: RuleSet,
    ) -> (u64, Pushed) {
        let mut buffer = self.buffer.lock();
        let was_idle = buffer.waiting() == 0;
        let head = PublishHead {
            published_ms: buffer.stamp(head.published_ms),
            ..*head
        };
        let pushed = buffer.push(&head, message, rules);
        let is_urgent = pushed.is_pressed || buffer.is_pressed();
        drop(buffer);
        if pushed.is_dropped {
            magpie_failpoint::case!("a copy of a QoS 0 message overflows");
            self.overflows.increment(1);
        }
        if was_idle {
            self.filled.notify_one();
        }
        if is_urgent {
            self.hurry();
        }
        (head.published_ms, pushed)
    }

    /// Submits the buffer now, and gives later messages at least the time `floor_ms`. Returns the
    /// latest time so far, and the tokens of the messages that are neither committed nor lost.
    pub(super) fn flush(&self, floor_ms: u64) -> (u64, Vec<CancellationToken>) {
        let mut buffer = self.buffer.lock();
        if buffer.waiting() > 0 {
            self.hurry();
        }
        (buffer.cut(floor_ms), buffer.unsettled())
    }

    pub(super) fn hurry(&self) {
        self.hurried.notify_one();
    }

    /// When the oldest message arrived that is neither committed nor lost.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.buffer.lock().oldest()
    }

    async fn run(self: Arc<Self>) {
        loop {
            if self.buffer.lock().waiting() == 0 {
                self.filled.notified().await;
            }
            tokio::select! {
                biased;
                () = self.hurried.notified() => {}
                () = magpie_task::tick_after(Instant::now(), SUBMIT_EVERY) => {}
            }
            self.report_size();
            let waiting = self.buffer.lock().waiting();
            for _ in 0..waiting {
                let batch = self.buffer.lock().take();
                self.submit(batch.expect("only this task takes batches"))
                    .await;
            }
        }
    }

    /// Waits only until the stream has taken the batch, which keeps the batches in order.
    async fn submit(self: &Arc<Self>, batch: Batch) {
        let Batch {
            mut records,
            began,
            mut lost,
            mut claim,
        } = batch;
        if records.must_read() {
            self.retained.precede_copies(self.partition).await;
        }
        if let Some(reason) = self.objection(began) {
            dropped(reason).increment(records.count().into());
            records = EncodedRecords::default();
            lost.add(claim.at_stake);
        }
        let count = records.count();
        if !lost.rules.is_empty() {
            records.push(&Record::Qos0Lost {
                loss: lost,
                preceding: count,
            });
            claim.at_stake.add(lost);
        }
        if records.count() == 0 {
            return self.release(claim, Qos0Loss::default());
        }
        // An erasure waits for the outcome, so a batch that may still commit must not have one.
        let records = Records {
            is_patient: true,
            ..Records::new(records, None)
        };
        let this = Arc::clone(self);
        let done = Box::new(move |done| {
            let loss = count_outcome(&done, count.into()).then_some(claim.at_stake);
            this.release(claim, loss.unwrap_or_default());
        });
        // Submitting fails only when the node is stopping. Dropping the claim ends all waits.
        let _ = self.stream.submit(records, done).await;
    }

    /// The reason to drop the copies of a batch. Its gap is small, and is submitted anyway.
    fn objection(&self, began: Instant) -> Option<&'static str> {
        if self.disk.has_unsaved_files() || !self.disk.has_space_for(self.partition) {
            return Some("disk_full");
        }
        (began.elapsed() > self.deadline).then_some("unavailable")
    }

    fn release(&self, claim: Claim, loss: Qos0Loss) {
        let mut buffer = self.buffer.lock();
        let was_idle = buffer.waiting() == 0;
        buffer.report(loss);
        buffer.release(claim);
        if was_idle && buffer.waiting() > 0 {
            self.filled.notify_one();
        }
        drop(buffer);
        self.report_size();
    }

    fn report_size(&self) {
        let size = magpie_metrics::QOS0_BUFFER_BYTES.with(self.partition.to_string());
        let buffer = self.buffer.lock();
        size.set(buffer.bytes() as f64);
    }
}

/// Returns whether the batch leaves a gap. A copy beyond its user's quota leaves none, because the
/// operator wants it discarded.
fn count_outcome(done: &Submitted, count: u64) -> bool {
    let Submitted::Committed(committed) = done else {
        dropped("unavailable").increment(count);
        return true;
    };
    let exceptions = &committed.exceptions;
    let quota = Exception::Rejected(Rejection::HistoryQuota);
    let over_quota = exceptions.iter().filter(|(_, it)| *it == quota).count() as u64;
    let refused = exceptions.len() as u64;
    magpie_metrics::QOS0_STORED_TOTAL.increment(count.saturating_sub(refused));
    dropped("history_quota").increment(over_quota);
    // Only a fence refuses a copy for another reason.
    dropped("takeover").increment(refused - over_quota);
    refused > over_quota
}

fn dropped(reason: &'static str) -> Counter {
    magpie_metrics::QOS0_DROPPED_TOTAL.with(reason)
}
