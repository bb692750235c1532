//! The JSON of push events and their withdrawals.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use magpie_codec::{
    IdScheme, Message, MessageId, MessageProperties, Text, TopicName, UserProperties,
};
use magpie_state::{PartitionId, Position, Publish, preview_properties};
use serde::Serialize;

use super::preview::Previews;
use super::recipients::{Page, Place, name_of};
use super::round::Summary;
use super::sent::{Name, SentEvent};
use crate::proto::Recipient;

/// An event ends with the client that brings its list to this size. Further clients get another event.
const CLIENTS_BYTES: usize = 32 << 10;

/// The events for one command.
#[derive(Debug)]
pub(super) struct Events {
    pub(super) payloads: Vec<Bytes>,
    /// One for each payload.
    pub(super) sent: Vec<SentEvent>,
    /// One for each payload; `None` if that has no preview.
    pub(super) sources: Vec<Option<Sources>>,
    /// The number of clients that they name.
    pub(super) clients: u64,
    /// The round continues here.
    pub(super) next: Place,
}

/// Ties an event to the message that it previews, so that the text does not outlast that message.
#[derive(Debug)]
pub(super) struct Sources {
    properties: UserProperties,
    expires_ms: Option<u64>,
}

#[derive(Serialize)]
struct Event<'a> {
    topic: &'a str,
    id: String,
    time_ms: u64,
    sender: Option<&'a str>,
    /// Maps the senders of the interval to the ids of their newest messages.
    senders: BTreeMap<&'a str, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    more_senders: bool,
    count: u64,
    payload_bytes: usize,
    #[serde(flatten)]
    preview: Option<&'a Preview<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    broadcast: bool,
    #[serde(flatten)]
    named: Named<'a>,
    /// Maps the named users who have an unread mention to its id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mentions: BTreeMap<&'a str, String>,
}

#[derive(Serialize)]
struct Withdrawal<'a> {
    topic: &'a str,
    id: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    broadcast: bool,
    #[serde(flatten)]
    named: Named<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Named<'a> {
    /// Maps client ids to user names.
    Clients(BTreeMap<&'a str, Option<&'a str>>),
    Users(Vec<&'a str>),
}

#[derive(Serialize)]
#[serde(untagged)]
enum Preview<'a> {
    Text {
        payload: &'a str,
        truncated: bool,
    },
    Binary {
        payload_base64: String,
        truncated: bool,
    },
}

/// Names the messages that an event's preview quotes, so that their erasure reaches the event.
/// `range` is the place of the preview in the payload.
fn sources_of(
    partition: PartitionId,
    scheme: IdScheme,
    summary: &Summary,
    edit: Option<(Position, Option<&Text>)>,
    range: Range<usize>,
) -> Sources {
    // The event must outlast an erasure that leaves any message to report.
    let range = (summary.count > 1 || edit.is_some()).then_some(range);
    let versions = [(summary.newest.position, summary.sender.as_ref())];
    let versions = versions.into_iter().chain(edit);
    let versions = versions.map(|(at, by)| (MessageId::new(partition.0, at.0, scheme), by));
    Sources {
        properties: preview_properties(&summary.newest.topic, versions, range),
        expires_ms: summary.all_expire_ms,
    }
}

