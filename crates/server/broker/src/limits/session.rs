//! The `session` settings: the limits and timeouts of one client, their validation, and their conversion for the session and the decoder.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use magpie_codec::{QoS, Text};
use magpie_config::Problem;
use magpie_session::Limits;
use serde::{Deserialize, Serialize};

use crate::limits::over_limit::OverLimitPolicy;
use crate::limits::publish_rate::{BytesCount, PublishRate, RatePolicy};

/// A SUBSCRIBE with up to this many filters gets a SUBACK, even if some of them are refused.
const FILTERS_DECODED_MAX: usize = 65_535;

/// The session waits this much longer than the cluster's deadline. The cluster can then report its failure, and the client gets a reason code instead
/// of a closed connection.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// The most start positions in one session. Each wildcard subscription stores one per partition, and the session is one row, which must fit into a
/// message between nodes.
const PLACES_MAX: u32 = 3_300_000;

/// The most messages, over all partitions, that a session may complete ahead of unacknowledged ones. They are reported in one record, which must fit
/// into a log entry.
const AHEAD_TOTAL_MAX: u32 = 1_000_000;

/// The longest configurable text in CONNACK or DISCONNECT, in bytes.
const TEXT_BYTES_MAX: usize = 1024;

/// The loss that a shorter `session_expiry_max` causes.
const SESSIONS: &str = "sessions are deleted sooner, with their queued messages";

