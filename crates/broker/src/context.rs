//! The state that a node's tasks share, and the slots that limit the number of connections.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use magpie_cluster::Cluster;
use magpie_session::Limits;
use magpie_transport::{Loaded, TicketKeys, Tls};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::auth::access::Access;
use crate::config::Config;
use crate::connection::CoarseTimers;
use crate::delivery::history;
use crate::delivery::progress::ProgressTracker;
use crate::delivery::share_groups::ShareGroups;
use crate::delivery::subscribers::Subscribers;
use crate::limits::connect_rate::{self, ConnectRates};
use crate::limits::dropped_publishes::DroppedPublishes;
use crate::limits::spent_budgets::SpentBudgets;
use crate::metrics::Metrics;
use crate::operator::gauges::Totals;
use crate::publish::check::Checker;
use crate::registry::Registry;
use crate::registry::last_seen::LastSeen;

/// The state that a node's tasks share. Each part does its own locking.
pub(crate) struct NodeContext {
    pub(crate) config: Config,
    pub(crate) limits: Arc<Limits>,
    pub(crate) decoder_limits: magpie_codec::Limits,
    pub(crate) cluster: Cluster,
    pub(crate) subscribers: Arc<Subscribers>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) tracker: Arc<ProgressTracker>,
    pub(crate) last_seen: LastSeen,
    pub(crate) coarse_timers: CoarseTimers,
    pub(crate) shares: Arc<ShareGroups>,
    pub(crate) history: history::Reader,
    pub(crate) checker: Checker,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) dropped_publishes: DroppedPublishes,
    pub(crate) rates: ConnectRates,
    pub(crate) spent_budgets: SpentBudgets,
    /// One permit for each page of history that may be read for replays at a time.
    pub(crate) replay_reads: tokio::sync::Semaphore,
    /// Set when the listeners are opened, if one of them uses TLS.
    tls: OnceLock<Tls>,
    pub(crate) ticket_keys: Arc<TicketKeys>,
    pub(crate) access: Arc<Access>,
    connections: AtomicUsize,
    half_open: AtomicUsize,
    half_open_by_address: Mutex<HashMap<IpAddr, usize>>,
    numbers: AtomicU64,
    pub(crate) is_draining: AtomicBool,
    has_ignored_retain: AtomicBool,
    /// Closes the listeners; `None` while they are closed.
    pub(crate) stop_listening: Mutex<Option<CancellationToken>>,
    pub(crate) stop: CancellationToken,
}

impl NodeContext {
    pub(crate) fn new(config: Config, cluster: Cluster, access: Access, checker: Checker) -> Self {
        let subscribers = Arc::new(Subscribers::new(cluster.partitions()));
        let metrics = Arc::new(Metrics::register());
        let listener = &config.listener;
        let stop = CancellationToken::new();
        Self {
            limits: Arc::new(config.session.limits(cluster.partitions())),
            decoder_limits: config.session.decoder_limits(),
            registry: Arc::new(Registry::new()),
            tracker: Arc::new(ProgressTracker::new(cluster.partitions())),
            last_seen: LastSeen::default(),
            coarse_timers: CoarseTimers::new(Instant::now()),
            shares: ShareGroups::start(&cluster, &subscribers, &metrics, &stop),
            history: history::Reader::new(cluster.clone(), config.history.concurrent_reads),
            checker,
            metrics,
            dropped_publishes: DroppedPublishes::register(),
            rates: ConnectRates::new(
                listener.max_connect_rate,
                listener.max_connect_rate_per_address,
            ),
            spent_budgets: SpentBudgets::default(),
            replay_reads: tokio::sync::Semaphore::new(
                config.history.concurrent_replay_reads.into(),
            ),
            tls: OnceLock::new(),
            ticket_keys: Arc::default(),
            access: Arc::new(access),
            connections: AtomicUsize::new(0),
            half_open: AtomicUsize::new(0),
            half_open_by_address: Mutex::default(),
            numbers: AtomicU64::new(0),
            has_ignored_retain: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            stop_listening: Mutex::default(),
            stop,
            config,
            cluster,
            subscribers,
        }
    }

