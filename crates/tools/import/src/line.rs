//! Parses one line of the input, and checks all that does not depend on other lines.

mod dumped;
mod fields;

use std::borrow::Cow;

use crate::rules::QUOTA_OF_CHATS;
use magpie_codec::{
    ERASED_PROPERTY, ID_PROPERTY, MENTION_PROPERTY, MENTIONS_MAX, MessageProperties,
    QUIET_PROPERTY, QoS, SENDER_PROPERTY, TIME_PROPERTY, Text, TopicFilter, TopicName,
    UserProperties,
};
use magpie_state::control::ROUTE_LIMITS;
use magpie_state::{
    Archived, HistoryRule, MembershipOptions, MembershipTexts, OpaqueText, Restrictions,
    TopicMembership, VisibleHistory,
};

use crate::findings::Origin;
use crate::members::{Bookmark, Membership};
use crate::record::{Draft, Link};
use fields::{Fields, Parsed, Value};

/// The highest value of `session.max_packet_size`.
const BODY_BYTES_MAX: usize = 8 << 20;
const TOO_LARGE: &str = "the message is larger than 8 MiB: store its content elsewhere";
/// Clients trust these user properties, because only the broker writes them.
const RESERVED: [&str; 6] = [
    ID_PROPERTY,
    TIME_PROPERTY,
    SENDER_PROPERTY,
    ERASED_PROPERTY,
    Link::Edit.property(),
    Link::Delete.property(),
];

pub(crate) enum Line<'a> {
    Empty,
    /// It has no id and no time of creation yet. A budget of 0 is left to the import.
    Rule(HistoryRule),
    Message(Message<'a>),
    Membership(Membership<'a>),
    /// A dump's notice that its cluster had lost messages.
    Gap,
}

/// Owns the fields of a [`Draft`].
pub(crate) struct Message<'a> {
    topic: TopicName,
    id: Cow<'a, str>,
    link: Option<(Link, Cow<'a, str>)>,
    is_dumped: bool,
    time_ms: u64,
    sender: Cow<'a, str>,
    flags: u8,
    body: Vec<u8>,
}

impl<'a> Line<'a> {
    /// Times after `latest_ms` are in the future.
    pub(crate) fn parse(line: &'a [u8], latest_ms: u64) -> Parsed<Self> {
        let line = str::from_utf8(line).map_err(|_| "it is not UTF-8: convert the file")?;
        // Concatenated files have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}').trim_ascii();
        if line.is_empty() {
            return Ok(Self::Empty);
        }
        if !line.starts_with('{') {
            return Err("expected one JSON object on each line; psql needs -qAt for that".into());
        }
        let mut fields = Fields::parse(line).map_err(|error| explain_syntax(line, &error))??;
        let kind = fields.required("type", Value::name)?;
        let parsed = match &*kind {
            "rule" => Self::Rule(rule(&mut fields)?),
            "message" => Self::Message(message(&mut fields, latest_ms)?),
            "membership" => Self::Membership(membership(&mut fields, latest_ms)?),
            "gap" => return Ok(Self::Gap),
            _ => {
                return Err(format!(
                    "\"type\" is {kind:?}: expected rule, message or membership"
                ));
            }
        };
        fields.finish(&kind)?;
        Ok(parsed)
    }
}

impl Message<'_> {
    pub(crate) fn draft(&self, origin: Origin) -> Draft<'_> {
        Draft {
            origin,
            topic: self.topic.as_str(),
            id: &self.id,
            link: self.link.as_ref().map(|(link, target)| (*link, &**target)),
            is_dumped: self.is_dumped,
            time_ms: self.time_ms,
            sender: self.sender.as_bytes(),
            flags: self.flags,
            body: &self.body,
        }
    }
}

fn explain_syntax(line: &str, error: &serde_json::Error) -> String {
    let hint = if error.is_eof() {
        "; each object must be on one line"
    } else if line.contains(r#"\\""#) {
        "; PostgreSQL's COPY doubles backslashes, so export with psql -At"
    } else {
        ""
    };
    let error = error.to_string().replace(" line 1", "");
    format!("invalid JSON: {error}{hint}")
}

