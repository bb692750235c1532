//! Dumps, with each page from any node. A dump is recorded as the reads of history and the member
//! lists that it amounts to, so all checks of those apply.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::api::Request;
use super::backend::begin_read;
use super::token::user_name;
use crate::plan::{Dumped, GROUPS, OPEN_CHATS, USERS};
use crate::record::{At, HistoryRead, MemberList, Record, Span};
use crate::story::{count, kind};
use crate::world::World;

/// With tiny pages and slow links, a dump could outlast the run.
const ABANDONED_AFTER_S: u32 = 30;

struct Dump {
    of: Dumped,
    span: Span,
    lines: Vec<Value>,
    has_gap: bool,
    complete_from_ms: u64,
}

pub(super) async fn dump(world: &World, of: Dumped, limit: u32) {
    if let Some(dump) = Dump::take(world, of, limit).await {
        count(format_args!("dump: {}", kind(&dump.of)));
        let record = &mut world.record.borrow_mut();
        dump.check_lines(record);
        dump.record_members(record);
        dump.record_messages(record);
    }
}

impl Dump {
    async fn take(world: &World, of: Dumped, limit: u32) -> Option<Self> {
        let mut dump = Self {
            of,
            span: Span::begin(),
            lines: Vec::new(),
            has_gap: false,
            complete_from_ms: 0,
        };
        let mut body =
            json!({"user": dump.user().map(user_name), "topic": dump.topic(), "limit": limit});
        body["all"] = json!(body["user"].is_null() && body["topic"].is_null());
        while At::now() < dump.span.sent.plus_s(ABANDONED_AFTER_S) {
            let request = Request::new("POST", "dump").with(body.clone());
            let Some(mut page) = request.accepting(&[400]).attempt(world).await else {
                continue;
            };
            let Value::Array(lines) = page["lines"].take() else {
                let mut record = world.record.borrow_mut();
                if !record.restores.iter().any(|it| it.span.overlaps(dump.span)) {
                    record.violate("only a restore ends a dump", page);
                }
                return None;
            };
            dump.lines.extend(lines);
            dump.has_gap |= page["gap"] == true;
            let from_ms = page["complete_from_ms"].as_u64().expect("a page");
            dump.complete_from_ms = dump.complete_from_ms.max(from_ms);
            body["after"] = page["next"].take();
            if body["after"].is_null() {
                dump.span.end();
                return Some(dump);
            }
        }
        None
    }

    fn check_lines(&self, record: &mut Record) {
        let mut seen = BTreeSet::new();
        for line in self.lines.iter().filter(|it| it["type"] != "rule") {
            let (user, topic) = if line["type"] == "message" {
                (&line["sender"], &line["topic"])
            } else {
                (&line["user"], &line["filter"])
            };
            if self.user().is_some_and(|it| *user != user_name(it))
                || self.topic().is_some_and(|it| topic != it)
            {
                record.violate("a dump has only its subject", line);
            }
            if !seen.insert([user, topic, &line["id"]].map(Value::to_string)) {
                record.violate("a dump repeats no line", line);
            }
        }
    }

    fn record_members(&self, record: &mut Record) {
        for (group, (_, filter)) in GROUPS.into_iter().enumerate() {
            if self.topic().is_some_and(|it| it != filter) {
                continue;
            }
            let is_listed = |user: &usize| {
                let mut lines = self.lines.iter();
                lines.any(|it| it["filter"] == filter && it["user"] == user_name(*user))
            };
            record.member_lists.push(MemberList {
                span: self.span,
                group,
                users: (0..USERS).filter(is_listed).collect(),
                only_user: self.user(),
            });
        }
    }

    fn record_messages(&self, record: &mut Record) {
        // Without the rule, there is no history of which `complete_from_ms` could speak.
        if record.rule.possible_until(At::NEVER, Option::is_none) >= Some(self.span.sent) {
            return;
        }
        // The gap of a dump of all topics may be that of the sensors, which have their own check.
        let is_of_sensors = record.plan.has_sensors && self.topic().is_none();
        if self.has_gap && is_of_sensors {
            return;
        }
        let topics = OPEN_CHATS.into_iter().chain(GROUPS.map(|it| it.0));
        for topic in topics.filter(|topic| self.topic().is_none_or(|it| it == *topic)) {
            let lines = self.lines.iter().filter(|it| it["topic"] == topic);
            let payloads = lines.map(|it| it["payload"].as_str().unwrap_or_default());
            let messages = payloads
                .filter_map(|it| record.identify(it.as_bytes()))
                .collect();
            record.reads.push(HistoryRead {
                span: self.span,
                messages,
                only_sender: self.user(),
                is_partial: false,
                has_gap: self.has_gap,
                complete_from_ms: self.complete_from_ms,
                ..begin_read(topic, None)
            });
        }
    }

    const fn user(&self) -> Option<usize> {
        match self.of {
            Dumped::User(user) => Some(user),
            _ => None,
        }
    }

    fn topic(&self) -> Option<&str> {
        match &self.of {
            Dumped::Topic(topic) => Some(topic),
            _ => None,
        }
    }
}
