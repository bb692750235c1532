//! Finds out whether the broker allows a login only one connection. The partitions of a bridge then close or shut out each other's.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Bridge;
use crate::outcome::within;
use crate::{Failure, FailureKind};

/// The least time between a node's tests after lost connections.
const TEST_EVERY: Duration = Duration::from_secs(3);
/// An operator waits for the probe, and a partition for the test.
const ROUND_WITHIN: Duration = Duration::from_secs(5);

/// The results of one node's tests.
#[derive(Default)]
pub(super) struct Evidence(Mutex<Tests>);

#[derive(Default)]
struct Tests {
    /// The result of the last test that had one. An outage, or a connection of another partition, leaves a test without a result.
    is_limited: bool,
    began_at: Option<Instant>,
}

impl Evidence {
    /// Whether the caller is to run the next test.
    pub(super) fn is_due(&self) -> bool {
        let mut tests = self.0.lock();
        let is_due = tests.began_at.is_none_or(|it| it.elapsed() >= TEST_EVERY);
        if is_due {
            tests.began_at = Some(Instant::now());
        }
        is_due
    }

    /// The failure to report if the limit is proven.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.0.lock().is_limited.then(|| {
            FailureKind::Refused.because(
                "the broker allows this login only one connection, but each partition needs its own: in Mosquitto, turn off \
                 use_username_as_clientid; in Azure Event Grid, raise the maximum client sessions per authentication name; \
                 elsewhere, raise the connections per user",
            ).before_sending()
        })
    }
}

impl Bridge {
    /// Opens two connections with these ends of their client ids. Returns whether both stay open, or no second one is needed.
    pub(super) async fn test_sessions(
        &self,
        server: &str,
        [a, b]: [&str; 2],
        timeout: Duration,
    ) -> bool {
        if !self.needs_sessions {
            return true;
        }
        // The second round shows that it is not the other client id which the broker refuses.
        for (first, second) in [(a, b), (b, a)] {
            match within(timeout.min(ROUND_WITHIN), self.round(server, first, second)).await {
                Ok(2) => {
                    self.sessions.0.lock().is_limited = false;
                    return true;
                }
                Ok(1) if first == a => {}
                Ok(1) => self.sessions.0.lock().is_limited = true,
                _ => break,
            }
        }
        false
    }

    /// Returns the number of connections that answer a ping.
    async fn round(&self, server: &str, first: &str, second: &str) -> Result<usize, Failure> {
        let mut first = self.connect(server, first).await?;
        first.ping().await?;
        let second = self.connect(server, second).await.ok();
        let mut open = Vec::new();
        for mut connection in second.into_iter().chain([first]) {
            open.extend(connection.ping().await.is_ok().then_some(connection));
        }
        let count = open.len();
        for connection in open {
            connection.disconnect().await;
        }
        Ok(count)
    }
}