fn rule(fields: &mut Fields<'_>) -> Parsed<HistoryRule> {
    let seconds = |min| move |it: Value<'_>| it.number(min..=HistoryRule::PERIOD_S_MAX);
    let budget = |it: Value<'_>| it.number(HistoryRule::BUDGETS);
    let quota = |it: Value<'_>| it.number(0..=0).or_else(|_| it.number(HistoryRule::QUOTAS));
    let has_chats = fields.optional("chats", Value::flag)? == Some(true);
    let (window_s, no_quota) = match has_chats {
        true => (HistoryRule::CHAT_EDIT_WINDOW_S, QUOTA_OF_CHATS),
        false => (0, 0),
    };
    Ok(HistoryRule {
        has_chats,
        id: 0,
        created_ms: 0,
        filter: fields.required("filter", |it| HistoryRule::parse_filter(&it.word()?))?,
        retention_s: fields.required("for_s", seconds(1))?,
        bytes_max: fields.optional("bytes_max", budget)?.unwrap_or(0),
        edit_within_s: fields
            .optional("edit_within_s", seconds(0))?
            .unwrap_or(window_s),
        announces_erasures: fields
            .optional("announce_erasures", Value::flag)?
            .unwrap_or(has_chats),
        stores_qos0: fields.optional("qos0", Value::flag)? == Some(true),
        user_bytes_per_day: fields
            .optional("user_bytes_per_day", quota)?
            .unwrap_or(no_quota),
        restrictions: Restrictions {
            only_stored: fields
                .optional("only_stored", Value::flag)?
                .unwrap_or(has_chats),
            expiry_intervals_s: fields
                .optional("expiry_intervals_s", intervals)?
                .unwrap_or_default(),
        },
    })
}

fn intervals(list: Value<'_>) -> Parsed<Vec<u32>> {
    let mut intervals_s = Vec::new();
    list.for_each_element(|it| {
        intervals_s.push(it.number(1..=u32::MAX.into())? as u32);
        Ok(())
    })?;
    Restrictions::parse_intervals(intervals_s)
}

fn message<'a>(fields: &mut Fields<'a>, latest_ms: u64) -> Parsed<Message<'a>> {
    let is_dumped = dumped::is_message(fields);
    fields.trust_units(is_dumped);
    let topic = fields.required("topic", Value::checked)?;
    let id = fields.optional("id", Value::name)?.unwrap_or_default();
    let time_ms = fields.time(["time", "time_ms"], latest_ms)?;
    let sender = fields.optional("sender", sender)?.unwrap_or_default();
    let payload = fields.bytes(["payload", "payload_base64"])?;
    let mut link = None;
    for kind in Link::ALL {
        if let Some(target) = fields.optional(kind.field(), Value::name)?
            && link.replace((kind, target)).is_some()
        {
            return Err(
                "give only one of edits, deletes, replies_to, reacts_to and event_target".into(),
            );
        }
    }
    let mut properties = properties(fields)?;
    if matches!(link, Some((Link::Reaction, _))) && !properties.is_quiet() {
        let quiet = [QUIET_PROPERTY, "1"].map(Text::from_static);
        properties.user_properties.push(quiet.into());
    }
    let retain = fields.optional("retain", Value::flag)? == Some(true);
    let is_amendment = (link.as_ref()).is_some_and(|(kind, _)| kind.amendment().is_some());
    let (flags, body) = Archived::encode(
        qos(fields, is_amendment.into())?,
        retain,
        &properties,
        &payload.unwrap_or_default(),
    );
    if body.len() > BODY_BYTES_MAX {
        return Err(TOO_LARGE.into());
    }
    Ok(Message {
        topic,
        id,
        link,
        is_dumped,
        time_ms: time_ms.ok_or("\"time\" or \"time_ms\" is missing")?,
        sender,
        flags,
        body,
    })
}

