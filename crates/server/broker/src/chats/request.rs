//! The protocol of `$chats/` and `$timeline/`: its requests, its answers and its notices.

use std::sync::Arc;

use magpie_cluster::{Cluster, HistoryWindow, MarkerChange};
use magpie_codec::{Message, MessageId, Text, TopicFilter, TopicName};
use magpie_state::{TextChange, TopicMembership};
use serde_json::{Map, Value, json};

use super::list::{KnownPage, Permit};
use super::markers::Readers;
use super::watches::{Members, Notices};
use super::{
    ChatList, ChatQuery, Chats, MarkerRequest, MarkerState, Timeline, TimelineQuery, parse_filter,
};
use crate::delivery::history::request::{
    Envelope, common_fields, json, json_bytes, refuse_unknown, require_fit, take, topic_name,
};
use crate::delivery::history::{Failure, LIMIT_MAX};

/// This many chats of a list count as one request against the rate limit.
const CHATS_PER_REQUEST: usize = 100;
/// A chat list may be this large even if `history.answer_size` is lower, so that most users need one request.
const CHATS_BYTES: usize = 1 << 20;
/// Every row of a chat list is longer than this.
const ROW_BYTES_MIN: usize = 200;

/// A request to `$chats/`.
pub(crate) enum ChatRequest {
    /// It waits for its turn, like a request to `$history/`.
    Read(ChatRead),
    /// It is committed at once.
    Mark(TopicName, MarkerRequest),
}

/// A request to `$chats/` that commits nothing.
pub(crate) struct ChatRead {
    wanted: Wanted,
    /// The client's own limit on the answer's payload.
    bytes_max: usize,
}

enum Wanted {
    Chats {
        user: Text,
        query: ChatQuery,
        candidates: Candidates,
    },
    Timeline {
        user: Text,
        query: TimelineQuery,
        /// The chats that the connection knows and that no rule hides, in order.
        topics: Vec<TopicName>,
    },
    Readers {
        user: Text,
        chat: TopicName,
        after: String,
        with_delivered: bool,
    },
    Watch(TopicName),
    Unwatch(TopicName),
    Typing {
        user: Text,
        chat: TopicName,
    },
}

/// The chats that can have a row in the answer to a list.
pub(super) struct Candidates {
    /// The chats that the connection knows and that no rule hides, in order.
    pub(super) topics: Vec<TopicName>,
    /// Those to which a rule denies publishing, in order.
    pub(super) silenced: Vec<TopicName>,
    /// If this is set, the other fields cover only its chats.
    pub(super) page: Option<KnownPage>,
}

/// The effect of a request in an open chat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Live {
    Watch,
    Unwatch,
    Typing,
}

/// The payload of an answer, and for a watch the notices that follow it.
pub(crate) type Answered = (Vec<u8>, Option<Notices>);

impl ChatRequest {
    /// `chat` is what follows `$chats/`. The client accepts packets of `packet_bytes_max`.
    pub(super) fn parse(
        chat: &str,
        payload: &[u8],
        user: Text,
        packet_bytes_max: usize,
        candidates: impl FnOnce(&Text, &ChatQuery) -> Candidates,
    ) -> Result<Self, Failure> {
        let (mut fields, bytes_max) = common_fields(payload)?;
        let fields = &mut fields;
        let read = |wanted| Self::Read(ChatRead { wanted, bytes_max });
        let (request, known) = if chat.is_empty() {
            let limit = take(fields, "limit", "a number of chats")?.unwrap_or(LIMIT_MAX);
            // Further rows would be read for this page, dropped, and read again for the next one.
            let fitting = bytes_max.min(packet_bytes_max) / ROW_BYTES_MIN;
            let query = ChatQuery {
                limit: Some(limit.min(fitting.try_into().unwrap_or(u32::MAX))),
                count_max: take(fields, "count_max", "a number of messages")?,
                after: take(fields, "after", "the next of the previous page")?,
                since: take(fields, "since", "the sync of an earlier list")?,
                filter: parse_filter(take(fields, "filter", "a topic filter")?)?,
            };
            (
                read(Wanted::Chats {
                    candidates: candidates(&user, &query),
                    user,
                    query,
                }),
                "a request to $chats/ has filter, limit, count_max, after and since",
            )
        } else if take(fields, "readers", "true or false")? == Some(true) {
            let after = take(fields, "after", "the next of the previous page")?;
            let wanted = Wanted::Readers {
                user,
                chat: topic_name(chat)?,
                after: after.unwrap_or_default(),
                with_delivered: take(fields, "with_delivered", "true or false")? == Some(true),
            };
            (
                read(wanted),
                "a request for readers has after and with_delivered",
            )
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
            let mark = MarkerRequest {
                read: take(fields, "read", "a message id")?,
                delivered: take(fields, "delivered", "a message id")?,
                muted_until_ms: take(fields, "muted_until_ms", "a time in Unix milliseconds")?
                    .or_else(|| unmutes.then_some(0)),
                clear: take(fields, "clear", "a message id")?,
                private: take_private(fields)?,
            };
            (
                Self::Mark(topic_name(chat)?, mark),
                "a request to $chats/TOPIC has read, delivered, muted_until_ms, clear and private, or one of readers, watch and typing",
            )
        };
        refuse_unknown(fields, known)?;
        Ok(request)
    }