    /// The digest of some settings that release 0.4.0 compares; 0 if none is set. It must not change, and `magpie_admin` compares all.
    pub(crate) fn settings_digest(&self) -> u32 {
        let check = &self.config.publish_check;
        let sorted = |filters: &[String]| BTreeSet::from_iter(filters.to_vec());
        let check = check
            .url
            .as_ref()
            .map(|_| (sorted(&check.filters), check.on_failure));
        let (chats, push) = (
            self.cluster.memberships.has_chats(),
            sorted(self.cluster.memberships.member_push_filters()),
        );
        let delayed = self.cluster.scheduler.delay_max().is_some();
        match check.is_some() || chats || !push.is_empty() || delayed {
            true => crc32fast::hash(
                serde_json::json!([check, chats, push, delayed])
                    .to_string()
                    .as_bytes(),
            )
            .max(1),
            false => 0,
        }
    }

    /// Returns a connection number that is unique within this incarnation of the node.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Takes a slot for a connection; `None` at `listener.max_connections`.
    pub(crate) fn take_slot(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let before = self.connections.fetch_add(1, Ordering::Relaxed);
        let slot = ConnectionSlot(Arc::clone(self));
        (before < self.config.listener.max_connections).then_some(slot)
    }

    /// Takes a slot for a connection that has not sent CONNECT; `None` at `listener.max_half_open`.
    pub(crate) fn take_half_open(self: &Arc<Self>) -> Option<HalfOpen> {
        let before = self.half_open.fetch_add(1, Ordering::Relaxed);
        let half_open = HalfOpen {
            node: Arc::clone(self),
            address_key: None,
        };
        (before < self.config.listener.max_half_open).then_some(half_open)
    }

    /// The number of connections that have not sent CONNECT.
    pub(crate) fn half_open(&self) -> usize {
        self.half_open.load(Ordering::Relaxed)
    }

    /// Call once, before the listeners are opened.
    pub(crate) fn set_tls(&self, tls: Tls) {
        let _ = self.tls.set(tls);
    }

    /// The TLS configuration of the listeners, if any of them uses TLS.
    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.tls.get()
    }

    #[expect(
        clippy::cast_precision_loss,
        reason = "a gauge needs no more than 52 bits"
    )]
    pub(crate) fn note_certificate(&self, loaded: &Loaded) {
        for warning in &loaded.validity.warnings {
            warn!("tls_cert: {warning}");
        }
        let ends_s = loaded.validity.ends_s();
        self.metrics.certificate_ends.set(ends_s as f64);
    }

    /// Counts a RETAIN flag that was ignored; the first one is logged.
    pub(crate) fn note_retain_ignored(&self) {
        self.metrics.retain_ignored.increment(1);
        if !self.has_ignored_retain.swap(true, Ordering::Relaxed) {
            warn!(
                "an MQTT 3 client set RETAIN, but retained messages are not available: the flag is ignored"
            );
        }
    }

    pub(crate) fn totals(&self) -> Totals {
        Totals {
            connections: self.connections.load(Ordering::Relaxed),
            half_open: self.half_open(),
            clients: self.registry.attached_count(),
            subscriptions: self.subscribers.count(),
            filters: self.subscribers.filters(),
        }
    }
}

/// Counts a connection against `listener.max_connections` until dropped.
pub(crate) struct ConnectionSlot(Arc<NodeContext>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a connection against the half-open limits until dropped.
pub(crate) struct HalfOpen {
    node: Arc<NodeContext>,
    address_key: Option<IpAddr>,
}

impl HalfOpen {
    /// Counts the connection against its source address. Returns false at that address's limit, which keeps one host from taking all slots.
    pub(crate) fn is_admitted(&mut self, address: IpAddr) -> bool {
        let address_key = connect_rate::address_key(address);
        let mut by_address = self.node.half_open_by_address.lock();
        let count = by_address.entry(address_key).or_insert(0);
        if *count >= self.node.config.listener.max_half_open_per_address {
            return false;
        }
        *count += 1;
        self.address_key = Some(address_key);
        true
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        self.node.half_open.fetch_sub(1, Ordering::Relaxed);
        let Some(address_key) = self.address_key else {
            return;
        };
        let mut by_address = self.node.half_open_by_address.lock();
        if let Some(count) = by_address.get_mut(&address_key) {
            *count -= 1;
            if *count == 0 {
                by_address.remove(&address_key);
            }
        }
    }
}
