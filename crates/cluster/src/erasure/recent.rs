//! The recent erasures of all partitions, against which this node checks each delivery.
//!
//! Replicas filter what they read. But a message may already be in a mailbox, in a read that is under way, or in a tail that lags. This
//! check covers those without a visit to each connection, and works on nodes that have no replica.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_codec::Message;
use magpie_state::{Erasure, Erasures, PARTITIONS_MAX, PartitionId, Position};
use parking_lot::RwLock;
use tokio::time::Instant;

/// An erasure is remembered for one or two generations. A generation ends at this age, or at this [size](Erasure::bytes).
const GENERATION: Duration = Duration::from_secs(3600);
const GENERATION_BYTES: usize = 16 << 20;

/// One for each node.
pub(crate) struct RecentErasures {
    /// For each partition, the position of its newest erasure. A later message needs no lookup, and so no lock.
    newest: Box<[AtomicU64]>,
    /// By [`Source`], so that the deletes of users cannot displace an operator's erasures.
    generations: RwLock<[Generations; 2]>,
}

/// How a node learns of an erasure.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    /// The node that was asked to erase waits for all others.
    Request,
    /// A tail has passed a delete.
    Delete,
}

struct Generations {
    /// The current one comes first.
    erasures: [HashMap<PartitionId, Erasures>; 2],
    /// The size and the start of the current one.
    bytes: usize,
    since: Instant,
}

impl Default for RecentErasures {
    fn default() -> Self {
        Self {
            newest: (0..PARTITIONS_MAX).map(|_| AtomicU64::new(0)).collect(),
            generations: RwLock::new(std::array::from_fn(|_| Generations {
                erasures: Default::default(),
                bytes: 0,
                since: Instant::now(),
            })),
        }
    }
}

impl RecentErasures {
    pub(crate) fn insert(
        &self,
        source: Source,
        partition: PartitionId,
        at: Position,
        erasure: &Erasure,
    ) {
        let Some(newest) = self.newest.get(usize::from(partition.0)) else {
            return;
        };
        self.expire();
        let generations = &mut self.generations.write()[source as usize];
        generations.bytes += erasure.bytes();
        generations.erasures[0]
            .entry(partition)
            .or_default()
            .insert(at, erasure);
        newest.fetch_max(at.0, Ordering::Release);
    }

    #[inline]
    pub(crate) fn hides(
        &self,
        partition: PartitionId,
        position: Position,
        message: &Message,
    ) -> bool {
        let newest = self.newest.get(usize::from(partition.0));
        newest.is_some_and(|newest| position.0 < newest.load(Ordering::Acquire))
            && self.look_up(partition, position, message)
    }

    fn look_up(&self, partition: PartitionId, position: Position, message: &Message) -> bool {
        let generations = self.generations.read();
        let mut known = generations
            .iter()
            .flat_map(|it| &it.erasures)
            .filter_map(|it| it.get(&partition));
        known.any(|it| it.hides_message(message, position))
    }

    /// Drops the older generation if the current one has ended.
    pub(crate) fn expire(&self) {
        for generations in &mut *self.generations.write() {
            if generations.bytes >= GENERATION_BYTES || generations.since.elapsed() >= GENERATION {
                generations.erasures[1] = std::mem::take(&mut generations.erasures[0]);
                (generations.bytes, generations.since) = (0, Instant::now());
            }
        }
    }
}
