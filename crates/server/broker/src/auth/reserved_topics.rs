//! Topics that clients must not publish to, whatever the ACL says: `$SYS/`, `$events/` and `$caught-up`, and while a history rule exists, `$history/` and `$from/`.

use magpie_codec::TopicName;

/// Whether only nodes may publish to `topic`. The exception is a bridge's state: see [`bridge_of`].
pub(crate) fn is_reserved(topic: &TopicName) -> bool {
    let topic = topic.as_str();
    topic.starts_with("$SYS/")
        || topic.starts_with("$events/")
        || topic == magpie_session::CAUGHT_UP_TOPIC
}

/// Whether `topic` is one on which the broker sends pages of history, or the notices of replays.
pub(crate) fn is_of_history(topic: &str) -> bool {
    magpie_session::history_topic(topic).is_some() || is_of_replays(topic)
}

/// Whether `topic` is one for the notices of replays.
pub(crate) fn is_of_replays(topic: &str) -> bool {
    topic.starts_with("$from/")
}

/// The client id in `$SYS/broker/connection/ID/state`. A Mosquitto bridge publishes a retained 1 there when it connects, and 0 as its Will Message.
pub(crate) fn bridge_of(topic: &TopicName) -> Option<&str> {
    let rest = topic.as_str().strip_prefix("$SYS/broker/connection/")?;
    let id = rest.strip_suffix("/state")?;
    (!id.contains('/')).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_bridge_has_one_place() {
        for (topic, bridge) in [
            ("$SYS/broker/connection/a.b/state", Some("a.b")),
            ("$SYS/broker/connection/state", None),
            ("$SYS/broker/connection/a/b/state", None),
            ("$SYS/broker/connection/a/state/x", None),
            ("$SYS/broker/connection/a", None),
            ("$SYS/broker/uptime", None),
            ("a/$SYS/broker/connection/a/state", None),
        ] {
            assert_eq!(bridge_of(&TopicName::from_static(topic)), bridge, "{topic}");
        }
    }
}
