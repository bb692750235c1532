//! Rate-limited logging for conditions that persist, such as waiting for seeds.

use magpie_task::Throttle;
use parking_lot::Mutex;

const LOG: &str = "magpie_cluster::control::throttled_log";

/// Logs each text at most once per interval, and remembers the last one for status reports.
#[derive(Default)]
pub(crate) struct ThrottledLog {
    throttle: Throttle<String>,
    last: Mutex<Option<String>>,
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
        *self.last.lock() = Some(text.to_owned());
        self.throttle.admits_about(text.to_owned())
    }

    /// The last text.
    pub(crate) fn last(&self) -> Option<String> {
        self.last.lock().clone()
    }
}
