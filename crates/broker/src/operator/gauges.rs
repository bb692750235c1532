//! Keeps the node's gauges, and the load that it reports to the cluster, up to date.

use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::Load;
use magpie_inbox::{QueueLock, Weight};
use magpie_session::Eviction;

use crate::context::NodeContext;
use crate::handle::Handle;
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
}

/// Runs until the node stops.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut ticks = tokio::time::interval(EVERY);
    let mut visits_allowed = 0;
    while context
        .stop
        .run_until_cancelled(ticks.tick())
        .await
        .is_some()
    {
        let totals = context.totals();
        context.access.traces.tidy();
        let passwords = context.access.authenticator.password_cache().count();
        metrics::gauge!("magpie_auth_password_cache_entries").set(passwords as f64);
        let metrics = &context.metrics;
        let settings_digest = context.settings_digest();
        ::metrics::gauge!("magpie_settings_digest").set(settings_digest);
        context.cluster.loads.report(Load {
            settings_digest,
            ..load(&totals, metrics)
        });
        metrics.connections.set(totals.connections as f64);
        metrics.half_open.set(context.half_open() as f64);
        metrics.subscriptions.set(totals.subscriptions as f64);
        metrics.filters.set(totals.filters as f64);
        visits_allowed += VISITS_PER_TICK;
        if visits_allowed < totals.clients {
            continue;
        }
        visits_allowed = 0;
        let mut held = Weight::default();
        context.registry.visit(|handle, _| {
            held += handle.mailbox.held();
            close_if_left_behind(handle, &context);
        });
        metrics.mailbox_messages.set(held.messages as f64);
        metrics.mailbox_bytes.set(held.bytes as f64);
    }
}

/// Closes a connection if the log was trimmed past messages that it still needs. A client that never reads would not trigger this check itself.
fn close_if_left_behind(handle: &Handle, context: &NodeContext) {
    let is_trimmed = |(partition, after)| context.cluster.queued.has_trimmed(partition, after);
    let is_left_behind = handle
        .mailbox
        .with_queue(|queue| queue.at_risk().any(is_trimmed));
    if is_left_behind && !handle.mailbox.is_evicted() {
        context.metrics.mailbox_overflows.increment(1);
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
