//! Keeps the node's gauges, and the load that it reports to the cluster, up to date.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_cluster::{Cluster, Load};
use magpie_failpoint::{Exempt, exempt};
use magpie_inbox::{QueueLock, Weight};
use magpie_session::Eviction;
use tokio_util::sync::CancellationToken;

use super::client_cas::ClientCaMetrics;
use crate::auth::access::Access;
use crate::config::{Config, CurrentConfig};
use crate::delivery::clients::Clients;
use crate::handle::Handle;
use crate::limits::slots::Slots;
use crate::metrics::Metrics;

const EVERY: Duration = Duration::from_secs(5);
/// With more clients than this, the mailboxes are visited proportionally less often.
const VISITS_PER_TICK: usize = 100_000;

/// How many connections and subscriptions a node has at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Totals {
    /// Open client connections, including those that have not sent CONNECT.
    pub connections: usize,
    /// Connections that have not sent CONNECT.
    pub half_open: usize,
    /// Attached clients.
    pub clients: usize,
    /// Subscriptions of attached clients.
    pub subscriptions: usize,
    /// Distinct topic filters among those subscriptions.
    pub filters: usize,
    /// Writes to the table of those subscriptions since the node started.
    pub table_writes: u64,
}

impl Totals {
    pub(crate) fn of(slots: &Slots, clients: &Clients) -> Self {
        Self {
            connections: slots.connections(),
            half_open: slots.half_open(),
            clients: clients.registry.attached_count(),
            subscriptions: clients.subscribers.count(),
            filters: clients.subscribers.filters(),
            table_writes: clients.subscribers.writes(),
        }
    }
}

/// Runs until the node stops.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
pub(crate) async fn run(
    config: Arc<CurrentConfig>,
    cluster: Cluster,
    access: Arc<Access>,
    slots: Arc<Slots>,
    clients: Clients,
    stop: CancellationToken,
) {
    let mut ticks = tokio::time::interval(EVERY);
    let mut visits_allowed = 0;
    let mut client_cas = ClientCaMetrics::default();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let totals = Totals::of(&slots, &clients);
        access.traces.tidy();
        client_cas.update(&access.listeners);
        clients.subscribers.samplers.remove_expired(Instant::now());
        let passwords = access.authenticator.password_cache().count();
        magpie_metrics::AUTH_PASSWORD_CACHE_ENTRIES.set(passwords as f64);
        let metrics = &clients.metrics;
        magpie_metrics::SETTINGS_DIGEST.set(settings_digest(&config.get(), &cluster));
        cluster.loads.report(load(&totals, metrics));
        metrics.connections.set(totals.connections as f64);
        metrics.half_open.set(slots.half_open() as f64);
        metrics.subscriptions.set(totals.subscriptions as f64);
        metrics.filters.set(totals.filters as f64);
        magpie_metrics::SUBSCRIPTION_TABLE_WRITES_TOTAL
            .handle()
            .absolute(totals.table_writes);
        visits_allowed += VISITS_PER_TICK;
        if visits_allowed < totals.clients {
            continue;
        }
        visits_allowed = 0;
        let mut held = Weight::default();
        // Its subject is all connections, and `VISITS_PER_TICK` bounds its rate.
        exempt(Exempt::FromAll, || {
            clients.registry.visit(|handle, _| {
                held += handle.mailbox.held();
                close_if_left_behind(handle, &cluster, metrics);
            });
        });
        metrics.mailbox_messages.set(held.messages as f64);
        metrics.mailbox_bytes.set(held.bytes as f64);
    }
}

/// Closes a connection if the log was trimmed past messages that it still needs. A client that never reads would not trigger this check itself.
fn close_if_left_behind(handle: &Handle, cluster: &Cluster, metrics: &Metrics) {
    let is_trimmed = |(partition, after)| cluster.queued.has_trimmed(partition, after);
    let is_left_behind = handle
        .mailbox
        .with_queue(|queue| queue.at_risk().any(is_trimmed));
    if is_left_behind && !handle.mailbox.is_evicted() {
        metrics.mailbox_overflows.increment(1);
        handle.mailbox.evict(Eviction::QuotaExceeded);
    }
}

fn load(totals: &Totals, metrics: &Metrics) -> Load {
    let (messages_received, bytes_received) = metrics.received.total();
    let (messages_sent, bytes_sent) = metrics.sent.total();
    Load {
        clients: totals.clients as u64,
        subscriptions: totals.subscriptions as u64,
        messages_received,
        bytes_received,
        messages_sent,
        bytes_sent,
        messages_dropped: metrics.dropped.total(),
        ..Load::default()
    }
}

/// The digest of a few settings; 0 if none is set. An alert compares it across releases, so it must
/// not change.
fn settings_digest(config: &Config, cluster: &Cluster) -> u32 {
    let check = &config.publish_check;
    let sorted = |filters: &[String]| BTreeSet::from_iter(filters.to_vec());
    let check = (check.url.as_ref()).map(|_| (sorted(&check.filters), check.on_failure));
    let chats = cluster.memberships.has_chats();
    let push = sorted(&cluster.memberships.member_push_filters());
    let scheduled = cluster.scheduler.delay_max().is_some();
    if check.is_none() && !chats && push.is_empty() && !scheduled {
        return 0;
    }
    let settings = serde_json::json!([check, chats, push, scheduled]);
    crc32fast::hash(settings.to_string().as_bytes()).max(1)
}
