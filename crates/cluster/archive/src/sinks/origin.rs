//! Finds the users who have caused a message, for [`Rejections`](super::rejections::Rejections).
//!
//! The broker publishes some messages without a sender, although one user can cause any number of
//! them. They must not count as the messages of many senders.

use magpie_codec::Message;
use serde_json::Value;

use super::dead_letter;

/// A party that can cause many messages.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    User(String),
    /// Withdrawals, notices of erasures and the remains of erased edits and deletes do not name
    /// their user, so all of them count as one.
    Erasure,
}

/// The origins of a message. There are none if it is anonymous.
pub(super) fn of(message: &Message) -> Vec<Origin> {
    if let Some(sender) = &message.sender {
        return vec![Origin::User(sender.as_str().to_owned())];
    }
    if message.is_erasure_notice() || (message.is_blank() && message.amendment().is_some()) {
        return vec![Origin::Erasure];
    }
    let topic = dead_letter::original_topic(message).unwrap_or(message.topic.as_str());
    let Some((kind, _)) = topic
        .strip_prefix("$events/")
        .and_then(|it| it.split_once('/'))
    else {
        return Vec::new();
    };
    let event: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
    let users = match kind {
        "withdrawn" => return vec![Origin::Erasure],
        "push" => vec![&event["sender"]],
        "presence" => {
            let events = event["events"].as_array().into_iter().flatten();
            events.map(|it| &it["user"]).collect()
        }
        "waiting" => {
            let clients = event["clients"].as_object().into_iter().flatten();
            clients.map(|(_, user)| user).collect()
        }
        _ => Vec::new(),
    };
    let users = users.into_iter().filter_map(Value::as_str);
    users.map(|it| Origin::User(it.to_owned())).collect()
}
