//! The metrics of this crate. Hot paths count locally and report once per burst.

use std::sync::atomic::{AtomicU64, Ordering};

use magpie_codec::{QoS, ReasonCode};
use magpie_session::{CloseCause, Eviction};
use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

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

/// Every value of [`cause_name`]. Their counters are registered at startup, because an alert on an increase misses a series that begins with its
/// first event.
const CAUSES: [&str; 19] = [
    "client",
    "lost",
    "connect_timeout",
    "keep_alive_timeout",
    "refused",
    "violation",
    "unanswered",
    "publish_refused",
    "taken_over",
    "shutting_down",
    "kicked",
    "mailbox_full",
    "banned",
    "not_authorized",
    "certificate_revoked",
    "token_revoked",
    "rate_too_high",
    "memory",
    "evicted",
];

/// The common CONNACK refusals, registered at startup for the same reason. Any other code appears with its first event.
const REFUSALS: [ReasonCode; 11] = [
    ReasonCode::ProtocolError,
    ReasonCode::UnsupportedProtocolVersion,
    ReasonCode::ClientIdentifierNotValid,
    ReasonCode::BadUserNameOrPassword,
    ReasonCode::NotAuthorized,
    ReasonCode::ServerUnavailable,
    ReasonCode::ServerBusy,
    ReasonCode::Banned,
    ReasonCode::BadAuthenticationMethod,
    ReasonCode::TopicNameInvalid,
    ReasonCode::QuotaExceeded,
];

impl Metrics {
    /// Registers with the process's recorder, which must be installed before.
    pub(crate) fn register() -> Self {
        describe();
        for cause in CAUSES {
            count_closed(cause, 0);
        }
        for reason in REFUSALS {
            count_refused(reason, 0);
        }
        for via in ["http", "mqtt"] {
            for outcome in ["ok", "rate_limited", "unavailable"] {
                count_history_request(via, outcome, 0);
            }
        }
        let refused = |reason| counter!("magpie_connections_refused_total", "reason" => reason);
        Self {
            connections: gauge!("magpie_connections"),
            connects: counter!("magpie_connects_total"),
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
            half_open: gauge!("magpie_half_open_connections"),
            certificate_ends: gauge!("magpie_tls_certificate_expires_seconds"),
            tls_full: counter!("magpie_tls_handshakes_total", "kind" => "full"),
            tls_resumed: counter!("magpie_tls_handshakes_total", "kind" => "resumed"),
            tls_reloads: counter!("magpie_tls_reloads_total", "outcome" => "loaded"),
            failed_tls_reloads: counter!("magpie_tls_reloads_total", "outcome" => "failed"),
            accept_errors: counter!("magpie_accept_errors_total"),
            replayed: counter!("magpie_replay_messages_total"),
            replay_reads: gauge!("magpie_replay_reads"),
            replay_gaps: counter!("magpie_replay_gaps_total"),
            slow_closes: counter!("magpie_slow_closes_total"),
            received: PerQoS::register(
                "magpie_messages_received_total",
                "magpie_messages_received_bytes_total",
            ),
            sent: PerQoS::register(
                "magpie_messages_sent_total",
                "magpie_messages_sent_bytes_total",
            ),
            dropped: Dropped::register(),
            publishes_denied: counter!("magpie_publishes_denied_total"),
            rate_exceeded: counter!("magpie_publish_rate_exceeded_total"),
            mailbox_overflows: counter!("magpie_mailbox_overflows_total"),
            retain_ignored: counter!("magpie_retain_ignored_total"),
            subscriptions: gauge!("magpie_subscriptions"),
            filters: gauge!("magpie_subscribed_filters"),
            mailbox_messages: gauge!("magpie_mailbox_messages"),
            mailbox_bytes: gauge!("magpie_mailbox_bytes"),
            stalled_members: gauge!("magpie_share_stalled_members"),
            publish_duration: Histogram::new(),
            connect_duration: Histogram::new(),
        }
    }

