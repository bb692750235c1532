//! Counts and logs the records of this node that a partition has refused for lack of memory, and
//! slows their publishers down.
//!
//! A refused record is still written to the log, and the state lists it for ten minutes. So a client
//! that ignores its refusals must not continue at full speed.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_state::partition::{Outcome, Rejection};
use magpie_state::{ClientId, PartitionId};
use magpie_task::Throttle;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::batch::Batch;

const LOG: &str = "magpie_cluster::stream::refusals";

/// The longest that a publisher's next submission waits after a refusal.
const PAUSE: Duration = Duration::from_millis(200);

/// The refusals of one stream.
#[derive(Default)]
pub(super) struct MemoryRefusals {
    /// Whether there is a pause, so that other submissions take no lock.
    has_pause: AtomicBool,
    /// The end of the current pause, and the publishers that it applies to.
    pause: Mutex<Option<(Instant, HashSet<ClientId>)>>,
    warnings: Throttle,
}

impl MemoryRefusals {
    pub(super) fn note(&self, partition: PartitionId, batch: &Batch, outcome: &Outcome) {
        for (ordinal, rejection) in &outcome.rejected {
            let ceiling = match rejection {
                Rejection::MemoryFull => "state",
                Rejection::IndexFull => "index",
                _ => continue,
            };
            magpie_metrics::MEMORY_REFUSALS_TOTAL
                .with(ceiling)
                .increment(1);
            // All requests of the HTTP API have the empty client id.
            if let Some(client) = batch.client_of(*ordinal).filter(|it| !it.0.is_empty()) {
                self.slow_down(client);
            }
            if self.warnings.admits() {
                tracing::warn!(target: LOG, %partition, ceiling, "a partition has used its share of memory_max, and refuses growth: remove data, raise memory_max, or add nodes");
            }
        }
    }

    fn slow_down(&self, client: &ClientId) {
        let now = Instant::now();
        let mut pause = self.pause.lock();
        pause.take_if(|(until, _)| *until <= now);
        let (_, clients) = pause.get_or_insert_with(|| (now + PAUSE, HashSet::new()));
        clients.insert(client.clone());
        self.has_pause.store(true, Ordering::Relaxed);
    }

    /// The time until which the client's next submission has to wait.
    pub(super) fn paused_until(&self, client: &ClientId) -> Option<Instant> {
        if !self.has_pause.load(Ordering::Relaxed) {
            return None;
        }
        let mut pause = self.pause.lock();
        pause.take_if(|(until, _)| *until <= Instant::now());
        self.has_pause.store(pause.is_some(), Ordering::Relaxed);
        let (until, clients) = pause.as_ref()?;
        clients.contains(client).then_some(*until)
    }
}
