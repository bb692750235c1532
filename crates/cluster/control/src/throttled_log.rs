//! Rate-limited logging for conditions that persist, such as waiting for seeds.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LOG: &str = "magpie_cluster::control::throttled_log";

/// The same text is logged again only after this long.
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Suppresses repeats of the last message.
#[derive(Default)]
pub(crate) struct ThrottledLog {
    last: Mutex<Option<(String, Instant)>>,
}

impl ThrottledLog {
    /// Logs `text` at info level, unless it is a recent repeat.
    pub(crate) fn say(&self, text: &str) {
        if self.is_due(text) {
            tracing::info!(target: LOG, "{text}");
        }
    }

    /// Logs `text` at warn level, unless it is a recent repeat.
    pub(crate) fn warn(&self, text: &str) {
        if self.is_due(text) {
            tracing::warn!(target: LOG, "{text}");
        }
    }

    fn is_due(&self, text: &str) -> bool {
        let mut last = self.last.lock();
        let said = last
            .as_ref()
            .is_some_and(|(said, at)| said == text && at.elapsed() < AGAIN_AFTER);
        if !said {
            *last = Some((text.to_owned(), Instant::now()));
        }
        !said
    }

    /// The last message logged.
    pub(crate) fn last(&self) -> Option<String> {
        let last = self.last.lock();
        last.as_ref().map(|(text, _)| text.clone())
    }
}