magpie_config::settings! {
    section = "session";

    /// Limits and timeouts of each client's session. MQTT 5 clients receive the relevant ones in CONNACK.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct SessionConfig {
        /// How long a new connection may take to send a complete CONNECT.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        #[bounds(Duration::from_nanos(1).., "must be longer than 0s")]
        pub connect_timeout: Duration = Limits::default().connect_timeout,
        /// How long a PUBLISH, CONNECT, SUBSCRIBE or UNSUBSCRIBE may take before the connection is
        /// closed without an acknowledgement. Keep it longer than a leader election.
        ///
        /// It covers the commit of a QoS 1 or 2 PUBLISH. The client then retries.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        #[bounds(Duration::from_nanos(1).., "must be longer than 0s")]
        pub publish_deadline: Duration = Limits::default().answer_timeout,
        /// The longest Keep Alive of an MQTT 5 client, at most 65535s; 0s means no limit.
        ///
        /// A client that asks for more, or for none, receives this as Server Keep Alive.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        #[bounds(..=Duration::from_secs(65_535), "must be at most 65535s")]
        pub keep_alive_max: Duration = Duration::ZERO,
        /// The longest time that a persistent session and its queued messages are kept while the
        /// client is offline. MQTT 3 clients with Clean Session 0 get this value. With 0s, sessions
        /// end with their connections.
        ///
        /// A longer Session Expiry Interval is reduced to this in CONNACK.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide, risk = Lowering(SESSIONS))]
        pub session_expiry_max: Duration = Duration::from_secs(7 * 24 * 3600),
        /// How many unacknowledged QoS 1 and 2 messages one client may send, 1 to 65535.
        ///
        /// This is the Receive Maximum. At the limit, the node stops reading from the client
        /// (backpressure).
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub receive_maximum: u16 = Limits::default().receive_maximum,
        /// Whether to disconnect an MQTT 5 client that exceeds the Receive Maximum, with 0x93. paho and MQTT.js exceed it in bursts.
        #[setting(Local)]
        pub enforce_receive_maximum: bool = Limits::default().receive_maximum_enforced,
        /// The most QoS 1 and 2 messages in flight to one client, 1 to 65535.
        ///
        /// The client's own Receive Maximum may lower it.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub inflight_max: u16 = Limits::default().inflight_max,
        /// Whether to keep only about one second of messages in flight to a client, so that
        /// acknowledgements do not wait behind queued messages on a slow link.
        ///
        /// The node judges this by the client's acknowledgements of QoS 1 and 2 messages. At least
        /// 16 messages and 16KiB are always allowed.
        #[setting(Local)]
        pub adaptive_inflight: bool = true,
        /// QoS 1 and 2 messages of one partition that a session may receive after its oldest unacknowledged one. Each acknowledgement after that one is
        /// stored individually, so delivery from the partition pauses at the limit. Not a setting: only tests change it.
        #[serde(skip)]
        pub ahead_max: u32 = 20_000,
        /// The largest packet that a client may send, 1KiB to 8MiB.
        ///
        /// Within these bounds, a message always fits into a log entry.
        #[setting(Local)]
        #[bounds(ByteSize::kib(1)..=ByteSize::mib(8), "must be from 1KiB to 8MiB")]
        pub max_packet_size: ByteSize = ByteSize::b(u64::from(Limits::default().packet_bytes_max)),
        /// The largest CONNECT, 1KiB to 8MiB.
        ///
        /// A larger one is refused with 0x95. This bounds the memory that an unauthenticated client
        /// can take.
        #[setting(Local)]
        #[bounds(ByteSize::kib(1)..=ByteSize::mib(8), "must be from 1KiB to 8MiB")]
        pub max_connect_size: ByteSize = ByteSize::kib(64),
        /// The most subscriptions of one client.
        ///
        /// Further ones are refused with 0x97.
        #[setting(Local)]
        pub max_subscriptions_per_client: u32 = Limits::default().subscriptions_max,
        /// Rate limit for one client in PUBLISH packets per second; 0 means no limit.
        ///
        /// A burst of one second is allowed.
        #[setting(Reloaded)]
        pub publish_rate: u32 = 0,
        /// Rate limit for one client in bytes per second; 0 means no limit.
        ///
        /// A burst of one second is allowed.
        #[setting(Reloaded)]
        pub publish_bytes_rate: ByteSize = ByteSize::b(0),
        /// The bytes that `publish_bytes_rate` counts: each `payload`, or each whole `packet` that
        /// can cause a write. Use `packet` for untrusted clients.
        ///
        /// Whole packets include properties, subscriptions and wills.
        #[setting(Reloaded, visibility = Public)]
        pub publish_bytes_count: BytesCount = BytesCount::Payload,
        /// The action when a client exceeds a rate limit: `throttle` or `disconnect`.
        ///
        /// The first pauses reading from the client (backpressure), and the second closes its
        /// connection with 0x96.
        #[setting(Reloaded, visibility = Public)]
        pub publish_rate_policy: RatePolicy = RatePolicy::Throttle,
        /// Whether a message is sent once for each matching Subscription Identifier, as Node-RED
        /// needs. Otherwise it is sent once, with all identifiers.
        #[setting(Local)]
        pub copy_per_subscription_id: bool = true,
        /// The most levels in a Topic Name or Topic Filter, 1 to 128.
        #[setting(Local)]
        #[bounds(1..=128, "must be from 1 to 128")]
        pub topic_levels: u16 = Limits::default().topic_levels_max,
        /// The action when an MQTT 3 message of QoS 1 or 2 exceeds a limit: `close` the connection,
        /// or acknowledge and `drop` the message.
        ///
        /// This applies to a message that is too large, has too many topic levels, or has an
        /// invalid delay. With `close`, the client gets no acknowledgement and keeps the message;
        /// `drop` frees a client that keeps resending it.
        #[setting(Reloaded, visibility = Public)]
        pub mqtt3_over_limit: OverLimitPolicy = OverLimitPolicy::Close,
        /// Whether to validate payloads that an MQTT 5 client marks as UTF-8.
        ///
        /// An invalid QoS 1 or 2 PUBLISH, or a CONNECT with an invalid Will Message, is refused
        /// with 0x99; an invalid QoS 0 PUBLISH closes the connection.
        #[setting(Local)]
        pub check_payload_format: bool = false,
        /// The Server Reference that MQTT 5 clients receive when this node drains or stops, such as
        /// the load balancer's address.
        ///
        /// It comes with reason code 0x9C. Without it, clients receive 0x8B and reconnect to the
        /// same address.
        #[setting(Local, visibility = Public)]
        pub server_reference: Option<String> = None,
        /// The Response Information for MQTT 5 clients: a topic prefix with `%c` for the client id,
        /// as in `"reply/%c/"`. It grants no ACL permission.
        ///
        /// Only clients that request it receive it. A client whose id contains `/`, `+` or `#` gets
        /// none.
        #[setting(Local, visibility = Public)]
        pub response_information: Option<String> = None,
    }
}

