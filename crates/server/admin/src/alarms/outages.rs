//! Alarms about partitions without a majority, and about the records that wait for them.

use magpie_cluster::{GroupStatus, Status};

use super::nodes::list;
use super::{Alarm, Kind, Severity};

/// The outbox of a partition raises an alarm when this part of it is used.
const OUTBOX_USED_MAX: f64 = 0.5;

/// The alarm for the partitions that are marked as unavailable, if there are any.
pub(super) fn of_partitions(status: &Status) -> Option<Alarm> {
    let subject = match &status.unavailable[..] {
        [] => return None,
        [one] => format!("Partition {one} has"),
        several => format!("Partitions {} have", list(several)),
    };
    let text = format!(
        "{subject} no majority, and the requests that need one fail: start the nodes that are down. If their data is lost, follow docs/guides/recovery.md"
    );
    Some(Alarm::about_cluster(
        Kind::PartitionUnavailable,
        Severity::Critical,
        text,
    ))
}

/// The text names no partition, so that the alarms of all leaders are equal and shown once.
pub(super) fn of_outboxes(groups: &[GroupStatus]) -> Option<Alarm> {
    let led = groups.iter().filter(|it| it.leading);
    let mut contents = led.filter_map(|it| it.holds.as_ref());
    let text = "Wills and events for other partitions fill half of a partition's cluster.outbox_bytes_max, and clients are refused when it is full: start the nodes that are down, or raise that limit with magpie ctl settings set";
    contents
        .any(|it| it.outbox_used >= OUTBOX_USED_MAX)
        .then(|| Alarm::about_cluster(Kind::OutboxHalfFull, Severity::Critical, text))
}