    /// `rest` is what follows `$timeline/`.
    pub(super) fn parse_timeline(
        rest: &str,
        payload: &[u8],
        user: Text,
        chats: impl FnOnce(Option<&TopicFilter>) -> Vec<TopicName>,
    ) -> Result<Self, Failure> {
        let (mut fields, bytes_max) = common_fields(payload)?;
        if !rest.is_empty() {
            let error = "publish the request to $timeline/, and select the topics with this field";
            return Err(Failure::invalid("filter", error));
        }
        let query = TimelineQuery {
            filter: parse_filter(take(&mut fields, "filter", "a topic filter")?)?,
            limit: take(&mut fields, "limit", "a number of messages")?,
            before: take(&mut fields, "before", "the next of the previous page")?,
            without_quiet: take(&mut fields, "without_quiet", "true or false")?.unwrap_or(false),
        };
        let known = "a request to $timeline/ has filter, limit, before and without_quiet";
        refuse_unknown(&fields, known)?;
        let topics = chats(query.filter.as_ref());
        let wanted = Wanted::Timeline {
            user,
            query,
            topics,
        };
        Ok(Self::Read(ChatRead { wanted, bytes_max }))
    }
}

fn take_private(fields: &mut Map<String, Value>) -> Result<TextChange, Failure> {
    if !fields.contains_key("private") {
        return Ok(TextChange::Keep);
    }
    let text: Option<String> = take(fields, "private", "a string or null")?;
    TextChange::parse(text.as_deref()).map_err(|error| Failure::invalid("private", error))
}

impl ChatRead {
    /// The chats whose permissions the answer depends on.
    pub(crate) fn topics(&self) -> &[TopicName] {
        match &self.wanted {
            Wanted::Chats { candidates, .. } => &candidates.topics,
            Wanted::Timeline { topics, .. } => topics,
            Wanted::Readers { chat, .. } => std::slice::from_ref(chat),
            Wanted::Watch(_) | Wanted::Unwatch(_) | Wanted::Typing { .. } => &[],
        }
    }

    /// Present if it is about an open chat.
    pub(crate) const fn live(&self) -> Option<(Live, &TopicName)> {
        match &self.wanted {
            Wanted::Watch(chat) => Some((Live::Watch, chat)),
            Wanted::Unwatch(chat) => Some((Live::Unwatch, chat)),
            Wanted::Typing { chat, .. } => Some((Live::Typing, chat)),
            _ => None,
        }
    }