impl SessionConfig {
    /// Creates a client's publish rate limiter; `None` if it is unlimited. The client's own `limits` override the settings.
    pub(crate) fn rate(
        &self,
        limits: &magpie_access::Limits,
        now: Instant,
    ) -> Option<Box<PublishRate>> {
        let messages = limits.publish_rate.unwrap_or(self.publish_rate);
        let bytes = limits.publish_bytes_rate;
        let bytes = bytes.map_or(self.publish_bytes_rate, ByteSize::b);
        PublishRate::new(messages, bytes, self.publish_rate_policy, now)
    }

    pub(crate) fn counts_packets(&self) -> bool {
        self.publish_bytes_count == BytesCount::Packet
    }

    /// Adds a problem for each invalid text.
    pub(crate) fn check(&self, problems: &mut Vec<Problem>) {
        let is_valid = |text: &str| {
            text.len() <= TEXT_BYTES_MAX
                && Text::try_from(text).is_ok()
                && !text.contains(['+', '#'])
        };
        for (key, text) in [
            ("session.server_reference", &self.server_reference),
            ("session.response_information", &self.response_information),
        ] {
            if !text.as_deref().is_none_or(is_valid) {
                let what =
                    "must be a string of at most 1024 bytes without control characters, + or #";
                problems.push(Problem::new(key, what));
            }
        }
    }

    /// The limits for the session, in a cluster with this many partitions.
    pub(crate) fn limits(&self, partitions: u16) -> Limits {
        Limits {
            connect_timeout: self.connect_timeout,
            answer_timeout: self.publish_deadline + ANSWERED_WITHIN,
            keep_alive_s_max: u16::try_from(self.keep_alive_max.as_secs()).unwrap_or(u16::MAX),
            session_expiry_s_max: u32::try_from(self.session_expiry_max.as_secs())
                .unwrap_or(u32::MAX),
            receive_maximum: self.receive_maximum,
            receive_maximum_enforced: self.enforce_receive_maximum,
            inflight_max: self.inflight_max,
            packet_bytes_max: self.packet_bytes_max(),
            qos_max: QoS::ExactlyOnce,
            retain_available: true,
            wildcards_available: true,
            shared_available: true,
            subscription_ids_available: true,
            subscriptions_max: self.max_subscriptions_per_client,
            wildcards_max: PLACES_MAX / u32::from(partitions.max(1)),
            filters_per_packet_max: self.filters_per_packet_max(),
            topic_levels_max: self.topic_levels,
            payload_format_checked: self.check_payload_format,
            server_reference: text_of(self.server_reference.as_deref()),
            response_information: text_of(self.response_information.as_deref()),
            ..Limits::default()
        }
    }

    /// The limits for the decoder. It lets through what the session can refuse with a reason code.
    pub(crate) fn decoder_limits(&self) -> magpie_codec::Limits {
        magpie_codec::Limits {
            packet_bytes_max: self.packet_bytes_max() as usize,
            connect_bytes_max: usize::try_from(self.max_connect_size.as_u64())
                .unwrap_or(usize::MAX),
            filters_max: usize::try_from(self.filters_per_packet_max())
                .unwrap_or(usize::MAX)
                .max(FILTERS_DECODED_MAX),
            ..magpie_codec::Limits::default()
        }
    }

    /// The effective `ahead_max`, in a cluster with this many partitions.
    pub(crate) fn ahead_max(&self, partitions: u16) -> usize {
        let max = self
            .ahead_max
            .min(AHEAD_TOTAL_MAX / u32::from(partitions.max(1)));
        usize::try_from(max).unwrap_or(usize::MAX)
    }

    fn filters_per_packet_max(&self) -> u32 {
        // Some clients resubscribe to everything in one packet, which may also replace existing subscriptions.
        self.max_subscriptions_per_client.max(1024)
    }

    fn packet_bytes_max(&self) -> u32 {
        u32::try_from(self.max_packet_size.as_u64()).unwrap_or(u32::MAX)
    }
}

fn text_of(text: Option<&str>) -> Option<Text> {
    text.and_then(|text| Text::try_from(text).ok())
}
