//! The parts of the node that all connection tasks use, behind the one pointer that each connection holds.
//!
//! `node` builds them. The modules below `connection` do not know this type: each gets the parts that it uses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use magpie_cluster::{Cluster, Lease};
use tracing::warn;

use super::timer::coarse::CoarseTimers;
use crate::auth::access::Access;
use crate::chats::Chats;
use crate::config::{Config, CurrentConfig};
use crate::delivery::clients::Clients;
use crate::delivery::history;
use crate::delivery::progress::ProgressTracker;
use crate::delivery::share_groups::ShareGroups;
use crate::handle::Handle;
use crate::limits::dropped_publishes::DroppedPublishes;
use crate::limits::over_limit::Resends;
use crate::limits::spent_limiters::SpentLimiters;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::operator::shedding::Shedding;
use crate::publish::check::Checker;
use crate::sessions::Sessions;
use crate::sessions::persistent::PersistentSession;
use crate::subscribe::SubscribeContext;
use crate::subscribe::replay::PageReader;

/// The state that connections share. Each part does its own locking.
pub(crate) struct Shared {
    /// The values at the start. Read those that can change from `current`.
    pub(crate) config: Arc<Config>,
    pub(crate) current: Arc<CurrentConfig>,
    pub(crate) cluster: Cluster,
    pub(crate) lease: Lease,
    pub(crate) memory: Memory,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) access: Arc<Access>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) clients: Clients,
    pub(crate) shares: Arc<ShareGroups>,
    pub(crate) tracker: Arc<ProgressTracker>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) history: Arc<history::Reader>,
    pub(crate) chats: Arc<Chats>,
    pub(crate) replays: Arc<PageReader>,
    pub(crate) coarse_timers: Arc<CoarseTimers>,
    pub(crate) dropped_publishes: DroppedPublishes,
    pub(crate) resends: Resends,
    pub(crate) spent_limiters: SpentLimiters,
    pub(crate) has_ignored_retain: AtomicBool,
    /// Set from the start of a drain until the node listens again. Connections that were accepted earlier must not attach.
    pub(crate) refuses_clients: AtomicBool,
    pub(crate) shedding: Shedding,
}

impl Shared {
    pub(crate) fn subscribe_context<'a>(
        &'a self,
        handle: &'a Arc<Handle>,
        persistent: Option<&'a PersistentSession>,
    ) -> SubscribeContext<'a> {
        SubscribeContext {
            cluster: &self.cluster,
            memory: &self.memory,
            subscribers: &self.clients.subscribers,
            shares: &self.shares,
            handle,
            replays_max: self.config.history.replays_per_client,
            persistent: persistent.map(|persistent| (&persistent.client, persistent.epoch)),
        }
    }

    /// Counts a RETAIN flag that was ignored; the first one is logged.
    pub(super) fn note_retain_ignored(&self) {
        self.metrics.retain_ignored.increment(1);
        if !self.has_ignored_retain.swap(true, Ordering::Relaxed) {
            warn!(
                target: "magpie_broker::context",
                "an MQTT 3 client set RETAIN, but retained messages are not available: the flag is ignored"
            );
        }
    }
}
