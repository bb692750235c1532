//! Topics that carry no ordinary messages, whatever the ACL says, and whether or not their feature is on.

use magpie_codec::TopicName;
use magpie_session::{CAUGHT_UP_TOPIC, chat_topic, history_topic, timeline_topic};

/// Whether only nodes may publish to `topic`. The exception is a bridge's state: see [`bridge_of`].
#[inline]
pub fn is_reserved(topic: &TopicName) -> bool {
    let text = topic.as_str();
    topic.is_dollar()
        && (["$SYS/", "$events/", "$from/"]
            .iter()
            .any(|it| text.starts_with(it))
            || text == CAUGHT_UP_TOPIC)
}

/// Whether a message to `topic` is a request to `$history/`, `$chats/` or `$timeline/`. Most topics
/// cost one comparison.
#[inline]
pub fn is_request(topic: &str) -> bool {
    let prefixes = [history_topic, chat_topic, timeline_topic];
    topic.starts_with('$') && prefixes.iter().any(|it| it(topic).is_some())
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
