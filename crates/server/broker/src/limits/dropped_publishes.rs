//! Reports messages of MQTT 3.1 and 3.1.1 clients that exceed a limit and are dropped.
//!
//! That happens at QoS 0, to a forbidden message, and if `session.mqtt3_over_limit` says so. Only the
//! operator can find out, through the metric and the log line here.

use std::collections::HashSet;

use magpie_metrics::Counter;
use magpie_state::ClientId;
use parking_lot::Mutex;
use tracing::info;

use super::over_limit::Limit;

/// The number of logged clients that are remembered. Beyond it, a client may be logged again.
const CLIENTS_MAX: usize = 1024;

/// Counts dropped messages, and logs each client once.
pub(crate) struct DroppedPublishes {
    too_large: Counter,
    invalid_topic: Counter,
    invalid_delay: Counter,
    logged: Mutex<HashSet<ClientId>>,
}

impl DroppedPublishes {
    pub(crate) fn register() -> Self {
        let dropped = |reason| magpie_metrics::PUBLISHES_DROPPED_TOTAL.with(reason);
        Self {
            too_large: dropped("too_large"),
            invalid_topic: dropped("topic_levels"),
            invalid_delay: dropped("delay"),
            logged: Mutex::default(),
        }
    }

    pub(crate) fn note(&self, client: &ClientId, limit: Limit) {
        let counter = match limit {
            Limit::PacketSize | Limit::OwnPacketSize => &self.too_large,
            Limit::TopicLevels => &self.invalid_topic,
            Limit::Delay(_) => &self.invalid_delay,
        };
        counter.increment(1);
        if self.is_new(client) {
            // `?` escapes control characters, so that a client id cannot send commands to a terminal.
            info!(
                client = ?client.0,
                why = limit.why(),
                "a message was dropped, because MQTT 3.1 and 3.1.1 cannot refuse one; further drops for this client are only counted"
            );
        }
    }

    fn is_new(&self, client: &ClientId) -> bool {
        let mut logged = self.logged.lock();
        if logged.contains(client) {
            return false;
        }
        if logged.len() >= CLIENTS_MAX {
            logged.clear();
        }
        logged.insert(client.clone())
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;

    use super::*;

    #[test]
    fn each_client_is_told_of_once_and_not_all_are_remembered() {
        let dropped = DroppedPublishes::register();
        let client = |number: usize| {
            let id = Text::try_from(number.to_string().as_str());
            ClientId(id.expect("digits"))
        };
        for number in 0..CLIENTS_MAX {
            assert!(dropped.is_new(&client(number)));
            assert!(!dropped.is_new(&client(number)));
        }
        assert!(dropped.is_new(&client(CLIENTS_MAX)));
        assert_eq!(dropped.logged.lock().len(), 1);
    }
}
