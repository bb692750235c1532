//! Session Present, and wills.

use std::time::Duration;

use crate::plan::Plan;
use crate::record::{At, Connection, MessageId, Record, Violation};

/// How long a fault may keep a node from reading a DISCONNECT, or from answering, after it has ended.
const RECOVERY: Duration = Duration::from_secs(15);

pub(super) fn are_present(record: &Record, plan: &Plan, found: &mut Vec<Violation>) {
    for (index, it) in record
        .connections
        .iter()
        .enumerate()
        .filter(|it| it.1.span.is_answered())
    {
        let earlier = record.connections[..index]
            .iter()
            .filter(|other| other.device == it.device);
        let is_persistent = plan
            .devices
            .get(it.device)
            .is_none_or(|it| it.is_persistent);
        let may = is_persistent && !it.clean_start && earlier.clone().next().is_some();
        // An abandoned CONNECT with Clean Start may commit late.
        let must = may
            && earlier.clone().any(|it| it.span.is_answered())
            && !earlier
                .clone()
                .any(|it| it.clean_start && !it.span.is_answered());
        if (it.session_present && !may) || (!it.session_present && must) {
            let detail = format_args!(
                "device{} got {} at {:?}",
                it.device, it.session_present, it.span.answered.time
            );
            found.push(Violation::new("Session Present is accurate", detail));
        }
    }
}

/// The check for duplicates covers a will that is published twice.
pub(super) fn no_undue_will(record: &Record, plan: &Plan, found: &mut Vec<Violation>) {
    for (connection, will) in wills(record) {
        let is_undue = match connection.ended {
            At::NEVER => true,
            ended => connection.sent_disconnect && !is_disturbed(record, ended),
        };
        if is_undue && is_published(record, plan, will) {
            found.push(Violation::new(
                "a will is published only when it is due",
                will,
            ));
        }
    }
}

pub(super) fn due_wills_are_published(record: &Record, plan: &Plan, found: &mut Vec<Violation>) {
    let audited = record
        .sessions
        .iter()
        .filter(|it| it.device == plan.devices.len());
    let audited = audited
        .flat_map(|it| &it.subscriptions)
        .map(|it| it.span.answered)
        .min();
    for (it, will) in wills(record) {
        let is_due = it.span.is_answered() && it.ended != At::NEVER && !it.sent_disconnect;
        if is_due && audited < Some(it.ended) && !is_published(record, plan, will) {
            found.push(Violation::new("a due will is published", will));
        }
    }
}

fn wills(record: &Record) -> impl Iterator<Item = (&Connection, MessageId)> {
    record
        .connections
        .iter()
        .filter_map(|it| Some((it, it.will?)))
}

/// The device after those of the plan subscribes to everything.
fn is_published(record: &Record, plan: &Plan, will: MessageId) -> bool {
    let audit = record
        .sessions
        .iter()
        .filter(|it| it.device == plan.devices.len());
    audit
        .flat_map(|it| &it.deliveries)
        .any(|it| it.message == will)
}

fn is_disturbed(record: &Record, at: At) -> bool {
    let mut faults = record.faults.iter();
    faults.any(|it| {
        it.sent.time < at.time + Duration::from_secs(1) && at.time < it.answered.time + RECOVERY
    })
}
