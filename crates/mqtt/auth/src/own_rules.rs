//! Parses the ACL in a token or in a response of the HTTP authenticator. Both of EMQX's forms are read: a list of rules, and an object with
//! the topic lists `pub`, `sub` and `all`. The action `history` is our addition to both.
//!
//! Whatever is not understood makes the whole ACL invalid, because skipping it could drop a deny or widen an allow.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use magpie_access::{Action, Effect, Modes, OwnRule, OwnRules, Pattern, Period, Subject};
use magpie_codec::QoS;
use serde_json::{Map, Value};

/// The most topics in the ACL of one client: ten for each of 200 groups. An ACL check goes through all of them.
const RULES_MAX: usize = 2048;

const TOO_MANY: &str = "the client's ACL has more than 2048 rules";
const NO_ACL: &str = "the client's ACL is neither a list of rules nor an object with the lists pub, sub, all and history";
const UNKNOWN_FIELD: &str = "a rule in the client's ACL has an unknown field";
const REPEATED_FIELD: &str = "a rule in the client's ACL has two fields with the same meaning";
const BAD_PERMISSION: &str = "a rule in the client's ACL has a permission other than allow or deny";
const BAD_ACTION: &str =
    "a rule in the client's ACL has an action other than publish, subscribe, all or history";
const BAD_TOPIC: &str = "a rule in the client's ACL has no valid topic filter";
const BAD_PLACEHOLDER: &str =
    "a rule in the client's ACL has a placeholder other than ${username} or ${clientid}";
const BAD_QOS: &str = "a rule in the client's ACL has a qos other than 0, 1, 2 or a list of these";
const BAD_RETAIN: &str = "a rule in the client's ACL has a retain other than true, false or all";
const BAD_TIME: &str = "a rule in the client's ACL has a from or until that is neither Unix time in seconds nor an RFC 3339 time";
const BAD_CONDITION: &str = "a rule in the client's ACL has a condition that does not apply to it: from and until need an allow of history, and history takes no qos or retain";

/// A higher number is a time in milliseconds. Read as seconds, it would make `until` unlimited.
const SECONDS_MAX: u64 = 100_000_000_000;

/// Why an ACL is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{why}: {detail}")]
pub(crate) struct Invalid {
    /// The reason, for the audit log.
    pub(crate) why: &'static str,
    /// The offending field or value.
    pub(crate) detail: String,
}

/// Parses the ACL of `subject`. `null` is the same as no ACL.
///
/// # Errors
/// The first thing in it that is invalid.
pub(crate) fn parse(
    acl: Option<&Value>,
    subject: &Subject,
) -> Result<Option<Arc<OwnRules>>, Invalid> {
    let entries: Result<Vec<_>, _> = match acl {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::Array(rules)) => rules.iter().map(Entry::from_rule).collect(),
        Some(Value::Object(lists)) => lists.iter().map(Entry::from_list).collect(),
        Some(other) => Err(Invalid::new(NO_ACL, other)),
    };
    let entries = entries?;
    let count: usize = entries.iter().map(|entry| entry.topics.len()).sum();
    if count > RULES_MAX {
        return Err(Invalid::new(TOO_MANY, count));
    }
    let mut rules = Vec::with_capacity(count);
    for entry in &entries {
        for topic in entry.topics {
            let rule = entry.rule(topic)?;
            rules.extend(spelled_out(&rule, subject)?);
            rules.push(rule);
        }
    }
    Ok(Some(Arc::new(OwnRules {
        rules,
        // EMQX denies whatever the object form does not list, and consults no other rules.
        is_exhaustive: acl.is_some_and(Value::is_object),
    })))
}

/// Rewrites EMQX's placeholders as `%u` and `%c`. `None` if the topic has any other placeholder.
pub(crate) fn normalize_placeholders(topic: &str) -> Option<String> {
    let topic = topic
        .replace("${username}", "%u")
        .replace("${clientid}", "%c");
    (!topic.contains("${")).then_some(topic)
}

/// A rule as it is written, with one or more topics.
struct Entry<'a> {
    effect: Effect,
    action: Action,
    modes: Modes,
    period: Period,
    topics: &'a [Value],
}

