//! How a Network Connection ends, and why.

use magpie_codec::{Disconnect, ReasonCode};

use crate::violation::Violation;
use crate::{Limits, Session};

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCause {
    /// The client sent DISCONNECT with this reason.
    ByClient(ReasonCode),
    /// The socket closed or failed without a DISCONNECT.
    Lost,
    /// No CONNECT arrived within [`Limits::connect_timeout`](crate::Limits::connect_timeout).
    ConnectTimeout,
    /// The client was silent for one and a half times its Keep Alive [MQTT-3.1.2-22].
    KeepAliveTimeout,
    /// The server refused the client: in CONNACK, or in DISCONNECT after a failed re-authentication.
    Refused(ReasonCode),
    /// The client violated a rule of MQTT or exceeded an announced limit.
    Violation {
        /// The Reason Code, which an MQTT 5 client receives in DISCONNECT.
        reason: ReasonCode,
        /// A description for the log.
        what: &'static str,
    },
    /// The node did not answer within [`Limits::answer_timeout`](crate::Limits::answer_timeout), or did not know the outcome of a publish.
    Unanswered,
    /// The node refused a PUBLISH from an MQTT 3 client, whose protocol has no negative acknowledgement.
    PublishRefused(ReasonCode),
    /// The node closed the connection.
    Evicted(Eviction),
}

/// Why the node ends a connection: the input of [`Connection::handle_close`](crate::Connection::handle_close).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Eviction {
    /// A newer connection has the same Client Identifier [MQTT-3.1.4-3].
    TakenOver,
    /// The node is stopping or draining, or sheds clients in a rebalance.
    ShuttingDown,
    /// An operator closed the connection.
    Kicked,
    /// The client is banned.
    Banned,
    /// The client reads its QoS 1 and 2 messages too slowly, or exceeds another quota.
    QuotaExceeded,
    /// The node has no quorum or is overloaded.
    Busy,
    /// The node is short of memory, and this connection holds much of it.
    MemoryShort,
    /// The client exceeds a rate limit.
    RateTooHigh,
    /// The client is no longer authorized.
    NotAuthorized,
    /// A revocation list names the client's certificate.
    CertificateRevoked,
    /// The CA of the client's certificate is no longer trusted.
    CaRemoved,
    /// The client's token is revoked. It gets the same reason codes as for an expired one.
    TokenRevoked,
}

impl Eviction {
    /// The Reason Code for DISCONNECT.
    pub const fn reason(self) -> ReasonCode {
        match self {
            Self::TakenOver => ReasonCode::SessionTakenOver,
            Self::ShuttingDown => ReasonCode::ServerShuttingDown,
            // DISCONNECT has no 0x8A.
            Self::Kicked | Self::Banned => ReasonCode::AdministrativeAction,
            Self::NotAuthorized
            | Self::CertificateRevoked
            | Self::CaRemoved
            | Self::TokenRevoked => ReasonCode::NotAuthorized,
            Self::QuotaExceeded | Self::MemoryShort => ReasonCode::QuotaExceeded,
            Self::Busy => ReasonCode::ServerBusy,
            Self::RateTooHigh => ReasonCode::MessageRateTooHigh,
        }
    }

    /// The Reason Code for CONNACK, if the client has not been accepted yet.
    pub(crate) const fn connack_reason(self) -> ReasonCode {
        match self {
            // CONNACK has no 0x8B, 0x8E or 0x98.
            Self::TakenOver | Self::ShuttingDown => ReasonCode::ServerUnavailable,
            Self::Kicked | Self::NotAuthorized | Self::CertificateRevoked | Self::CaRemoved => {
                ReasonCode::NotAuthorized
            }
            Self::TokenRevoked => ReasonCode::BadUserNameOrPassword,
            Self::Banned => ReasonCode::Banned,
            Self::QuotaExceeded => ReasonCode::QuotaExceeded,
            Self::Busy | Self::MemoryShort => ReasonCode::ServerBusy,
            Self::RateTooHigh => ReasonCode::ConnectionRateExceeded,
        }
    }
}

/// Applies the client's DISCONNECT to its session, and returns the close cause. `may_persist` says
/// whether CONNECT asked for a Session Expiry Interval above 0.
pub(crate) fn by_disconnect(
    disconnect: &Disconnect,
    may_persist: bool,
    limits: &Limits,
    session: &mut Session,
) -> CloseCause {
    let properties = disconnect.properties.as_deref();
    if let Some(expiry_s) = properties.and_then(|properties| properties.session_expiry_interval_s) {
        // Section 3.14.2.2.2: DISCONNECT cannot raise a Session Expiry Interval that was 0 in CONNECT.
        if !may_persist && expiry_s > 0 {
            return Violation::protocol_error("session expiry interval raised from 0").into();
        }
        session.expiry_s = expiry_s.min(limits.session_expiry_s_max);
    }
    CloseCause::ByClient(disconnect.reason)
}
