//! Checks the record against `docs/explanation/guarantees.md`, and the reference pages that it links. It shares no logic with the broker.
//!
//! For each reader and message it derives *must*, *may* or *must not*. A request without an answer may have taken effect, or not.

mod access;
mod amendments;
mod caches;
mod chats;
mod clocks;
mod deliveries;
mod disks;
mod facts;
mod history;
mod losses;
mod moderation;
mod order;
mod owed;
mod push;
mod remains;
mod retained;
mod sensors;
mod sessions;
mod wills;
mod withdrawals;
mod workers;

use std::fmt::Display;

use crate::record::{At, Delivery, Record, Session, Violation};
use crate::story::count;

pub(crate) use disks::{disks, leftovers};

/// Finds events that must never happen.
pub(crate) fn safety(record: &Record) -> Vec<Violation> {
    let mut found = Found::default();
    for session in &record.sessions {
        deliveries::are_allowed(record, session, &mut found);
        deliveries::are_unique(record, session, &mut found);
        access::is_enforced(record, session, &mut found);
        order::per_publisher(record, session, &mut found);
        retained::are_current(record, session, &mut found);
        history::notices_have_a_cause(record, session, &mut found);
        owed::precede_the_end_of_a_replay(record, session, &mut found);
        owed::only_running_replays_end(session, &mut found);
    }
    for read in &record.reads {
        history::is_complete(record, read, &mut found);
        history::has_nothing_else(record, read, &mut found);
        history::resumes_exactly(record, read, &mut found);
        access::covers_the_page(record, read, &mut found);
    }
    for view in &record.views {
        chats::list_is_accurate(record, view, &mut found);
    }
    for report in &record.caches {
        caches::equal_a_fresh_read(record, report, &mut found);
        remains::reach_a_cache(record, report, &mut found);
    }
    amendments::needless_deletes_leave_nothing(record, &mut found);
    amendments::no_edit_follows_a_delete(record, &mut found);
    amendments::edits_show_nothing_older(record, &mut found);
    amendments::are_answered_rightly(record, &mut found);
    amendments::none_is_early_or_denied(record, &mut found);
    moderation::is_not_bypassed(record, &mut found);
    chats::push_spares_the_others(record, &mut found);
    access::refusals_have_a_cause(record, &mut found);
    access::member_lists_are_current(record, &mut found);
    sessions::are_present(record, &mut found);
    losses::reports_have_a_cause(record, &mut found);
    sessions::a_minority_answers_nothing(record, &mut found);
    wills::none_is_undue(record, &mut found);
    wills::precede_later_messages(record, &mut found);
    order::is_the_same_for_all(record, &mut found);
    push::names_only_recipients(record, &mut found);
    withdrawals::previews_are_current(record, &mut found);
    withdrawals::senders_are_real(record, &mut found);
    withdrawals::have_a_cause(record, &mut found);
    workers::share_exactly_once(record, &mut found);
    workers::sink_gets_nothing_expired(record, &mut found);
    workers::sink_gives_up_nothing_else(record, &mut found);
    sensors::lists_are_accurate(record, &mut found);
    found.0
}

/// Finds events that must happen before the devices that are offline return, and have not yet.
pub(crate) fn liveness_while_offline(record: &Record) -> Vec<Violation> {
    let mut found = Found::default();
    for session in record.sessions.iter().filter(|it| it.ended == At::NEVER) {
        deliveries::reach_a_connected_subscriber(record, session, &mut found);
        push::names_an_absent_device(record, session, &mut found);
    }
    amendments::scheduled_ones_are_published(record, &mut found);
    chats::markers_reach_other_devices(record, &mut found);
    chats::push_names_unread_members(record, &mut found);
    chats::push_reports_mentions(record, &mut found);
    withdrawals::no_sender_is_missing(record, &mut found);
    withdrawals::reach_the_recipients(record, &mut found);
    wills::due_ones_are_published(record, &mut found);
    found.0
}

/// Finds events that must happen once all devices are connected, and have not yet.
pub(crate) fn liveness(record: &Record) -> Vec<Violation> {
    let mut found = Found::default();
    for session in record.sessions.iter().filter(|it| it.ended == At::NEVER) {
        owed::are_delivered(record, session, &mut found);
        owed::replays_end(record, session, &mut found);
        retained::are_delivered(record, session, &mut found);
    }
    wills::due_ones_are_published(record, &mut found);
    workers::group_gets_all(record, &mut found);
    remains::reach_the_sink(record, &mut found);
    workers::sink_gets_all(record, &mut found);
    sensors::sink_gets_all(record, &mut found);
    found.0
}

#[derive(Default)]
struct Found(Vec<Violation>);

impl Found {
    fn add(&mut self, guarantee: &str, detail: impl Display) {
        self.0.push(Violation::new(guarantee, detail));
    }

    fn delivery(&mut self, guarantee: &str, session: &Session, delivery: &Delivery) {
        let (
            device,
            Delivery {
                message, topic, at, ..
            },
        ) = (session.device, delivery);
        self.add(
            guarantee,
            format_args!("device{device} got {message} on {topic} at {:?}", at.time),
        );
    }
}

/// Returns `applies`, and counts the use of an exception. It must be the last condition of a violation.
fn excuses(exception: &str, applies: bool) -> bool {
    if applies {
        count(format_args!("excuse: {exception}"));
    }
    applies
}

fn matches(filter: &str, topic: &str) -> bool {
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
