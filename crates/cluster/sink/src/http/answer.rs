//! Decides what a receiver's status code means for the sink.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, StatusCode};

use crate::Failure;
use crate::FailureKind::{Gone, Refused, RejectedBatch, Temporary};

const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// The parts of a response that count.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    retry_after: Option<Duration>,
    /// Only a probe shows it, because it may echo a message.
    pub(super) body: Bytes,
}

impl Answer {
    pub(super) fn new(status: StatusCode, headers: &HeaderMap, now: SystemTime) -> Self {
        let retry_after = headers.get(RETRY_AFTER).and_then(|it| it.to_str().ok());
        Self {
            status,
            retry_after: retry_after.and_then(|text| delay(text, now)),
            body: Bytes::new(),
        }
    }

    pub(super) fn judge(self) -> Result<(), Failure> {
        let code = self.status.as_u16();
        let (kind, advice) = match code {
            200..=299 => return Ok(()),
            400 | 413 | 422 => (RejectedBatch, ""),
            // 409, 423 and 425 mean that the receiver is busy with an earlier request.
            408 | 409 | 423 | 425 | 429 | 500.. => (Temporary, ""),
            410 => (Gone, "; it wants no more requests"),
            // An ingress or a gateway also gives the following answers for a while, during a deployment.
            300..=399 => (
                Refused,
                "; redirects are not followed, so use the final URL",
            ),
            401 | 403 | 407 => (Refused, "; check the sink's secret and headers"),
            415 => (
                Refused,
                "; if it takes only application/json, set --content-type json",
            ),
            _ => (Refused, "; check the sink's URL"),
        };
        let name = self.status.canonical_reason();
        let name = name.map(|it| format!(" {it}")).unwrap_or_default();
        Err(Failure {
            retry_after: self
                .retry_after
                .or_else(|| (code == 429).then_some(Duration::ZERO)),
            may_concern_message: code != 429,
            ..kind.because(format!("the receiver answered {code}{name}{advice}"))
        })
    }
}

/// Retry-After is a number of seconds or a date.
fn delay(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = httpdate::parse_http_date(text).ok()?;
            date.duration_since(now).ok()?
        }
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_700);
        let seconds = |text| delay(text, now).map(|delay| delay.as_secs());
        assert_eq!(seconds("7"), Some(7));
        assert_eq!(seconds("18446744073709551615"), Some(3600));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT"), Some(77));
        for ignored in ["", "-1", "soon", "Sat, 05 Nov 1994 08:49:37 GMT"] {
            assert_eq!(seconds(ignored), None, "{ignored}");
        }
    }
}
