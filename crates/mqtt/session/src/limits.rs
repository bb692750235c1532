//! All limits of a connection, in one place.

use std::time::Duration;

use magpie_codec::{MessageProperties, PayloadFormat, QoS, ReasonCode, Text};

/// The limits and capabilities that apply to each client.
///
/// All connections of a listener share them. Each field is a hard limit: a request that exceeds it is refused with the Reason Code that the field names,
/// and is never queued. The defaults are safe for a public listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The time that a new Network Connection has to complete its CONNECT. After that, it is closed without a response (section 3.1.4 leaves the duration
    /// to the server). Default 10 s.
    pub connect_timeout: Duration,
    /// The time that the node has to answer a ticket. After that, the outcome counts as unknown: a CONNECT is refused with 0x88, and any other request
    /// closes the connection without an acknowledgement, so that the client retries. Default 10 s.
    pub answer_timeout: Duration,
    /// The longest Keep Alive in seconds; 0 means no limit. An MQTT 5 client that requests more, or no Keep Alive, receives this value as Server Keep
    /// Alive. MQTT 3 has no such property, so those clients keep their own value. Default 0.
    pub keep_alive_s_max: u16,
    /// The longest Session Expiry Interval in seconds. A longer request is capped, and CONNACK reports the new value. Default 0: every session ends with
    /// its connection.
    pub session_expiry_s_max: u32,
    /// The server's Receive Maximum: how many QoS 1 and 2 PUBLISH packets from one client may be unacknowledged at a time, 1 to 65535. At the limit,
    /// reading pauses (backpressure). Default 256.
    pub receive_maximum: u16,
    /// Whether an MQTT 5 client that exceeds the Receive Maximum is disconnected with 0x93 instead. Default false.
    pub receive_maximum_enforced: bool,
    /// The number of QoS 1 and 2 messages that may be in flight to one client, 1 to 65535. The client's own Receive Maximum may lower it. Default 256.
    pub inflight_max: u16,
    /// The largest packet in bytes that this listener accepts, announced to MQTT 5 clients as Maximum Packet Size. The decoder enforces it (0x95). Default
    /// 1.1 MiB, which fits a payload of 1 MiB.
    pub packet_bytes_max: u32,
    /// The highest QoS. A PUBLISH above it closes the connection with 0x9B, and a subscription is downgraded. Default 2.
    pub qos_max: QoS,
    /// Whether messages may be retained. If not, a retained PUBLISH or Will Message from an MQTT 5 client is refused with 0x9A, and an MQTT 3 client's
    /// flag is ignored with a [`Note`](crate::Note). Default false.
    pub retain_available: bool,
    /// Whether filters may contain wildcards. If not, they are refused with 0xA2. Default true.
    pub wildcards_available: bool,
    /// Whether shared subscriptions are supported. If not, they are refused with 0x9E. Default true.
    pub shared_available: bool,
    /// Whether MQTT 5 subscriptions may carry a Subscription Identifier. If not, they are refused with 0xA1. Default true.
    pub subscription_ids_available: bool,
    /// The number of Topic Aliases that an MQTT 5 client may set, 0 to 65535. A higher alias is refused with 0x94. Each may hold a topic of 64 KiB.
    /// Default 32.
    pub topic_aliases_in_max: u16,
    /// The number of Topic Aliases that the server sets for an MQTT 5 client that allows them, 0 to 65535. Default 16.
    pub topic_aliases_out_max: u16,
    /// The number of subscriptions per session. Further ones are refused with 0x97. Default 10,000.
    pub subscriptions_max: u32,
    /// The number of wildcard subscriptions per session. Further ones are refused with 0x97. By default, only `subscriptions_max` applies.
    pub wildcards_max: u32,
    /// The number of filters per SUBSCRIBE or UNSUBSCRIBE. Further ones are refused with 0x97. Default 10,000, as many as a session may have, because some
    /// clients resubscribe to everything in one packet and ignore the SUBACK.
    pub filters_per_packet_max: u32,
    /// The size of one client's unacknowledged SUBSCRIBE and UNSUBSCRIBE packets at which reading
    /// pauses (backpressure). Each filter counts with its length plus 256 bytes. Default 32 KiB.
    pub subscribes_pending_bytes_max: usize,
    /// The number of levels in a Topic Name or Topic Filter. More are refused with 0x90 or 0x8F. This bounds the depth of the filter trie. Default 128.
    pub topic_levels_max: u16,
    /// Whether a payload that is declared as UTF-8 is validated. If it is invalid, the PUBLISH, or the CONNECT that carries the Will Message, is refused
    /// with 0x99. Default false.
    pub payload_format_checked: bool,
    /// The Server Reference that MQTT 5 clients receive with 0x9C when this node stops or is about to. With `None`, they receive 0x8B (0x88 in CONNACK).
    pub server_reference: Option<Text>,
    /// The topic prefix for responses to one client, sent to MQTT 5 clients that request Response Information; `%c` stands for the Client Identifier. With
    /// `None`, no Response Information is sent.
    pub response_information: Option<Text>,
    /// The longest Client Identifier in bytes. A longer one is refused with 0x85. Default 1,024. (MQTT 3.1 specifies 23, which no broker enforces.)
    pub client_id_bytes_max: u16,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            answer_timeout: Duration::from_secs(10),
            keep_alive_s_max: 0,
            session_expiry_s_max: 0,
            receive_maximum: 256,
            receive_maximum_enforced: false,
            inflight_max: 256,
            packet_bytes_max: 11 * 1024 * 1024 / 10,
            qos_max: QoS::ExactlyOnce,
            retain_available: false,
            wildcards_available: true,
            shared_available: true,
            subscription_ids_available: true,
            topic_aliases_in_max: 32,
            topic_aliases_out_max: 16,
            subscriptions_max: 10_000,
            wildcards_max: u32::MAX,
            filters_per_packet_max: 10_000,
            subscribes_pending_bytes_max: 32 << 10,
            topic_levels_max: 128,
            payload_format_checked: false,
            server_reference: None,
            response_information: None,
            client_id_bytes_max: 1_024,
        }
    }
}

impl Limits {
    /// Validates a payload against its Payload Format Indicator. [MQTT-3.3.2-4] requires forwarding the indicator; validation is optional for the receiver
    /// (section 3.3.2.3.2).
    pub(crate) fn check_payload(
        &self,
        payload: &[u8],
        properties: Option<&MessageProperties>,
    ) -> Result<(), ReasonCode> {
        let format = properties.and_then(|properties| properties.payload_format);
        let is_wrong = self.payload_format_checked
            && format == Some(PayloadFormat::Utf8)
            && std::str::from_utf8(payload).is_err();
        match is_wrong {
            true => Err(ReasonCode::PayloadFormatInvalid),
            false => Ok(()),
        }
    }

    /// The Response Information for one client. A Client Identifier with `/`, `+` or `#` gets none, because it would reach other clients' topics.
    pub(crate) fn response_information(&self, client_id: &str) -> Option<Text> {
        let pattern = self.response_information.as_ref()?;
        if client_id.contains(['/', '+', '#']) {
            return None;
        }
        Text::try_from(pattern.replace("%c", client_id)).ok()
    }

    /// Whether a Topic Name or Topic Filter is within the limit on levels.
    pub fn admits_levels(&self, topic: &str) -> bool {
        let max = usize::from(self.topic_levels_max);
        // A topic has one more level than it has slashes, so a short topic needs no counting.
        topic.len() < max || topic.bytes().filter(|byte| *byte == b'/').count() < max
    }
}
