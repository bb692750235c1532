//! Alarms about dead letters, and about share groups whose members fail on every message. They use
//! the last round of the control group's leader, so only that node raises them.

use magpie_cluster::{Cluster, ShareStatus, SinkStatus};
use magpie_state::partition::LETTERS_IN_A_ROW_MAX;

use super::{Alarm, Kind, Severity};

/// Only so many shared subscriptions get alarms, the most urgent first.
const SUBSCRIPTIONS_MAX: usize = 10;
/// A subscriber chooses the filter, so an alarm shows only so much of it.
const FILTER_BYTES_MAX: usize = 256;

pub(crate) fn of_dead_letters(cluster: &Cluster) -> Vec<Alarm> {
    let mut alarms = Vec::from_iter(cluster.sinks.last_round().iter().flat_map(of_sink));
    let overview = cluster.shares.overview();
    // Any subscriber can invent a group, and must not be able to wake an operator with it.
    let pools = overview
        .troubled
        .iter()
        .filter(|it| it.has_persistent_member);
    alarms.extend(pools.take(SUBSCRIPTIONS_MAX).flat_map(of_group));
    alarms
}

fn of_sink(status: &SinkStatus) -> Vec<Alarm> {
    let name = &status.sink.name;
    let command = format!("magpie ctl dead-letters list --sink {name}");
    let mut raised = Vec::new();
    if let Some(count @ 1..) = status.letters.map(|it| it.count) {
        raised.push(waiting(count, &command));
    }
    if status.sink.are_letters_full {
        let text = "has no space for further dead letters, and discards the messages that fail: retry or drop its dead letters, or raise --dead-letter-bytes";
        raised.push((Kind::DeadLettersFull, Severity::Critical, text.to_owned()));
    }
    about(&format!("Sink {name}"), name, raised)
}

fn of_group(group: &ShareStatus) -> Vec<Alarm> {
    let filter = &group.subscription;
    let filter = &filter[..filter.floor_char_boundary(FILTER_BYTES_MAX)];
    let mut raised = Vec::new();
    if group.dead_letters > 0 {
        let command = "magpie ctl dead-letters list --share SUBSCRIPTION";
        raised.push(waiting(group.dead_letters, command));
    }
    if group.are_letters_full {
        let text = "keeps redelivering a message that its members fail on, because there is no space for a dead letter: retry or drop dead letters, or raise cluster.share_dead_letter_bytes";
        raised.push((Kind::DeadLettersFull, Severity::Critical, text.to_owned()));
    }
    if group.has_stopped_counting {
        let text = format!(
            "has made {LETTERS_IN_A_ROW_MAX} dead letters without an acknowledgement, and makes no more until it gets one: check its members and what they depend on"
        );
        raised.push((Kind::ShareGroupFailing, Severity::Critical, text));
    }
    about(
        &format!("The shared subscription {filter:?}"),
        filter,
        raised,
    )
}

fn waiting(count: u64, command: &str) -> (Kind, Severity, String) {
    let text = format!("keeps {count} dead letters: see {command}, and retry or drop them");
    (Kind::DeadLettersWaiting, Severity::Warning, text)
}

fn about(owner: &str, subject: &str, raised: Vec<(Kind, Severity, String)>) -> Vec<Alarm> {
    let alarm = |(kind, severity, text)| {
        Alarm::about_cluster(kind, severity, format!("{owner} {text}")).with_subject(subject)
    };
    raised.into_iter().map(alarm).collect()
}
