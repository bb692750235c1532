//! How an attempt to deliver a batch ends.

use std::time::Duration;

/// The longest reason. Reasons are logged, replicated and shown by the API.
const REASON_BYTES_MAX: usize = 400;

/// The result of [`Sender::send`](crate::Sender::send). After any failure, the receiver may have some or all of the events.
///
/// A reason is one short line. It quotes no secret, no message and no response body.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Outcome {
    /// The receiver has accepted all events.
    Delivered,
    /// The failure may be temporary; the caller sends the same events again.
    Retry {
        /// The failure.
        reason: String,
        /// The delay that the receiver asked for, at most an hour.
        after: Option<Duration>,
    },
    /// The receiver will never accept this batch. The caller finds the event by halving the batch.
    Rejected {
        /// The receiver's answer.
        reason: String,
    },
    /// The receiver will accept nothing until an operator acts.
    Pause {
        /// The receiver's answer, and what to check.
        reason: String,
    },
}

impl Outcome {
    pub(crate) fn retry(reason: &str) -> Self {
        Self::Retry {
            reason: one_line(reason),
            after: None,
        }
    }

    pub(crate) fn timed_out(timeout: Duration) -> Self {
        let timeout = humantime::format_duration(timeout);
        Self::retry(&format!("the receiver did not answer within {timeout}"))
    }

    pub(crate) fn pause(reason: &str) -> Self {
        Self::Pause {
            reason: one_line(reason),
        }
    }

    pub(crate) fn into_result(self) -> Result<(), String> {
        match self {
            Self::Delivered => Ok(()),
            Self::Retry { reason, .. } | Self::Rejected { reason } | Self::Pause { reason } => {
                Err(reason)
            }
        }
    }
}

/// Errors of libraries can quote a peer's text, such as the names in its certificate.
fn one_line(reason: &str) -> String {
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