    /// Its label in `magpie_history_request_duration_seconds`, if it reads anything.
    pub(crate) const fn kind(&self) -> Option<&'static str> {
        match self.wanted {
            Wanted::Chats { .. } => Some("chats"),
            Wanted::Timeline { .. } => Some("timeline"),
            Wanted::Readers { .. } | Wanted::Watch(_) => Some("members"),
            Wanted::Unwatch(_) | Wanted::Typing { .. } => None,
        }
    }

    /// How many requests it counts as against the rate limit.
    pub(crate) fn cost(&self) -> u64 {
        self.topics().len().div_ceil(CHATS_PER_REQUEST).max(1) as u64
    }

    /// Returns the answer. `windows` has the permission for each of the [topics](Self::topics).
    pub(crate) async fn answer(
        &self,
        chats: &Chats,
        windows: Vec<Vec<HistoryWindow>>,
        envelope: &Envelope,
        bytes_preferred: usize,
    ) -> Result<Answered, Failure> {
        let bytes_max = envelope.bytes_max.min(self.bytes_max);
        let bytes_preferred = bytes_preferred.min(bytes_max);
        let mut notices = None;
        let json = match &self.wanted {
            Wanted::Chats {
                user,
                query,
                candidates,
            } => {
                let permit = |it: &TopicMembership| {
                    let is_it = |topic: &TopicName| topic.as_str().cmp(it.filter.as_str());
                    let at = candidates.topics.binary_search_by(is_it).ok()?;
                    Some(Permit {
                        windows: windows.get(at)?.clone(),
                        is_silenced: candidates.silenced.binary_search_by(is_it).is_ok(),
                    })
                };
                let bytes = bytes_preferred.max(CHATS_BYTES).min(bytes_max);
                let page = candidates.page.as_ref();
                let mut list = chats.list_within(user, query, page, bytes, permit).await?;
                list.user = Some(user.to_string());
                list.now_ms = Some(chats.cluster.clock.now_ms());
                envelope.chats(list, bytes)
            }
            Wanted::Timeline {
                user,
                query,
                topics,
            } => {
                let permitted = |it: &TopicMembership| {
                    let at =
                        topics.binary_search_by(|topic| topic.as_str().cmp(it.filter.as_str()));
                    windows.get(at.ok()?).cloned()
                };
                let bytes =
                    bytes_preferred.saturating_sub(json_bytes(&envelope.around(&json!({}))));
                let page = chats.timeline_within(user, query, bytes, permitted).await?;
                envelope.timeline(page, bytes_max)
            }
            Wanted::Watch(chat) => {
                let (members, later) = chats.watches.watch(chat).await?;
                notices = Some(later);
                envelope.members(members, bytes_preferred)
            }
            Wanted::Unwatch(chat) => envelope.done(chat),
            Wanted::Typing { user, chat } => {
                chats.cluster.memberships.notices.send_typing(user, chat);
                envelope.done(chat)
            }
            Wanted::Readers {
                user,
                chat,
                after,
                with_delivered,
            } => {
                let readers = chats.readers(user, chat, after, *with_delivered).await?;
                envelope.readers(readers, bytes_preferred)
            }
        };
        Ok((require_fit(json, bytes_max)?, notices))
    }
}

impl Envelope {
    pub(crate) fn marked(&self, marked: &MarkerState) -> Vec<u8> {
        json(&self.around(marked))
    }

    /// Ends the list before the first chat that does not fit. One always stays, so that paging advances.
    fn chats(&self, mut list: ChatList, bytes_max: usize) -> Vec<u8> {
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

    /// Omits the payloads of a page that cannot be shortened.
    fn timeline(&self, mut page: Timeline, bytes_max: usize) -> Vec<u8> {
        let whole = json(&self.around(&page));
        if whole.len() <= bytes_max {
            return whole;
        }
        page.messages
            .iter_mut()
            .for_each(|it| it.message.omit_payload());
        json(&self.around(&page))
    }

    /// Leaves out the members that do not fit.
    fn members(&self, mut list: Members, bytes_max: usize) -> Vec<u8> {
        let members = std::mem::take(&mut list.members);
        let room = bytes_max.saturating_sub(json_bytes(&self.around(&list)));
        let count = fitting(&members, |_| String::new(), room);
        list.more |= count < members.len();
        list.members.extend(members.into_iter().take(count));
        json(&self.around(&list))
    }

    /// The answer to a request that has no result.
    fn done(&self, chat: &TopicName) -> Vec<u8> {
        json(&self.around(&json!({"topic": chat.as_str()})))
    }

    /// As [`chats`](Self::chats).
    fn readers(&self, mut page: Readers, bytes_max: usize) -> Vec<u8> {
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
pub(crate) fn notices_of(
    cluster: &Cluster,
    mark: &MarkerChange,
) -> impl Iterator<Item = Arc<Message>> {
    let (chat, partition) = (mark.chat.as_str(), cluster.partition_of(&mark.chat));
    let read = mark
        .read
        .map(|it| MessageId::new(partition.0, it.0, cluster.id_scheme()).to_string());
    let read = read.map(|id| json!({"event": "read", "topic": chat, "read": id}));
    let muted = mark
        .muted_until_ms
        .map(|it| Some(it).filter(|it| *it > cluster.clock.now_ms()));
    let muted =
        muted.map(|until| json!({"event": "muted", "topic": chat, "muted_until_ms": until}));
    let updated = (mark.is_updated).then(|| json!({"event": "updated", "topic": chat}));
    read.into_iter()
        .chain(muted)
        .chain(updated)
        .filter_map(move |body| notice(chat, &body).map(Arc::new))
}

/// A notice without further fields: `joined`, `left`, `updated` or `stale`.
pub(crate) fn plain_notice(chat: &str, event: &str) -> Option<Message> {
    notice(chat, &json!({"event": event, "topic": chat}))
}

/// Returns `None` if the chat's name leaves no room for the prefix, or has a wildcard.
pub(crate) fn notice(chat: &str, body: &Value) -> Option<Message> {
    let topic = TopicName::try_from(format!("$chats/{chat}")).ok()?;
    Some(Message::new(topic, body.to_string().into()))
}
