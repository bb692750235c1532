//! Devices that keep a copy of the chat: once one has caught up, it has what a fresh read gives.

use super::Found;
use crate::plan::CHAT;
use crate::record::{At, CacheReport, MessageId, Record, Span};

pub(super) fn equal_a_fresh_read(record: &Record, report: &CacheReport, found: &mut Found) {
    let mut violate = |guarantee, what: &dyn std::fmt::Display| {
        found.add(guarantee, format_args!("cache{}: {what}", report.user))
    };
    let is_settled = |id: &&MessageId| record.message(**id).span.answered < report.caught_up;
    for id in report
        .fresh_in_range
        .difference(&report.cached)
        .filter(is_settled)
    {
        // A copy that is stored twice may have been erased once.
        let message = record.message(*id);
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        if message.copies_max == 1 && !record.may_run_ahead(since) {
            violate("a cache misses no message", id);
        }
    }
    // A device removes these by its own clock.
    let may_age_out = |id: MessageId| {
        let message = record.message(id);
        record.may_have_expired(message, At::NEVER)
            || !record.keeps_all(message.span.sent, At::NEVER)
    };
    for id in report.cached.difference(&report.fresh) {
        if !may_age_out(*id)
            && (record.silent_erasures == 0 || !record.may_be_erased(*id, At::NEVER))
        {
            violate("a cache keeps no deleted or erased message", id);
        }
    }
    if report.was_reset && record.restores.is_empty() {
        violate("only a restore resets all chats", &"a list has reset");
    }
    let mut of_chat = record.all_messages().filter(|it| it.1.topic == CHAT);
    let has_only_records = record.silent_erasures == 0
        && !of_chat.any(|it| may_age_out(it.0) || it.1.schedule.is_some());
    let fields = [
        "topic",
        "joined",
        "scope",
        "read",
        "muted_until_ms",
        "publish",
        "data",
        "private",
        "latest",
        "unread",
        "mentions",
        "newest",
        "newest_edit",
    ];
    for field in &fields[..if has_only_records { fields.len() } else { 8 }] {
        let [cached, fresh] =
            [&report.rows.0, &report.rows.1].map(|row| row.as_ref().map(|it| &it[field]));
        // With a gap, `latest` is the id of no message.
        let has_gap = report.rows.0.as_ref().is_some_and(|it| it["gap"] == true);
        if cached != fresh && !(has_gap && *field == "latest") {
            violate(
                "a list with since tells each change",
                &format_args!("{field} is {cached:?}, and not {fresh:?}"),
            );
        }
    }
    if let Some((watched, fresh)) = report.members.as_ref().filter(|it| it.0 != it.1) {
        violate(
            "a watch tells each change of the members",
            &format_args!("{watched:?}, and not {fresh:?}"),
        );
    }
}
