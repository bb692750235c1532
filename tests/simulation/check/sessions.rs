//! Session Present, session expiry, and what a node without a quorum answers.

use super::Found;
use crate::plan::{Leave, Profile};
use crate::record::{Connection, Record, Span, Trouble};
use crate::story::count;

pub(super) fn are_present(record: &Record, found: &mut Found) {
    for it in record.connections.iter().filter(|it| it.span.is_answered()) {
        if expected(record, it).is_some_and(|expected| expected != it.session_present) {
            let detail = format_args!(
                "device{} got {} at {:?}",
                it.device, it.session_present, it.span.answered.time
            );
            found.add("Session Present is accurate", detail);
        }
    }
}

/// `None` if both values are valid.
fn expected(record: &Record, this: &Connection) -> Option<bool> {
    let earlier = record
        .connections_of(this.device)
        .filter(|it| it.span.sent < this.span.sent);
    let Some(last) = earlier.clone().next_back().filter(|_| !this.clean_start) else {
        return Some(false);
    };
    let previous = earlier.clone().rfind(|it| it.span.is_answered())?;
    let mut restores = record.restores.iter();
    if restores.any(|it| {
        it.is_lossy
            && previous.span.sent < it.span.answered
            && it.span.answered < this.span.answered
    }) {
        return last.span.is_answered().then_some(false);
    }
    // An abandoned CONNECT with Clean Start may commit late, if its node has read it.
    let may_be_deleted = earlier
        .clone()
        .any(|it| it.clean_start && !it.span.is_answered() && !record.is_abandoned_unread(it))
        || record.may_be_signed_out(this.device, previous.span.sent, this.span.answered);
    let expiry_s = record.plan.profile(this.device).expiry_s;
    let is_calm = last.left.is_some() && !record.is_disturbed(last.ended, this.span.answered);
    if expiry_s == Profile::LASTING_S
        || (is_calm && this.span.answered < last.ended.plus_s(expiry_s))
    {
        return (!may_be_deleted).then_some(true);
    }
    let has_expired = last.left != Some(Leave::Vanish)
        && last.ended.plus_s(expiry_s + record.slack_s()) < this.span.sent;
    (is_calm && has_expired).then_some(false)
}

pub(super) fn a_minority_answers_nothing(record: &Record, found: &mut Found) {
    let is_isolated = |node, request: Span| {
        let mut isolations = record
            .faults
            .iter()
            .filter(|it| it.0 == Trouble::Isolated(node));
        isolations.any(|(_, it)| it.sent < request.sent && request.answered < it.answered)
    };
    let connects = record.connections.iter().map(|it| (it.node, it.span));
    let replicated = record
        .messages
        .iter()
        .filter(|it| it.is_replicated() && !record.may_be_dropped(it));
    // A subscriber's receipt also counts as an answer, and the publisher may retry on another node after it.
    let publishes = replicated.filter_map(|message| {
        let (device, last) = message.publisher?;
        let connections = record.connections[..=last].iter();
        let mut own = connections.filter(|it| it.device == device);
        let used = own.rfind(|it| it.span.answered < message.span.answered)?;
        if is_isolated(record.connections[last].node, message.span) {
            count("publish: a retry on a node that was isolated at the receipt");
        }
        Some((used.node, message.span))
    });
    for (node, request) in connects.chain(publishes) {
        if is_isolated(node, request) {
            let detail = format_args!("node{} did at {:?}", node + 1, request.answered.time);
            found.add("a node without a quorum acknowledges nothing", detail);
        }
    }
}
