//! How an attempt to deliver a batch ends.

use std::collections::HashSet;
use std::time::Duration;

use magpie_codec::MessageId;

/// The longest reason. Reasons are logged, replicated and shown by the API.
const REASON_BYTES_MAX: usize = 400;

/// The ids of events that the receiver has accepted.
pub(crate) type Accepted = HashSet<MessageId>;

/// The result of [`Link::send`](crate::Link::send).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Outcome {
    /// The number of events, from the first on, that the receiver has accepted. Without a failure, it is at least one.
    pub accepted: usize,
    /// Why the receiver has not accepted the next event. It may have that one, and later ones, nonetheless.
    pub failure: Option<Failure>,
}

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// It decides how the sink continues.
    pub kind: FailureKind,
    /// One short line. It quotes no secret, no message and no text of the receiver.
    pub reason: String,
    /// The time for which the receiver has asked all senders to wait, at most an hour. It is zero if it has asked without naming one.
    pub retry_after: Option<Duration>,
    /// False if no message can be the cause, as for a failed login or a rate limit.
    pub may_concern_message: bool,
}

/// The meaning of a [`Failure`] for the sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// An outage or an overload. The caller retries.
    Temporary,
    /// The receiver has closed a working connection in place of an answer. The caller retries.
    Closed,
    /// The receiver refuses the sink's address, login or permissions. That may pass, so the caller retries, but it raises an alarm.
    Refused,
    /// The receiver will never accept one of the events. The caller finds it by halving the batch.
    RejectedBatch,
    /// The receiver will never accept the next event.
    RejectedEvent,
    /// The receiver has asked never to be called again.
    Gone,
}

impl FailureKind {
    pub(crate) fn because(self, reason: impl AsRef<str>) -> Failure {
        Failure {
            kind: self,
            reason: one_line(reason.as_ref()),
            retry_after: None,
            may_concern_message: true,
        }
    }
}

impl Failure {
    pub(crate) fn timed_out(timeout: Duration) -> Self {
        let timeout = humantime::format_duration(timeout);
        FailureKind::Temporary.because(format!("the receiver did not answer within {timeout}"))
    }

    /// For a failure that occurred before any message was sent, so that no message can be its cause.
    pub(crate) fn before_sending(mut self) -> Self {
        self.kind = match self.kind {
            FailureKind::Closed => FailureKind::Temporary,
            FailureKind::RejectedBatch | FailureKind::RejectedEvent => FailureKind::Refused,
            other => other,
        };
        self.may_concern_message = false;
        self
    }
}

/// Runs one step of an exchange with the receiver.
pub(crate) async fn within<T>(
    timeout: Duration,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = tokio::time::timeout(timeout, step).await;
    result.unwrap_or_else(|_| Err(Failure::timed_out(timeout)))
}

/// Errors of libraries can quote a peer's text, such as the names in its certificate.
pub(crate) fn one_line(reason: &str) -> String {
    let mut line = reason.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(REASON_BYTES_MAX));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_one_short_line() {
        assert_eq!(one_line("a\r\n\u{1b}b"), "a   b");
        assert_eq!(one_line(&"€".repeat(1000)), "€".repeat(133));
    }
}
