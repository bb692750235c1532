//! Tells a broken receiver from bad messages, by the rejections since the last accepted message.

use std::collections::BTreeSet;
use std::num::NonZeroU8;

use magpie_codec::Message;

use super::origin::{self, Origin};

/// This many rejected messages in a row pause the sink.
pub(super) const REJECTIONS_MAX: usize = 100;

/// The messages that a receiver has rejected in a row.
#[derive(Default)]
pub(super) struct Rejections {
    messages: usize,
    /// The number of messages of which no two have an origin in common, up to what a pause needs.
    /// An event may name several users, and any one of them may be the reason for its rejection.
    /// Each anonymous message counts.
    senders: usize,
    /// The origins of those messages.
    origins: BTreeSet<Origin>,
}

impl Rejections {
    /// Counts a rejection. Returns whether the sink must pause.
    pub(super) fn add(&mut self, message: &Message, pause_senders: Option<NonZeroU8>) -> bool {
        let needed = usize::from(pause_senders.map_or(1, NonZeroU8::get));
        self.messages += 1;
        if self.senders < needed {
            let origins = origin::of(message);
            if !origins.iter().any(|it| self.origins.contains(it)) {
                self.senders += 1;
                self.origins.extend(origins);
            }
        }
        self.messages > REJECTIONS_MAX && self.senders >= needed
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::{MessageProperties, Text, TopicName};

    use super::*;

    const USERS: [&str; 3] = ["ann", "ben", "cy"];

    /// The number of dead letters before the pause, if these messages take turns.
    fn dead_letters(messages: &[Message], pause_senders: u8) -> Option<usize> {
        let mut rejections = Rejections::default();
        let mut rejected = messages.iter().cycle().take(1000);
        rejected.position(|it| rejections.add(it, NonZeroU8::new(pause_senders)))
    }

    fn message(topic: &'static str, payload: &str) -> Message {
        Message::new(TopicName::from_static(topic), payload.to_owned().into())
    }

    fn with_properties(message: Message, pairs: &[(&'static str, &'static str)]) -> Message {
        let pairs = pairs.iter();
        let pairs = pairs.map(|it| (Text::from_static(it.0), Text::from_static(it.1)));
        let properties = MessageProperties {
            user_properties: pairs.collect(),
            ..MessageProperties::default()
        };
        Message {
            properties: Some(Box::new(properties)),
            ..message
        }
    }

    #[test]
    fn a_pause_needs_enough_senders() {
        let users = USERS.map(|it| Message {
            sender: Some(Text::from_static(it)),
            ..message("chat/1", "")
        });
        assert_eq!(dead_letters(&users[..1], 0), Some(100));
        assert_eq!(dead_letters(&users[..2], 3), None);
        assert_eq!(dead_letters(&users, 3), Some(100));
        assert_eq!(dead_letters(&[message("chat/1", "")], 3), Some(100));
    }

    #[test]
    fn an_event_counts_for_the_user_who_has_caused_it() {
        let letter = [
            ("magpie-dead-letter", "first"),
            ("magpie-original-topic", "$events/push/1"),
        ];
        let events: [(_, _, &[_]); 4] = [
            ("$events/push/1", r#"{"sender":"USER"}"#, &[]),
            ("$events/presence/1", r#"{"events":[{"user":"USER"}]}"#, &[]),
            ("$events/waiting/1", r#"{"clients":{"phone":"USER"}}"#, &[]),
            ("letters", r#"{"sender":"USER"}"#, &letter),
        ];
        for (topic, payload, pairs) in events {
            let events = USERS.map(|it| message(topic, &payload.replace("USER", it)));
            let events = events.map(|it| with_properties(it, pairs));
            assert_eq!(dead_letters(&events[..2], 3), None, "{topic}");
            assert_eq!(dead_letters(&events, 3), Some(100), "{topic}");
        }
        let anonymous = message("$events/push/1", r#"{"sender":null}"#);
        assert_eq!(dead_letters(&[anonymous], 3), Some(100));
    }

    #[test]
    fn events_that_share_a_user_count_once() {
        let payload = |user| format!(r#"{{"clients":{{"a":"{user}","b":"eve"}}}}"#);
        let events = USERS.map(|it| message("$events/waiting/1", &payload(it)));
        assert_eq!(dead_letters(&events, 2), None);
    }

    #[test]
    fn all_withdrawals_and_notices_count_as_one_sender() {
        let notice = with_properties(message("chat/1", ""), &[("magpie-erased", "topic")]);
        let messages = [notice, message("$events/withdrawn/1", "{}")];
        assert_eq!(dead_letters(&messages, 2), None);
        assert_eq!(dead_letters(&messages, 0), Some(100));
    }
}