impl<'a> Entry<'a> {
    fn from_rule(rule: &'a Value) -> Result<Self, Invalid> {
        const FIELDS: [&str; 10] = [
            "permission",
            "effect",
            "action",
            "topic",
            "pattern",
            "topics",
            "qos",
            "retain",
            "from",
            "until",
        ];
        let fields = rule.as_object().ok_or_else(|| Invalid::new(NO_ACL, rule))?;
        if let Some(unknown) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
            return Err(Invalid::new(UNKNOWN_FIELD, unknown));
        }
        let topics = match one_of(fields, &["topic", "pattern", "topics"])? {
            Some(Value::Array(topics)) if !topics.is_empty() => topics.as_slice(),
            Some(topic) => std::slice::from_ref(topic),
            None => return Err(Invalid::new(BAD_TOPIC, rule)),
        };
        let permission = one_of(fields, &["permission", "effect"])?;
        let qos = field(fields.get("qos"), qos, BAD_QOS)?;
        let retain = field(fields.get("retain"), retain, BAD_RETAIN)?;
        let action = field(fields.get("action"), |it| action(it.as_str()?), BAD_ACTION)?;
        let time = |name| {
            field(
                fields.get(name).filter(|it| !it.is_null()),
                time_ms,
                BAD_TIME,
            )
        };
        let entry = Self {
            effect: field(permission, effect, BAD_PERMISSION)?.unwrap_or(Effect::Allow),
            action: action.unwrap_or(Action::All),
            modes: qos.unwrap_or(Modes::ALL) & retain.unwrap_or(Modes::ALL),
            period: Period {
                from_ms: time("from")?.unwrap_or(Period::ALWAYS.from_ms),
                until_ms: time("until")?.unwrap_or(Period::ALWAYS.until_ms),
            },
            topics,
        };
        let is_history = entry.action == Action::History;
        let takes_period = is_history && entry.effect == Effect::Allow;
        if (is_history && entry.modes != Modes::ALL)
            || (!takes_period && entry.period != Period::ALWAYS)
        {
            return Err(Invalid::new(BAD_CONDITION, rule));
        }
        Ok(entry)
    }

    fn from_list((name, topics): (&String, &'a Value)) -> Result<Self, Invalid> {
        let invalid = || Invalid::new(NO_ACL, name);
        Ok(Self {
            effect: Effect::Allow,
            action: action(name).ok_or_else(invalid)?,
            modes: Modes::ALL,
            period: Period::ALWAYS,
            topics: match topics {
                Value::Array(topics) => topics.as_slice(),
                Value::Null => &[],
                _ => return Err(invalid()),
            },
        })
    }

    fn rule(&self, topic: &Value) -> Result<OwnRule, Invalid> {
        let text = topic
            .as_str()
            .ok_or_else(|| Invalid::new(BAD_TOPIC, topic))?;
        let exact = text.strip_prefix("eq ");
        let pattern = match exact {
            Some(exact) => Pattern::verbatim(exact),
            None => normalize_placeholders(text)
                .ok_or_else(|| Invalid::new(BAD_PLACEHOLDER, topic))?
                .try_into(),
        };
        Ok(OwnRule {
            effect: self.effect,
            action: self.action,
            pattern: pattern
                .map_err(|error| Invalid::new(BAD_TOPIC, format!("{topic}: {error}")))?,
            is_exact: exact.is_some(),
            modes: self.modes,
            period: self.period,
        })
    }
}

/// A placeholder matches one level, so it matches nothing for a name such as `a/b`. That is safe for an allow. A deny needs a second rule
/// with the name written out.
fn spelled_out(rule: &OwnRule, subject: &Subject) -> Result<Option<OwnRule>, Invalid> {
    if rule.effect == Effect::Allow || rule.pattern.is_safe(subject) {
        return Ok(None);
    }
    let Some(filled) = rule.pattern.filled(subject) else {
        return Ok(None);
    };
    let pattern = Pattern::verbatim(&filled).map_err(|error| Invalid::new(BAD_TOPIC, error))?;
    Ok(Some(OwnRule { pattern, ..*rule }))
}

/// The value of a field that has several names.
fn one_of<'a>(
    fields: &'a Map<String, Value>,
    names: &[&str],
) -> Result<Option<&'a Value>, Invalid> {
    let mut values = names.iter().filter_map(|name| fields.get(*name));
    match (values.next(), values.next()) {
        (value, None) => Ok(value),
        (_, Some(_)) => Err(Invalid::new(REPEATED_FIELD, names.join(", "))),
    }
}

/// Parses an optional field.
fn field<T>(
    value: Option<&Value>,
    parse: fn(&Value) -> Option<T>,
    why: &'static str,
) -> Result<Option<T>, Invalid> {
    let parsed = value.map(|value| parse(value).ok_or_else(|| Invalid::new(why, value)));
    parsed.transpose()
}

fn effect(value: &Value) -> Option<Effect> {
    match value.as_str()? {
        "allow" => Some(Effect::Allow),
        "deny" => Some(Effect::Deny),
        _ => None,
    }
}

fn action(name: &str) -> Option<Action> {
    match name {
        "publish" | "pub" => Some(Action::Publish),
        "subscribe" | "sub" => Some(Action::Subscribe),
        "all" => Some(Action::All),
        "history" => Some(Action::History),
        _ => None,
    }
}

/// Reads `1`, `[0, 1]` or `"0,1"`. An empty list is invalid: it could mean no QoS or every QoS.
fn qos(value: &Value) -> Option<Modes> {
    let level = |text: &str| QoS::from_u8(text.trim().parse().ok()?).map(Modes::with_qos);
    let add = |modes, more: Option<Modes>| Some(modes | more?);
    match value {
        Value::Null => Some(Modes::ALL),
        Value::Number(number) => level(&number.to_string()),
        Value::String(text) => text.split(',').map(level).try_fold(Modes::NONE, add),
        Value::Array(all) if !all.is_empty() && !all.contains(&Value::Null) => {
            all.iter().map(qos).try_fold(Modes::NONE, add)
        }
        _ => None,
    }
}

/// Reads a boolean, also as a number or a string, or `"all"`.
fn retain(value: &Value) -> Option<Modes> {
    match value.to_string().trim_matches('"') {
        "true" | "1" => Some(Modes::with_retain(true)),
        "false" | "0" => Some(Modes::with_retain(false)),
        "all" | "null" => Some(Modes::ALL),
        _ => None,
    }
}

/// Reads Unix time in seconds, as in the claim `exp`, or an RFC 3339 time.
fn time_ms(value: &Value) -> Option<u64> {
    let time = match value {
        Value::Number(seconds) => {
            let since_epoch = Duration::try_from_secs_f64(seconds.as_f64()?).ok();
            let since_epoch = since_epoch.filter(|it| it.as_secs() < SECONDS_MAX)?;
            // The nearest millisecond, because a fraction such as .123 has no exact binary form.
            Timestamp::UNIX_EPOCH + since_epoch + Duration::from_micros(500)
        }
        _ => value.as_str()?.parse().ok()?,
    };
    u64::try_from(time.as_millisecond()).ok()
}

impl Invalid {
    fn new(why: &'static str, detail: impl std::fmt::Display) -> Self {
        let detail = detail.to_string();
        Self { why, detail }
    }
}

#[cfg(test)]
mod tests;
