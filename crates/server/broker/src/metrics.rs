//! The handles of this crate's busiest metrics. Hot paths count locally and report once per burst.

use std::sync::atomic::{AtomicU64, Ordering};

use magpie_codec::QoS;
use magpie_metrics::{self as metrics, Counter, Gauge, Metric};
use magpie_session::{CloseCause, Eviction};

use crate::latency::Histogram;

/// Handles to all metrics, resolved once, so that counting is an atomic addition.
pub(crate) struct Metrics {
    pub(crate) connections: Gauge,
    pub(crate) connects: Counter,
    pub(crate) refused_connection_limit: Counter,
    pub(crate) refused_proxy_header: Counter,
    pub(crate) refused_half_open_limit: Counter,
    pub(crate) refused_connect_rate: Counter,
    pub(crate) refused_connect_rate_per_address: Counter,
    pub(crate) refused_banned: Counter,
    pub(crate) refused_too_slow: Counter,
    pub(crate) refused_busy: Counter,
    pub(crate) refused_memory: Counter,
    pub(crate) refused_abandoned: Counter,
    pub(crate) refused_tls: Counter,
    pub(crate) refused_upgrade: Counter,
    pub(crate) half_open: Gauge,
    pub(crate) certificate_ends: Gauge,
    pub(crate) tls_full: Counter,
    pub(crate) tls_resumed: Counter,
    pub(crate) tls_reloads: Counter,
    pub(crate) failed_tls_reloads: Counter,
    pub(crate) accept_errors: Counter,
    pub(crate) slow_closes: Counter,
    pub(crate) received: PerQoS,
    pub(crate) sent: PerQoS,
    pub(crate) dropped: Dropped,
    pub(crate) publishes_denied: Counter,
    pub(crate) rate_exceeded: Counter,
    pub(crate) mailbox_overflows: Counter,
    pub(crate) retain_ignored: Counter,
    pub(crate) replayed: Counter,
    pub(crate) replay_reads: Gauge,
    pub(crate) replay_gaps: Counter,
    pub(crate) subscriptions: Gauge,
    pub(crate) filters: Gauge,
    pub(crate) mailbox_messages: Gauge,
    pub(crate) mailbox_bytes: Gauge,
    pub(crate) stalled_members: Gauge,
    pub(crate) publish_duration: Histogram,
    pub(crate) connect_duration: Histogram,
}

/// Messages and payload bytes by QoS.
pub(crate) struct PerQoS {
    messages: [Counter; 3],
    bytes: [Counter; 3],
    /// Totals over all QoS levels, readable inside this process.
    messages_total: AtomicU64,
    bytes_total: AtomicU64,
}

/// Deliveries that were not made.
pub(crate) struct Dropped {
    mailbox_full: Counter,
    memory: Counter,
    no_member: Counter,
    too_large: Counter,
    expired: Counter,
    total: AtomicU64,
}

/// Why a delivery was not made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropCause {
    MailboxFull,
    Memory,
    NoShareMember,
    TooLarge,
    Expired,
}

/// The counts of one connection since its last report.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    messages: [u64; 3],
    bytes: [u64; 3],
}

impl Metrics {
    /// Registers with the process's recorder, which must be installed before.
    pub(crate) fn register() -> Self {
        let refused = |reason| metrics::CONNECTIONS_REFUSED_TOTAL.with(reason);
        Self {
            connections: metrics::CONNECTIONS.handle(),
            connects: metrics::CONNECTS_TOTAL.handle(),
            refused_connection_limit: refused("connection_limit"),
            refused_proxy_header: refused("proxy_header"),
            refused_half_open_limit: refused("half_open_limit"),
            refused_connect_rate: refused("connect_rate"),
            refused_connect_rate_per_address: refused("connect_rate_per_address"),
            refused_banned: refused("banned"),
            refused_too_slow: refused("handshake_timeout"),
            refused_busy: refused("busy"),
            refused_memory: refused("memory"),
            refused_abandoned: refused("abandoned"),
            refused_tls: refused("tls_handshake"),
            refused_upgrade: refused("websocket_upgrade"),
            half_open: metrics::HALF_OPEN_CONNECTIONS.handle(),
            certificate_ends: metrics::TLS_CERTIFICATE_EXPIRES_SECONDS.handle(),
            tls_full: metrics::TLS_HANDSHAKES_TOTAL.with("full"),
            tls_resumed: metrics::TLS_HANDSHAKES_TOTAL.with("resumed"),
            tls_reloads: metrics::TLS_RELOADS_TOTAL.with("loaded"),
            failed_tls_reloads: metrics::TLS_RELOADS_TOTAL.with("failed"),
            accept_errors: metrics::ACCEPT_ERRORS_TOTAL.handle(),
            replayed: metrics::REPLAY_MESSAGES_TOTAL.handle(),
            replay_reads: metrics::REPLAY_READS.handle(),
            replay_gaps: metrics::REPLAY_GAPS_TOTAL.handle(),
            slow_closes: metrics::SLOW_CLOSES_TOTAL.handle(),
            received: PerQoS::register(
                &metrics::MESSAGES_RECEIVED_TOTAL,
                &metrics::MESSAGES_RECEIVED_BYTES_TOTAL,
            ),
            sent: PerQoS::register(
                &metrics::MESSAGES_SENT_TOTAL,
                &metrics::MESSAGES_SENT_BYTES_TOTAL,
            ),
            dropped: Dropped::register(),
            publishes_denied: metrics::PUBLISHES_DENIED_TOTAL.handle(),
            rate_exceeded: metrics::PUBLISH_RATE_EXCEEDED_TOTAL.handle(),
            mailbox_overflows: metrics::MAILBOX_OVERFLOWS_TOTAL.handle(),
            retain_ignored: metrics::RETAIN_IGNORED_TOTAL.handle(),
            subscriptions: metrics::SUBSCRIPTIONS.handle(),
            filters: metrics::SUBSCRIBED_FILTERS.handle(),
            mailbox_messages: metrics::MAILBOX_MESSAGES.handle(),
            mailbox_bytes: metrics::MAILBOX_BYTES.handle(),
            stalled_members: metrics::SHARE_STALLED_MEMBERS.handle(),
            publish_duration: Histogram::new(),
            connect_duration: Histogram::new(),
        }
    }

