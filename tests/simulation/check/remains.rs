//! Deletes and edits keep their effect when they are erased, whether or not that is announced.

use super::{Found, matches};
use crate::plan::CHATS;
use crate::record::{Amended, Amendment, At, CacheReport, Erased, MessageId, Record};
use crate::workload::receiver::rejects;

pub(super) fn reach_a_cache(record: &Record, report: &CacheReport, found: &mut Found) {
    for (id, amendment) in lasting(record) {
        let original = amendment.original;
        let detail = format!("cache{}: {id} for {original}", report.user);
        // If history has dropped the delete, the device has learned of a gap.
        if amendment.deletes && report.cached.contains(&original) {
            found.add("a delete reaches every cache", detail);
        } else if !amendment.deletes
            && report.unedited.contains(&original)
            && record.keeps_all(record.message(original).span.sent, At::NEVER)
            && !record.may_be_erased(original, At::NEVER)
            && !may_be_reverted(record, original)
        {
            found.add("edited text does not return", detail);
        }
    }
}

pub(super) fn reach_the_sink(record: &Record, found: &mut Found) {
    if record.plan.sink.is_none() || record.plan.bridge.is_some() {
        return;
    }
    for (id, amendment) in lasting(record) {
        let original = record.message(amendment.original);
        // The delete of a scheduled message may name another id than its request did.
        if amendment.deletes
            && original.schedule.is_none()
            && matches(CHATS, &original.topic)
            && !rejects(&record.plan, id)
            && !record.sunk_deletes.contains(&amendment.id)
        {
            found.add("a delete reaches the sink", id);
        }
    }
}

/// The published edits and deletes that no restore, expiry or erasure of their topic has removed.
fn lasting(record: &Record) -> impl Iterator<Item = (MessageId, &Amendment)> {
    record.all_messages().filter_map(|(id, message)| {
        let amendment = message.amendment.as_ref()?;
        let original = record.message(amendment.original);
        let topic = Erased::Topic(message.topic.clone());
        let mut erasures = record.erasures.iter();
        let lasts = matches!(amendment.answer, Some((Amended::Published, _)))
            && original.copies_max == 1
            && !record.may_have_expired(original, At::NEVER)
            && !record.may_be_undone(message.span)
            && erasures.all(|it| it.0 != topic || it.1.precedes(message.span));
        lasts.then_some((id, amendment))
    })
}

/// Whether an edit of the message was erased by its id, which asks for the earlier version.
fn may_be_reverted(record: &Record, original: MessageId) -> bool {
    record.erasures.iter().any(|(erased, _)| {
        let Erased::Message(id) = erased else {
            return false;
        };
        let amendment = record.message(*id).amendment.as_ref();
        amendment.is_some_and(|it| it.original == original)
    })
}
