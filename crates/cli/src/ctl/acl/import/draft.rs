//! A rule while it is translated. It matches everything that the original matched, and records why it matches more.

use anyhow::bail;
use magpie_access::{Action, Effect, Pattern, Rule, Who};

use super::{Becomes, Line};
use crate::ctl::import::Place;

/// Replaces a wildcard that EMQX compares literally. A subscription is refused if a deny rule matches any of its topics, so denying one
/// unused topic refuses the wildcard filter and spares the narrower ones.
const UNUSED_LEVEL: &str = "(wildcard)";

#[derive(Clone)]
pub(super) struct Draft {
    pub(super) effect: Effect,
    pub(super) action: Action,
    pub(super) who: Who,
    pub(super) pattern: String,
    /// The conditions of the original that cannot be expressed.
    dropped: Vec<String>,
}

impl Draft {
    /// Starts with a rule for all clients, actions and topics.
    pub(super) fn new(effect: Effect) -> Self {
        Self {
            effect,
            action: Action::All,
            who: Who::Everybody,
            pattern: "#".to_owned(),
            dropped: Vec::new(),
        }
    }

    /// Records a condition that a rule cannot express.
    pub(super) fn drop_condition(&mut self, condition: impl Into<String>) {
        let condition = condition.into();
        if !self.dropped.contains(&condition) {
            self.dropped.push(condition);
        }
    }

    /// Restricts the rule to some clients. A rule has one subject: users are kept, since clients choose their ids.
    pub(super) fn restrict(&mut self, who: Who) {
        if self.who != Who::Everybody && self.who != who {
            self.drop_condition("a combination of names");
        }
        let rank = |who: &Who| match who {
            Who::Everybody => 0,
            Who::ClientPrefix(_) => 1,
            Who::Client(_) => 2,
            Who::UserPrefix(_) => 3,
            Who::User(_) | Who::Anonymous => 4,
        };
        if rank(&who) > rank(&self.who) {
            self.who = who;
        }
    }

    /// Sets a topic filter in which `%u` and `%c` are ordinary characters.
    pub(super) fn set_filter(&mut self, filter: &str) {
        self.set_levels(filter, Self::literal_level);
    }

    /// Sets a topic of EMQX: a filter with placeholders, or `eq ` and a text that is compared literally.
    pub(super) fn set_emqx_topic(&mut self, topic: &str) {
        match topic.strip_prefix("eq ") {
            Some(text) => self.set_levels(text, |draft, level| match level {
                "+" | "#" => {
                    draft.drop_condition("a literal wildcard (eq)");
                    UNUSED_LEVEL.to_owned()
                }
                _ => draft.literal_level(level),
            }),
            None => self.set_levels(topic, Self::emqx_level),
        }
    }

    /// Sets a pattern of VerneMQ, whose placeholders fill a whole level.
    pub(super) fn set_vernemq_pattern(&mut self, pattern: &str) {
        self.set_levels(pattern, |draft, level| match level {
            "%u" | "%c" => level.to_owned(),
            _ => draft.literal_level(level),
        });
    }

    fn set_levels(&mut self, topic: &str, convert: impl Fn(&mut Self, &str) -> String) {
        let levels: Vec<String> = topic.split('/').map(|it| convert(self, it)).collect();
        self.pattern = levels.join("/");
    }

    fn literal_level(&mut self, level: &str) -> String {
        if level.contains("%u") || level.contains("%c") {
            self.drop_condition("a literal %u or %c");
            return "+".to_owned();
        }
        level.to_owned()
    }

    fn emqx_level(&mut self, level: &str) -> String {
        // The placeholders of EMQX 4, which fill a whole level.
        if level == "%u" || level == "%c" {
            return level.to_owned();
        }
        let level = self.literal_level(level);
        let level = level
            .replace("${username}", "%u")
            .replace("${clientid}", "%c");
        if level.contains("${") {
            self.drop_condition("a placeholder other than ${username} and ${clientid}");
            return "+".to_owned();
        }
        level
    }

    /// An allow rule that matches more than the original is left out. Such a deny rule is kept.
    ///
    /// # Errors
    /// A deny rule has an invalid name or topic, so that what it denies is unknown.
    pub(super) fn finish(self, place: Place, text: String) -> anyhow::Result<Line> {
        let dropped = self.dropped.join(" or ");
        let why = (!dropped.is_empty()).then(|| format!("a rule cannot express {dropped}"));
        match (self.effect, self.rule(), why) {
            (Effect::Deny, Err(error), _) => {
                bail!("{place}: this deny rule is invalid ({error}); correct or remove it")
            }
            (Effect::Allow, Err(error), _) => Ok(Line::left_out(place, text, error.to_string())),
            (Effect::Allow, _, Some(why)) => Ok(Line::left_out(place, text, why)),
            (_, Ok(rule), stricter) => Ok(Line {
                place,
                text,
                becomes: Becomes::Rule(rule),
                stricter,
                is_redundant: false,
            }),
        }
    }

    fn rule(&self) -> Result<Rule, magpie_access::Error> {
        Ok(Rule {
            effect: self.effect,
            action: self.action,
            // Parsing validates the name.
            who: self.who.to_string().parse()?,
            pattern: Pattern::try_from(self.pattern.as_str())?,
        })
    }
}
