//! The protocol of `$chats/`: its requests, its answers and its notices.

use std::sync::Arc;

use magpie_cluster::{Cluster, Mark};
use magpie_codec::{Message, MessageId, Text, TopicName};
use serde_json::{Value, json};

use super::markers::Readers;
use super::watches::Members;
use super::{ChatList, ChatQuery, MarkRequest, Marked};
use crate::clock;
use crate::delivery::history::Failure;
use crate::delivery::history::request::{
    Envelope, Request, Wanted, common_fields, json, json_bytes, refuse_unknown, take, topic_name,
};

/// A request to `$chats/`.
pub(crate) enum ChatRequest {
    /// It waits for its turn, like a request to `$history/`.
    Read(Request),
    /// It is committed at once.
    Mark(TopicName, MarkRequest),
}

impl ChatRequest {
    /// `chat` is what follows `$chats/`. `chats` returns all chats of the user, in order.
    pub(crate) fn parse(
        chat: &str,
        payload: &[u8],
        user: Text,
        chats: impl FnOnce() -> Vec<TopicName>,
    ) -> Result<Self, Failure> {
        let (mut fields, bytes_max) = common_fields(payload)?;
        let fields = &mut fields;
        let read = |wanted| Self::Read(Request { wanted, bytes_max });
        let (request, known) = if chat.is_empty() {
            let query = ChatQuery {
                limit: take(fields, "limit", "a number of chats")?,
                count_max: take(fields, "count_max", "a number of messages")?,
                after: take(fields, "after", "the next of the previous page")?,
                since: take(fields, "since", "the sync of an earlier list")?,
            };
            (
                read(Wanted::Chats {
                    user,
                    query,
                    topics: chats(),
                }),
                "a request to $chats/ has limit, count_max, after and since",
            )
        } else if take(fields, "readers", "true or false")? == Some(true) {
            let after = take(fields, "after", "the next of the previous page")?;
            let wanted = Wanted::Readers {
                user,
                chat: topic_name(chat)?,
                after: after.unwrap_or_default(),
            };
            (read(wanted), "a request for readers has after")
        } else if let Some(is_on) = take(fields, "watch", "true or false")? {
            let wanted = if is_on {
                Wanted::Watch
            } else {
                Wanted::Unwatch
            };
            (
                read(wanted(topic_name(chat)?)),
                "a request to watch has no other field",
            )
        } else if let Some(is_typing) = take::<bool>(fields, "typing", "true")? {
            if !is_typing {
                return Err(Failure::invalid(
                    "typing",
                    "must be true: receivers end it by themselves",
                ));
            }
            let chat = topic_name(chat)?;
            (
                read(Wanted::Typing { user, chat }),
                "a request with typing has no other field",
            )
        } else {
            let unmutes = fields.get("muted_until_ms").is_some_and(Value::is_null);
            let mark = MarkRequest {
                read: take(fields, "read", "a message id")?,
                muted_until_ms: take(fields, "muted_until_ms", "a time in Unix milliseconds")?
                    .or_else(|| unmutes.then_some(0)),
            };
            (
                Self::Mark(topic_name(chat)?, mark),
                "a request to $chats/TOPIC has read and muted_until_ms, or one of readers, watch and typing",
            )
        };
        refuse_unknown(fields, known)?;
        Ok(request)
    }
}

impl Envelope {
    pub(crate) fn marked(&self, marked: &Marked) -> Vec<u8> {
        json(&self.around(marked))
    }

    /// Ends the list before the first chat that does not fit. One always stays, so that paging advances.
    pub(crate) fn chats(&self, mut list: ChatList, bytes_max: usize) -> Vec<u8> {
        let whole = json(&self.around(&list));
        if whole.len() <= bytes_max || list.chats.is_empty() {
            return whole;
        }
        let chats = std::mem::take(&mut list.chats);
        let next = list.next.take();
        let empty = json_bytes(&self.around(&list));
        (list.chats, list.next) = (chats, next);
        let count = fitting(
            &list.chats,
            |it| it.cursor(&list.cursor_prefix),
            bytes_max.saturating_sub(empty),
        );
        if count < list.chats.len() {
            list.chats.truncate(count);
            list.next = list.chats.last().map(|it| it.cursor(&list.cursor_prefix));
        }
        if json_bytes(&self.around(&list)) > bytes_max {
            list.chats
                .iter_mut()
                .flat_map(|it| it.newest.iter_mut().chain(&mut it.newest_edit))
                .for_each(|it| it.omit_payload());
        }
        json(&self.around(&list))
    }

    /// Leaves out the members that do not fit.
    pub(crate) fn members(&self, mut list: Members, bytes_max: usize) -> Vec<u8> {
        let members = std::mem::take(&mut list.members);
        let room = bytes_max.saturating_sub(json_bytes(&self.around(&list)));
        let count = fitting(&members, |_| String::new(), room);
        list.more |= count < members.len();
        list.members.extend(members.into_iter().take(count));
        json(&self.around(&list))
    }

    /// The answer to a request that has no result.
    pub(crate) fn done(&self, chat: &TopicName) -> Vec<u8> {
        json(&self.around(&json!({"topic": chat.as_str()})))
    }

    /// As [`chats`](Self::chats).
    pub(crate) fn readers(&self, mut page: Readers, bytes_max: usize) -> Vec<u8> {
        let readers = std::mem::take(&mut page.readers);
        let count = fitting(
            &readers,
            |it| it.user.clone(),
            bytes_max.saturating_sub(json_bytes(&self.around(&page))),
        );
        page.readers = readers;
        if count < page.readers.len() {
            page.readers.truncate(count);
            page.next = page.readers.last().map(|it| it.user.clone());
        }
        json(&self.around(&page))
    }
}

/// The number of rows that fit together with the cursor behind them; at least 1.
fn fitting<T: serde::Serialize>(
    rows: &[T],
    cursor: impl Fn(&T) -> String,
    bytes_max: usize,
) -> usize {
    let mut bytes = 0;
    let fits = |row: &&T| {
        bytes += json_bytes(row) + 1;
        bytes + json_bytes(&cursor(row)) <= bytes_max
    };
    rows.iter().take_while(fits).count().max(1)
}

/// The notices of a changed marker.
pub(crate) fn notices_of(cluster: &Cluster, mark: &Mark) -> impl Iterator<Item = Arc<Message>> {
    let (chat, partition) = (mark.chat.as_str(), cluster.partition_of(&mark.chat));
    let read = mark
        .read
        .map(|it| MessageId::new(partition.0, it.0, cluster.mark()).to_string());
    let read = read.map(|id| json!({"event": "read", "topic": chat, "read": id}));
    let muted = mark
        .muted_until_ms
        .map(|it| Some(it).filter(|it| *it > clock::wall_ms()));
    let muted =
        muted.map(|until| json!({"event": "muted", "topic": chat, "muted_until_ms": until}));
    read.into_iter()
        .chain(muted)
        .filter_map(move |body| notice(chat, &body).map(Arc::new))
}

/// A notice without further fields: `joined`, `left` or `stale`.
pub(crate) fn plain_notice(chat: &str, event: &str) -> Option<Message> {
    notice(chat, &json!({"event": event, "topic": chat}))
}

/// Returns `None` if the chat's name leaves no room for the prefix, or has a wildcard.
pub(crate) fn notice(chat: &str, body: &Value) -> Option<Message> {
    let topic = TopicName::try_from(format!("$chats/{chat}")).ok()?;
    Some(Message::new(topic, body.to_string().into()))
}