    /// Counts the end of a connection.
    pub(crate) fn closed(&self, cause: CloseCause) {
        let (closed, name) = (&metrics::CONNECTIONS_CLOSED_TOTAL, cause_name(cause));
        debug_assert!(
            closed.description.labels[0].initial.contains(&name),
            "the metric does not list {name}"
        );
        closed.with(name).increment(1);
        if let CloseCause::Refused(reason) = cause {
            metrics::CONNECTS_REFUSED_TOTAL
                .with(format!("{reason:?}"))
                .increment(1);
        }
    }
}

impl PerQoS {
    fn register(messages: &Metric<Counter, 1>, bytes: &Metric<Counter, 1>) -> Self {
        let qos = ["0", "1", "2"];
        Self {
            messages: qos.map(|qos| messages.with(qos)),
            bytes: qos.map(|qos| bytes.with(qos)),
            messages_total: AtomicU64::new(0),
            bytes_total: AtomicU64::new(0),
        }
    }

    /// Messages and payload bytes since the start.
    pub(crate) fn total(&self) -> (u64, u64) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        (count(&self.messages_total), count(&self.bytes_total))
    }

    fn add(&self, tally: &Tally) {
        let (messages, bytes) = (tally.messages.iter().sum(), tally.bytes.iter().sum());
        self.messages_total.fetch_add(messages, Ordering::Relaxed);
        self.bytes_total.fetch_add(bytes, Ordering::Relaxed);
        for qos in 0..3 {
            if tally.messages[qos] > 0 {
                self.messages[qos].increment(tally.messages[qos]);
                self.bytes[qos].increment(tally.bytes[qos]);
            }
        }
    }
}

impl Dropped {
    fn register() -> Self {
        let dropped = |reason| metrics::MESSAGES_DROPPED_TOTAL.with(reason, "");
        Self {
            mailbox_full: dropped("mailbox_full"),
            memory: dropped("memory"),
            no_member: dropped("no_share_member"),
            too_large: dropped("too_large"),
            expired: dropped("expired"),
            total: AtomicU64::new(0),
        }
    }

    pub(crate) fn count(&self, cause: DropCause, messages: u64) {
        let counter = match cause {
            DropCause::MailboxFull => &self.mailbox_full,
            DropCause::Memory => &self.memory,
            DropCause::NoShareMember => &self.no_member,
            DropCause::TooLarge => &self.too_large,
            DropCause::Expired => &self.expired,
        };
        counter.increment(messages);
        self.total.fetch_add(messages, Ordering::Relaxed);
    }

    /// The total since startup.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }
}

impl Tally {
    /// Counts one message.
    pub(crate) fn count(&mut self, qos: QoS, payload_bytes: usize) {
        self.messages[qos as usize] += 1;
        self.bytes[qos as usize] += payload_bytes as u64;
    }

    /// Adds the counts to the metrics and resets them. Returns the messages and bytes reported, or `None` if there were none.
    pub(crate) fn report(&mut self, to: &PerQoS) -> Option<(u64, u64)> {
        let messages = self.messages.iter().sum();
        if messages == 0 {
            return None;
        }
        to.add(self);
        let bytes = self.bytes.iter().sum();
        *self = Self::default();
        Some((messages, bytes))
    }
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

pub(crate) fn cause_name(cause: CloseCause) -> &'static str {
    match cause {
        CloseCause::ByClient(_) => "client",
        CloseCause::Lost => "lost",
        CloseCause::ConnectTimeout => "connect_timeout",
        CloseCause::KeepAliveTimeout => "keep_alive_timeout",
        CloseCause::Refused(_) => "refused",
        CloseCause::Violation { .. } => "violation",
        CloseCause::Unanswered => "unanswered",
        CloseCause::PublishRefused(_) => "publish_refused",
        CloseCause::Evicted(Eviction::TakenOver) => "taken_over",
        CloseCause::Evicted(Eviction::ShuttingDown) => "shutting_down",
        CloseCause::Evicted(Eviction::Kicked) => "kicked",
        CloseCause::Evicted(Eviction::QuotaExceeded) => "mailbox_full",
        CloseCause::Evicted(Eviction::Banned) => "banned",
        CloseCause::Evicted(Eviction::NotAuthorized) => "not_authorized",
        CloseCause::Evicted(Eviction::CertificateRevoked | Eviction::CaRemoved) => {
            "certificate_revoked"
        }
        CloseCause::Evicted(Eviction::TokenRevoked) => "token_revoked",
        CloseCause::Evicted(Eviction::RateTooHigh) => "rate_too_high",
        CloseCause::Evicted(Eviction::MemoryShort) => "memory",
        CloseCause::Evicted(_) => "evicted",
    }
}