/// A token or an HTTP authenticator can give a client any user name that MQTT allows.
fn sender(value: Value<'_>) -> Parsed<Cow<'_, str>> {
    let name = value.word()?;
    if name.is_empty() || name.contains('\0') {
        return Err("expected a name without U+0000; null stands for none".into());
    }
    Ok(name)
}

fn properties(fields: &mut Fields<'_>) -> Parsed<MessageProperties> {
    let own = fields.optional("user_properties", user_properties)?;
    let mentions = fields.optional("mentions", mentions)?;
    let expiry_s = fields.optional("expiry_s", |it| it.number(0..=u32::MAX.into()))?;
    let correlation = fields.bytes(["correlation_data", "correlation_data_base64"])?;
    if correlation
        .as_ref()
        .is_some_and(|it| it.len() > Text::BYTES_MAX)
    {
        return Err("the correlation data is longer than 65,535 bytes".into());
    }
    Ok(MessageProperties {
        expiry_interval_s: expiry_s.map(|it| it as u32),
        content_type: fields.optional("content_type", Value::checked)?,
        response_topic: fields.optional("response_topic", Value::checked)?,
        correlation_data: correlation.map(|it| it.into_owned().into()),
        user_properties: own.into_iter().chain(mentions).flatten().collect(),
        ..MessageProperties::default()
    })
}

fn user_properties(value: Value<'_>) -> Parsed<UserProperties> {
    let text = |it: &str| Text::try_from(it).map_err(|error| error.to_string());
    let mut pairs = UserProperties::default();
    let mut bytes = 0;
    value.for_each_pair(|name, value| {
        if RESERVED.contains(&name) {
            return Err(format!("{name} is reserved for the broker"));
        }
        let value = value.text()?;
        // Each text is stored with its length.
        bytes += name.len() + value.len() + 2 * size_of::<u16>();
        if bytes > BODY_BYTES_MAX {
            return Err(TOO_LARGE.into());
        }
        pairs.push((text(name)?, text(&value)?));
        Ok(())
    })?;
    Ok(pairs)
}

fn mentions(value: Value<'_>) -> Parsed<UserProperties> {
    let mut pairs = UserProperties::default();
    value.for_each_element(|user| {
        if pairs.len() == MENTIONS_MAX {
            return Err(format!("expected at most {MENTIONS_MAX} users"));
        }
        pairs.push((Text::from_static(MENTION_PROPERTY), user.checked()?));
        Ok(())
    })?;
    Ok(pairs)
}

fn membership<'a>(fields: &mut Fields<'a>, latest_ms: u64) -> Parsed<Membership<'a>> {
    let is_dumped = dumped::is_membership(fields);
    fields.trust_units(is_dumped);
    let user = fields.required("user", Value::name)?;
    let filter = fields.required("filter", group_filter)?;
    let history = fields.optional("history", |it| match &*it.text()? {
        "joined" => Ok(VisibleHistory::Joined),
        "all" => Ok(VisibleHistory::All),
        "none" => Ok(VisibleHistory::None),
        _ => Err("expected joined, all or none".into()),
    })?;
    let options = MembershipOptions {
        qos: qos(fields, 0)?,
        may_publish: fields.optional("publish", Value::flag)? == Some(true),
        history: history.unwrap_or(VisibleHistory::Joined),
        receipts: fields.optional("receipts", Value::flag)? == Some(true),
    };
    let mut ids = Vec::new();
    for bookmark in Bookmark::ALL {
        let id = fields.optional(bookmark.field(), Value::name)?;
        ids.extend(id.map(|id| (bookmark, id)));
    }
    let membership = Membership {
        user,
        filter,
        options,
        ids,
        joined_ms: fields.time(["joined_at", "joined_at_ms"], latest_ms)?,
        read_ms: fields.time(["read_at", "read_at_ms"], latest_ms)?,
        cleared_ms: fields.time(["cleared_at", "cleared_at_ms"], latest_ms)?,
        muted_until_ms: fields.time(["muted_until", "muted_until_ms"], u64::MAX)?,
        texts: MembershipTexts {
            data: fields.optional("data", opaque_text)?,
            private: fields.optional("private", opaque_text)?,
        },
        is_dumped,
    };
    let times = [
        membership.read_ms,
        membership.cleared_ms,
        membership.muted_until_ms,
    ];
    let has_marker = !membership.ids.is_empty() || times.iter().any(|it| *it > Some(0));
    if has_marker && !membership.filter.is_exact() {
        return Err("a filter with a wildcard takes no message ids, markers or mutes".into());
    }
    if membership.texts.private.is_some() && !membership.filter.is_exact() {
        return Err("a filter with a wildcard takes no \"private\"".into());
    }
    Ok(membership)
}

/// A JSON column of the source becomes its text.
fn opaque_text(value: Value<'_>) -> Parsed<OpaqueText> {
    OpaqueText::try_from(&*value.text()?).map_err(|error| format!("it {error}"))
}

fn group_filter(value: Value<'_>) -> Parsed<TopicFilter> {
    let filter = TopicMembership::parse_filter(&value.word()?)?;
    let levels_max = ROUTE_LIMITS.levels_max;
    if filter.levels().count() > levels_max {
        return Err(format!("it has more than {levels_max} levels"));
    }
    Ok(filter)
}

fn qos(fields: &mut Fields<'_>, lowest: u64) -> Parsed<QoS> {
    let number = fields.optional("qos", |it| it.number(lowest..=2))?;
    let qos = number.and_then(|it| QoS::from_u8(it as u8));
    Ok(qos.unwrap_or(QoS::AtLeastOnce))
}