/// Turns a page of recipients of `summaries` into events. Stops after the event that reaches `bytes_max` in all.
pub(super) fn compose(
    partition: PartitionId,
    scheme: IdScheme,
    summaries: &[Summary],
    page: Page,
    previews: &Previews,
    bytes_max: usize,
) -> Events {
    let mut events = Events {
        payloads: Vec::new(),
        sent: Vec::new(),
        sources: Vec::new(),
        clients: 0,
        next: page.next.clone(),
    };
    let mut rest = &page.recipients[..];
    let mut bytes = 0;
    let id_of = |it: Position| MessageId::new(partition.0, it.0, scheme).to_string();
    let mention = |it: &Recipient| {
        let summary = summaries[it.message as usize].mention_of(it)?;
        Some(summary.newest.position)
    };
    let mention_id = |it: &Recipient| mention(it).map(id_of);
    let summary_for = |it: &Recipient| summaries[it.message as usize].seen_by(it);
    let mut broadcasts = page.broadcasts(summaries).peekable();
    loop {
        // A broadcast is the first event of its topic, and names the first of those who are mentioned.
        let begun =
            broadcasts.next_if(|at| rest.first().is_none_or(|it| *at <= it.message as usize));
        let Some((at, summary)) = (begun.map(|at| (at, &summaries[at]))).or_else(|| {
            rest.first()
                .map(|it| (it.message as usize, summary_for(it)))
        }) else {
            break;
        };
        let mut listed = 0;
        let fitting = rest.iter().take_while(|it| {
            let fits = std::ptr::eq(summary_for(it), summary) && listed < CLIENTS_BYTES;
            listed += json(&(&it.client, &it.user)).len();
            listed += mention_id(it).map_or(0, |id| json(&id).len());
            fits
        });
        let (named, others) = rest.split_at(fitting.count());
        let names = Vec::from_iter(named.iter().map(name_of));
        let senders = summary.senders.newest.iter();
        let (payload_bytes, preview) = previews.of(summary);
        let preview = preview.map(|start| Preview::new(start, payload_bytes));
        let payload = json(&Event {
            topic: summary.newest.topic.as_str(),
            id: id_of(summary.newest.position),
            time_ms: summary.published_ms,
            sender: summary.sender.as_deref(),
            senders: senders.map(|it| (it.0.as_str(), id_of(it.1))).collect(),
            more_senders: summary.senders.has_more,
            count: summary.count,
            payload_bytes,
            preview: preview.as_ref(),
            broadcast: begun.is_some(),
            named: Named::new(&names, summary.by_membership),
            mentions: named
                .iter()
                .filter_map(|it| Some((&*it.client, mention_id(it)?)))
                .collect(),
        });
        let edit = previews.edit_of(summary);
        let sources =
            preview.map(|it| sources_of(partition, scheme, summary, edit, it.range_in(&payload)));
        let properties = sources.iter().flat_map(|it| &it.properties);
        bytes += payload.len() + properties.map(|it| it.1.len()).sum::<usize>();
        events.sources.push(sources);
        events.payloads.push(payload.into());
        let newest = named.iter().filter_map(mention);
        events.sent.push(SentEvent {
            topic: summary.newest.topic.clone(),
            positions: summary.oldest..=newest.fold(summary.newest.position, Position::max),
            names,
        });
        events.clients += named.len() as u64;
        rest = others;
        if bytes < bytes_max {
            continue;
        }
        if rest.first().is_none_or(|it| it.message as usize > at) {
            let message = at + 1;
            let client = String::new();
            if !rest.is_empty() || broadcasts.peek().is_some() {
                events.next = Place { message, client };
            }
            break;
        } else if let Some(last) = named.last() {
            events.next = Place::after(last);
            break;
        }
    }
    events
}

/// The events as messages with their sources.
pub(super) fn with_sources(
    partition: PartitionId,
    payloads: Vec<Bytes>,
    sources: Vec<Option<Sources>>,
    now_ms: u64,
) -> Vec<Publish> {
    let topic = TopicName::try_from(format!("$events/push/{partition}")).expect("no wildcard");
    let left_s = |at_ms: u64| at_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
    let publish = |(payload, sources): (Bytes, Option<Sources>)| {
        let properties = sources.map(|it| MessageProperties {
            expiry_interval_s: it.expires_ms.and_then(|at| left_s(at).try_into().ok()),
            user_properties: it.properties,
            ..MessageProperties::default()
        });
        Publish::from_broker(Arc::new(Message {
            properties: properties.map(Box::new),
            ..Message::new(topic.clone(), payload)
        }))
    };
    payloads.into_iter().zip(sources).map(publish).collect()
}

/// The withdrawal for the first of `names`, and how many of them it has.
pub(super) fn withdrawal(
    topic: &TopicName,
    id: MessageId,
    (by_membership, broadcast): (bool, bool),
    names: &[Name],
) -> (Bytes, usize) {
    let mut listed = 0;
    let fitting = names.iter().take_while(|it| {
        let fits = listed < CLIENTS_BYTES;
        listed += json(it).len();
        fits
    });
    let count = fitting.count();
    let payload = json(&Withdrawal {
        topic: topic.as_str(),
        id: id.to_string(),
        broadcast,
        named: Named::new(&names[..count], by_membership),
    });
    (payload.into(), count)
}

impl<'a> Named<'a> {
    fn new(names: &'a [Name], by_membership: bool) -> Self {
        let names = names.iter().map(|it| (it.0.as_str(), it.1.as_deref()));
        if by_membership {
            Self::Users(names.map(|it| it.0).collect())
        } else {
            Self::Clients(names.collect())
        }
    }
}

impl<'a> Preview<'a> {
    /// The start of a payload is text if it is UTF-8, apart from a last character that the cut has split.
    fn new(start: &'a [u8], payload_bytes: usize) -> Self {
        let truncated = start.len() < payload_bytes;
        let end = match std::str::from_utf8(start) {
            Err(error) if truncated && error.error_len().is_none() => error.valid_up_to(),
            _ => start.len(),
        };
        match std::str::from_utf8(&start[..end]) {
            Ok(payload) => Self::Text { payload, truncated },
            Err(_) => Self::Binary {
                payload_base64: STANDARD.encode(start),
                truncated,
            },
        }
    }

    /// The bytes of its fields in the JSON of an event, with the comma that precedes them. No
    /// other part can equal them, because only `truncated` has that name and a Boolean value.
    fn range_in(&self, event: &[u8]) -> Range<usize> {
        let object = json(self);
        let fields = &object[1..object.len() - 1];
        let start = event.windows(fields.len()).position(|it| it == fields);
        let start = start.expect("the event has this preview");
        start - 1..start + fields.len()
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings, numbers and maps with string keys")
}
