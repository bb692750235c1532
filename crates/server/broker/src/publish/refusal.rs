//! The reasons for which a message is refused, as MQTT clients and the HTTP API report them.

use magpie_codec::{ReasonCode, Text};
use magpie_session::Answer;
use magpie_state::partition::Rejection;

/// Why a message was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Refusal {
    /// Decides the reason code and the HTTP status.
    pub cause: Cause,
    /// The Reason String, with the remedy.
    pub why: &'static str,
}

/// For a message behind one that a bridge or an MQTT 3 client will send again.
pub(crate) const HELD_BACK: Refusal =
    Cause::Unavailable.because("an earlier message was refused: reconnect, and retry");

impl Refusal {
    /// The negative acknowledgement.
    pub(crate) const fn answer(self) -> Answer {
        match self.cause.is_permanent() {
            true => Answer::PublishDenied(self.cause.reason(), Text::from_static(self.why)),
            false => Answer::PublishFailed(self.cause.reason(), self.why),
        }
    }
}

/// The kinds of [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The properties or the QoS are invalid.
    InvalidMessage,
    /// The delay or the topic behind it is invalid.
    InvalidDelay,
    /// The publisher may not publish it, or may not change the original.
    Forbidden,
    /// The original does not exist.
    Missing,
    /// A setting that it needs is off.
    NotEnabled,
    /// A limit is reached.
    Full,
    /// The user's quota is used up. It is final, because retries would hold up the client's later
    /// messages and deletes for hours.
    Quota,
    /// A retry may succeed.
    Unavailable,
}

impl Cause {
    pub(crate) const fn because(self, why: &'static str) -> Refusal {
        Refusal { cause: self, why }
    }

    pub(crate) const fn reason(self) -> ReasonCode {
        match self {
            Self::InvalidMessage | Self::NotEnabled | Self::Unavailable => {
                ReasonCode::ImplementationSpecificError
            }
            Self::InvalidDelay => ReasonCode::TopicNameInvalid,
            // Clients retry 0x83.
            Self::Forbidden | Self::Missing => ReasonCode::NotAuthorized,
            Self::Full | Self::Quota => ReasonCode::QuotaExceeded,
        }
    }

    /// Whether a retry would be refused too.
    pub(crate) const fn is_permanent(self) -> bool {
        !matches!(self, Self::NotEnabled | Self::Full | Self::Unavailable)
    }
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        match rejection {
Rejection::OriginalErased => Cause::Missing.because("the topic has no message with this id: it is unknown, deleted or expired"),
Rejection::Outdated => Cause::Unavailable.because("the original could not be confirmed: retry"),
Rejection::ErasuresFull => Cause::Full.because("too many deleted messages are waiting to leave the disks: retry later"),
Rejection::ScheduleFull => Cause::Full.because("too many messages are scheduled (cluster.delayed_max, cluster.delayed_bytes_max)"),
Rejection::UserScheduleFull => Cause::Full.because("the user has too many scheduled messages (cluster.user_delayed_max, cluster.user_delayed_bytes_max)"),
Rejection::HistoryQuota => Cause::Quota.because("the message exceeds the user's daily history quota (user_bytes_per_day): it is renewed within a day"),
Rejection::MemoryFull => Cause::Full.because("the nodes have no memory to store more: remove data, raise memory_max, or add nodes"),
Rejection::DiskFull => Cause::Full.because("the nodes have no disk space to store more: delete data, or enlarge the disks"),
            Rejection::IndexFull => Cause::Full.because("the nodes have no memory to queue more messages: let subscribers catch up, delete abandoned sessions, or raise memory_max"),
}
    }
}
