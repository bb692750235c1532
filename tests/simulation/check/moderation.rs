//! The check before publish. That a refused retry was not stored follows from [`Message::copies_max`](crate::record::Message::copies_max).

use super::{Found, matches};
use crate::record::Record;

pub(super) fn is_not_bypassed(record: &Record, found: &mut Found) {
    let Some(filter) = record.plan.settings.get("publish_check.filters") else {
        return;
    };
    for (id, message) in record.all_messages() {
        let verdicts = &message.verdicts;
        let is_asked = verdicts.allowed + verdicts.denied + verdicts.failed > 0;
        let may_skip = record.plan.checks_fail_open()
            && (verdicts.failed > 0
                || record.is_disturbed(message.span.sent, message.span.answered));
        let broken = if message.is_by_backend || !matches(filter, &message.topic) {
            is_asked.then_some("only the chosen messages of clients are checked")
        } else if may_skip || !record.seen_unchanged.contains(&id) {
            None
        } else if verdicts.allowed == 0 {
            Some("no message bypasses the check")
        } else {
            verdicts
                .is_replaced
                .then_some("a replaced payload reaches nobody")
        };
        broken.into_iter().for_each(|it| found.add(it, id));
    }
}