    /// Counts the end of a connection.
    pub(crate) fn closed(&self, cause: CloseCause) {
        count_closed(cause_name(cause), 1);
        if let CloseCause::Refused(reason) = cause {
            count_refused(reason, 1);
        }
    }
}

impl PerQoS {
    fn register(messages: &'static str, bytes: &'static str) -> Self {
        let qos = ["0", "1", "2"];
        Self {
            messages: qos.map(|qos| counter!(messages, "qos" => qos)),
            bytes: qos.map(|qos| counter!(bytes, "qos" => qos)),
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
        let dropped = |reason| counter!("magpie_messages_dropped_total", "reason" => reason);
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

fn count_closed(cause: &'static str, connections: u64) {
    debug_assert!(CAUSES.contains(&cause), "{cause} is missing from CAUSES");
    counter!("magpie_connections_closed_total", "cause" => cause).increment(connections);
}

fn count_refused(reason: ReasonCode, clients: u64) {
    counter!("magpie_connects_refused_total", "reason" => format!("{reason:?}")).increment(clients);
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
        CloseCause::Evicted(Eviction::CertificateRevoked) => "certificate_revoked",
        CloseCause::Evicted(Eviction::TokenRevoked) => "token_revoked",
        CloseCause::Evicted(Eviction::RateTooHigh) => "rate_too_high",
        CloseCause::Evicted(Eviction::MemoryShort) => "memory",
        CloseCause::Evicted(_) => "evicted",
    }
}

pub(crate) fn count_history_request(via: &'static str, outcome: &'static str, count: u64) {
    counter!("magpie_history_requests_total", "via" => via, "outcome" => outcome).increment(count);
}

fn describe() {
    describe_counter!(
        "magpie_history_requests_total",
        "Requests for message history over HTTP or MQTT, by outcome: ok or the error code."
    );
    describe_gauge!(
        "magpie_history_reads",
        "Reads for pages and lists of history that are running or waiting; history.concurrent_reads run at a time for each node that serves them."
    );
    describe_counter!(
        "magpie_replay_messages_total",
        "Messages read from history for $from/ subscriptions."
    );
    describe_counter!(
        "magpie_replay_gaps_total",
        "Pages of replays before which messages may be missing, because history no longer has them or the permission was lost."
    );
    describe_gauge!(
        "magpie_replay_reads",
        "Connections whose replays are reading history or waiting to; history.concurrent_replay_reads read at a time."
    );
    describe_gauge!("magpie_connections", "Open client connections.");
    describe_counter!("magpie_connects_total", "Accepted network connections.");
    describe_counter!(
        "magpie_connections_refused_total",
        "Network connections closed before CONNECT, by reason."
    );
    describe_gauge!(
        "magpie_half_open_connections",
        "Open connections that have not sent CONNECT."
    );
    describe_gauge!(
        "magpie_tls_certificate_expires_seconds",
        "Expiry time of the certificate in the top-level tls_cert, in Unix seconds."
    );
    describe_gauge!(
        "magpie_listener_connections",
        "Open client connections of a listener."
    );
    describe_counter!(
        "magpie_listener_connects_total",
        "Network connections to a listener, including those that it refused."
    );
    describe_counter!(
        "magpie_listener_refusals_total",
        "Network connections to a listener that ended before MQTT began, because of a limit, a ban or an incomplete handshake."
    );
    describe_gauge!(
        "magpie_listener_certificate_expires_seconds",
        "Expiry time of a named listener's own TLS certificate, in Unix seconds."
    );
    describe_gauge!(
        "magpie_listener_crl_next_update_seconds",
        "When the first revocation list of a listener becomes outdated, in Unix seconds; 0 if none announces an update."
    );
    describe_counter!(
        "magpie_tls_handshakes_total",
        "Completed TLS handshakes of MQTT clients, by kind: full or resumed."
    );
    describe_counter!(
        "magpie_tls_reloads_total",
        "Reloads of the listeners' certificates, client CAs and revocation lists, by outcome."
    );
    describe_counter!(
        "magpie_connections_closed_total",
        "Closed client connections, by cause."
    );
    describe_counter!(
        "magpie_accept_errors_total",
        "Failed accepts, for instance for lack of file descriptors."
    );
    describe_counter!(
        "magpie_slow_closes_total",
        "Closed connections whose last packets could not be written in time."
    );
    describe_counter!(
        "magpie_messages_received_total",
        "PUBLISH packets from clients, by QoS."
    );
    describe_counter!(
        "magpie_messages_received_bytes_total",
        "Payload bytes from clients, by QoS."
    );
    describe_counter!(
        "magpie_messages_sent_total",
        "PUBLISH packets to clients, by QoS."
    );
    describe_counter!(
        "magpie_messages_sent_bytes_total",
        "Payload bytes to clients, by QoS."
    );
    describe_counter!(
        "magpie_messages_dropped_total",
        "Messages dropped instead of delivered to a subscriber, by reason."
    );
    describe_counter!(
        "magpie_publishes_denied_total",
        "PUBLISH packets denied by the ACL, or by the restrictions of a history rule."
    );
    describe_counter!(
        "magpie_publishes_dropped_total",
        "Messages of MQTT 3.1 and 3.1.1 clients that exceeded a limit and were dropped, by reason: at QoS 0, on a forbidden topic, or because session.mqtt3_over_limit is drop."
    );
    describe_counter!(
        "magpie_over_limit_resends_total",
        "Messages over a limit that an MQTT 3.1 or 3.1.1 client sent again after this node had disconnected it for one to the same topic."
    );
    describe_counter!(
        "magpie_publish_rate_exceeded_total",
        "Times that a client exceeded its publish rate limit and was throttled or disconnected."
    );
    describe_counter!(
        "magpie_chat_marks_throttled_total",
        "Markers and mutes after which reading from their client paused, because of history.requests_per_second or history.pending_requests."
    );
    describe_counter!(
        "magpie_chat_list_resets_total",
        "Chat lists with since that were answered with reset, because the cluster was restored in between."
    );
    describe_gauge!(
        "magpie_chats_watched",
        "Chats that clients of this node watch."
    );
    describe_counter!(
        "magpie_chat_watches_ended_total",
        "Watches that ended with stale: they missed notices, or lost their permission."
    );
    describe_counter!(
        "magpie_erasure_notices_total",
        "Notices of erasures that this node has published."
    );
    describe_counter!(
        "magpie_chat_rows_read_total",
        "Chats that this node has read for chat lists and for POST /unread, including those that got no row."
    );
    describe_counter!(
        "magpie_chat_searches_stopped_total",
        "Rows of chat lists that were incomplete, because too many quiet messages follow the newest one."
    );
    describe_counter!(
        "magpie_subscription_table_writes_total",
        "Writes to this node's table of subscriptions. Each briefly delays the lookups of subscribers."
    );
    describe_counter!(
        "magpie_mailbox_overflows_total",
        "Connections closed because their mailbox overflowed with QoS 1 or 2 messages."
    );
    describe_counter!(
        "magpie_retained_replaced_total",
        "Retained QoS 0 messages replaced by a newer one on their topic before they were stored."
    );
    describe_counter!(
        "magpie_retain_ignored_total",
        "RETAIN flags of MQTT 3.1 and 3.1.1 clients that were ignored."
    );
    describe_gauge!(
        "magpie_subscriptions",
        "Subscriptions of connected clients."
    );
    describe_gauge!(
        "magpie_subscribed_filters",
        "Distinct topic filters that connected clients subscribe to."
    );
    describe_gauge!(
        "magpie_mailbox_messages",
        "Messages queued in memory for connected clients."
    );
    describe_gauge!(
        "magpie_share_stalled_members",
        "Connected members of shared subscriptions that have messages and have acknowledged none for 30 s."
    );
    describe_gauge!(
        "magpie_mailbox_bytes",
        "Memory of the messages queued for connected clients: topic, payload and properties, plus about 300 bytes each."
    );
}
