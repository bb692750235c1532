//! Checks the record against `docs/explanation/guarantees.md`. It shares no logic with the broker.
//!
//! For each reader and message it derives *must*, *may* or *must not*. A request without an answer may have taken effect, or not.

mod deliveries;
mod sessions;
mod stored;

use crate::plan::Plan;
use crate::record::{At, Message, MessageId, Record, Violation};

pub(crate) use stored::disks;

/// Finds events that must never happen.
pub(crate) fn safety(record: &Record, plan: &Plan) -> Vec<Violation> {
    let mut found = Vec::new();
    for session in &record.sessions {
        deliveries::are_allowed(record, session, &mut found);
        deliveries::are_unique(record, session, &mut found);
        deliveries::are_in_order(record, session, &mut found);
    }
    sessions::are_present(record, plan, &mut found);
    sessions::no_undue_will(record, plan, &mut found);
    stored::retained_are_current(record, &mut found);
    stored::history_is_complete(record, &mut found);
    stored::all_see_one_order(record, &mut found);
    found
}

/// Finds events that must happen, and have not yet.
pub(crate) fn liveness(record: &Record, plan: &Plan) -> Vec<Violation> {
    let mut found = Vec::new();
    for session in record.sessions.iter().filter(|it| !it.has_ended) {
        deliveries::are_complete(record, session, &mut found);
        stored::retained_are_delivered(record, session, &mut found);
    }
    deliveries::reach_the_group(record, &mut found);
    sessions::due_wills_are_published(record, plan, &mut found);
    if plan.has_sink {
        stored::sink_is_complete(record, &mut found);
    }
    found
}

pub(crate) fn matches(filter: &str, topic: &str) -> bool {
    let mut levels = topic.split('/');
    for wanted in filter.split('/') {
        match levels.next() {
            _ if wanted == "#" => return true,
            Some(level) if wanted == "+" || wanted == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

impl Message {
    /// After this moment no further copy of it can be stored. An earlier attempt may still be on its way when a retry is acknowledged.
    const fn settled(&self) -> At {
        match self.copies_max {
            1 => self.span.answered,
            _ => At::NEVER,
        }
    }
}

impl Record {
    fn message(&self, id: MessageId) -> &Message {
        &self.messages[id.0]
    }

    /// The acknowledged messages of a filter that no erasure can have covered by `until`.
    fn promised(&self, filter: &str, until: At) -> impl Iterator<Item = (MessageId, &Message)> {
        let all = (0..).map(MessageId).zip(&self.messages);
        all.filter(move |(_, it)| {
            it.span.is_answered() && matches(filter, &it.topic) && !self.may_be_erased(it, until)
        })
    }

    fn may_be_erased(&self, message: &Message, until: At) -> bool {
        let mut erasures = self.erasures.iter().filter(|it| it.0 == message.topic);
        erasures.any(|(_, it)| it.sent < until && !it.precedes(message.span))
    }

    /// From when on the message is certainly erased.
    fn erased(&self, message: &Message) -> At {
        let erasures = self.erasures.iter().filter(|it| it.0 == message.topic);
        let covering = erasures.filter(|(_, it)| message.settled() < it.sent);
        covering
            .map(|(_, it)| it.answered)
            .min()
            .unwrap_or(At::NEVER)
    }
}
