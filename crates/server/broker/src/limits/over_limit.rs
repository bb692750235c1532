//! MQTT 3 messages that exceed a limit: the policy for them, and the clients that keep resending one.
//!
//! MQTT 3 can neither announce a limit nor refuse a message. By default the connection is closed, so
//! the client keeps its message, and resends it after each reconnect until an operator acts.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use magpie_codec::{ReasonCode, TopicName};
use magpie_metrics::Counter;
use magpie_state::ClientId;
use serde::{Deserialize, Serialize};

use super::repeats::Repeats;

/// The second refusal is already reported, because each of many nodes sees only a few attempts.
const REFUSALS_MIN: u32 = 2;
/// A longer pause between two refusals ends their series, and the alarm.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The alarm shows this much of a topic.
const TOPIC_BYTES_MAX: usize = 512;

/// The action for an MQTT 3 message of QoS 1 or 2 that exceeds a limit or has an invalid delay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OverLimitPolicy {
    /// The connection is closed without an acknowledgement, so the client keeps its message.
    #[default]
    Close,
    /// The message is acknowledged and dropped.
    Drop,
}

/// The limit that a message exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    PacketSize,
    /// The packet size in the limits of the user, or of its token.
    OwnPacketSize,
    TopicLevels,
    /// The text says why the delay is invalid.
    Delay(&'static str),
}

impl Limit {
    /// A sentence that names the limit.
    pub(crate) const fn why(self) -> &'static str {
        match self {
            Self::PacketSize => "the message is larger than session.max_packet_size",
            Self::OwnPacketSize => "the message is larger than the user's own max_packet_size",
            Self::TopicLevels => "the topic has more levels than session.topic_levels",
            Self::Delay(why) => why,
        }
    }

    /// The reason code for the log. It must be one that PUBACK can carry.
    pub(crate) const fn reason(self) -> ReasonCode {
        match self {
            Self::PacketSize | Self::OwnPacketSize => ReasonCode::QuotaExceeded,
            Self::TopicLevels | Self::Delay(_) => ReasonCode::TopicNameInvalid,
        }
    }
}

/// A client that keeps resending a message over a limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resender {
    /// The client id of the last attempt.
    pub client: ClientId,
    /// The topic of the message, or the beginning of a long one.
    pub topic: String,
    /// A sentence that names the limit.
    pub why: &'static str,
}

/// The messages for which this node has recently closed a connection.
pub(crate) struct Resends {
    refusals: Repeats<Resender>,
    resent: Counter,
}

impl Resends {
    pub(crate) fn register() -> Self {
        Self {
            refusals: Repeats::new(REFUSALS_MIN, PAUSE_MAX),
            resent: magpie_metrics::OVER_LIMIT_RESENDS_TOTAL.handle(),
        }
    }

    /// Notes that a connection is closed for a message to `topic`. An assigned client id changes with
    /// each connection, so such a client is recognized by the address that it is `assigned_to`.
    pub(crate) fn note(
        &self,
        client: &ClientId,
        assigned_to: Option<IpAddr>,
        topic: &TopicName,
        limit: Limit,
        now: Instant,
    ) {
        let own_id = assigned_to.is_none().then_some(client);
        let topic = topic.as_str();
        let resender = || Resender {
            client: client.clone(),
            topic: topic[..topic.floor_char_boundary(TOPIC_BYTES_MAX)].to_owned(),
            why: limit.why(),
        };
        if self
            .refusals
            .note((own_id, assigned_to, topic), now, resender)
        {
            self.resent.increment(1);
        }
    }

    /// Some of the clients that keep resending, ordered by id.
    pub(crate) fn resenders(&self, now: Instant) -> Vec<Resender> {
        self.refusals.named(now)
    }
}
