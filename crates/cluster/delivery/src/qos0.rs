//! Commits copies of the QoS 0 messages that history rules and sinks store. ADR 74 has the
//! reasons.
//!
//! Subscribers receive such a message in the direct class, and its delivery does not wait for the
//! copy. The copy enters a bounded `buffer` for its partition, which an `intake` submits to the
//! partition's stream. A copy that fails is not retried, but leaves a gap in history. A copy thus
//! gets its position late, so an operation that takes a position as its boundary must `settle` first.

mod buffer;
mod intake;
mod settle;

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::Message;
use magpie_control::{ControlGroup, ControlPlane, Disk, Members};
use magpie_partitions::Partitions;
use magpie_state::{PartitionId, PublishHead, RuleSet};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use crate::retained::Retained;
use buffer::Pool;
use intake::Intake;

/// A partition that has not committed a copy in this time slows down no publisher any longer.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// This node's buffers of QoS 0 messages to store. Cheap to clone.
#[derive(Clone)]
pub struct Qos0Buffers {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    disk: Disk,
    retained: Retained,
    /// Indexed by partition.
    intakes: Arc<OnceLock<Vec<Arc<Intake>>>>,
}

/// The copies that one publisher has put into the buffers.
#[derive(Debug, Default)]
pub struct Qos0Copies(Vec<LatestCopy>);

/// A publisher's latest copy in one partition.
#[derive(Debug)]
struct LatestCopy {
    partition: PartitionId,
    settled: CancellationToken,
    /// The publisher should wait for it.
    is_pressed: bool,
}

impl Qos0Buffers {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, retained: &Retained) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            disk: plane.disk.clone(),
            retained: retained.clone(),
            intakes: Arc::default(),
        }
    }

    /// Starts one task for each partition, once the cluster has formed.
    pub fn form(&self) {
        let config = &self.partitions.config;
        let count = self.partitions.count();
        let wanted = config.settings.get().qos0_buffer_bytes.as_u64();
        let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
        let pool = Arc::new(Pool {
            buffer_bytes_max: wanted,
            share_bytes: config.buffer_bytes(wanted, count),
            bytes_max: config.buffer_bytes(wanted.saturating_mul(count.into()), 1),
            bytes: AtomicUsize::new(0),
        });
        let start = |partition| Intake::start(partition, self, &pool);
        self.intakes
            .get_or_init(|| self.partitions.all().map(start).collect());
    }

    /// Copies a message into the buffer of its partition, or records a gap for its `rules`. Call it
    /// before the message is delivered, so that a subscriber who then reads or erases history meets
    /// the copy.
    ///
    /// Returns the time of the copy, which a [cut](Self::cut) may have raised. The delivery must
    /// carry that time, and its subscribers must be looked up after this call.
    pub fn store(
        &self,
        partition: PartitionId,
        head: &PublishHead<'_>,
        message: &Message,
        rules: RuleSet,
        copies: &mut Qos0Copies,
    ) -> u64 {
        let (published_ms, pushed) = self.intake(partition).push(head, message, rules);
        let copy = LatestCopy {
            partition,
            settled: pushed.settled,
            is_pressed: pushed.is_pressed,
        };
        match copies.0.iter_mut().find(|it| it.partition == partition) {
            Some(known) => *known = copy,
            None => copies.0.push(copy),
        }
        published_ms
    }

    /// Resolves when a [pressed](Qos0Copies::is_pressed) publisher may continue: its copies are
    /// committed, or their partition has stalled.
    pub fn capacity_for(&self, copies: &mut Qos0Copies) -> BoxFuture<'static, ()> {
        let mut waits = Vec::new();
        for copy in &mut copies.0 {
            if std::mem::take(&mut copy.is_pressed)
                && let Some(oldest) = self.intake(copy.partition).oldest()
            {
                let settled = copy.settled.clone().cancelled_owned();
                waits.push(timeout_at(oldest + STALLED_AFTER, settled));
            }
        }
        Box::pin(async move { drop(join_all(waits).await) })
    }

    /// Submits a publisher's copies now. Resolves when they are committed or lost.
    pub fn flush_copies(&self, copies: &Qos0Copies) -> BoxFuture<'static, ()> {
        let open = copies.0.iter().filter(|it| !it.settled.is_cancelled());
        settled(open.map(|copy| {
            self.intake(copy.partition).hurry();
            copy.settled.clone()
        }))
    }

    /// Resolves when the messages that this node has buffered so far are committed or lost.
    pub fn flush(&self) -> BoxFuture<'static, ()> {
        settled(self.intakes().iter().flat_map(|it| it.flush(0).1))
    }

    fn intake(&self, partition: PartitionId) -> &Intake {
        &self.intakes()[usize::from(partition.0)]
    }

    /// There are none until the cluster has formed, and nothing is published before that.
    fn intakes(&self) -> &[Arc<Intake>] {
        self.intakes.get().map_or(&[], Vec::as_slice)
    }
}

impl Qos0Copies {
    /// Whether all of the publisher's messages are committed or lost.
    pub fn are_settled(&self) -> bool {
        self.0.iter().all(|it| it.settled.is_cancelled())
    }

    /// Whether the publisher has used half of its part of a buffer. It must then wait for
    /// [capacity](Qos0Buffers::capacity_for) before it publishes more.
    #[inline]
    pub fn is_pressed(&self) -> bool {
        self.0.iter().any(|it| it.is_pressed)
    }
}

fn settled(batches: impl IntoIterator<Item = CancellationToken>) -> BoxFuture<'static, ()> {
    let all = join_all(batches.into_iter().map(CancellationToken::cancelled_owned));
    Box::pin(async move { drop(all.await) })
}
