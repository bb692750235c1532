//! The tables in which a message, or an operator's query, finds this node's clients.

use std::sync::Arc;

use magpie_cluster::Clock;

use magpie_router::CacheLimits;

use crate::delivery::fan_out::Deliverer;
use crate::delivery::subscribers::Subscribers;
use crate::listener_table::Listeners;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::registry::Registry;

/// This node's connections, by client id and by subscription, and the metrics of their traffic.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) registry: Arc<Registry>,
    pub(crate) subscribers: Arc<Subscribers>,
    pub(crate) listeners: Arc<Listeners>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) clock: Clock,
    pub(crate) memory: Memory,
}

impl Clients {
    /// Creates a deliverer with its own cache of subscriber lookups.
    pub(crate) fn deliverer(&self, cache: CacheLimits) -> Deliverer {
        let subscribers = Arc::clone(&self.subscribers);
        Deliverer::new(
            subscribers,
            cache,
            Arc::clone(&self.metrics),
            self.clock.clone(),
        )
        .within(self.memory.clone())
    }
}
