//! Alarms about erasures and awaited history. Each has one text on all nodes, so that it is listed once.

use magpie_cluster::Cluster;

use super::{Alarm, Kind, Severity};

/// The share of the record of erasures at which the alarm begins.
const RECORD_PERCENT_MAX: u64 = 80;

pub(crate) fn of_history(cluster: &Cluster) -> impl Iterator<Item = Alarm> {
    let erasures = &cluster.erasures;
    let overdue = match erasures.erase_old_within() > erasures.erase_within() {
        true => {
            "Erased messages are still on a disk after cluster.erase_within, or in old history after history.erase_old_within: magpie ctl erasure \
             status names the nodes. Start a node that is down or remove it, and free up disk space"
        }
        false => {
            "Erased messages are still on a disk after cluster.erase_within: magpie ctl erasure status names the nodes. Start a node that is down \
             or remove it, and free up disk space. If the nodes cannot rewrite their history in that time, set history.erase_old_within"
        }
    };
    let conditions = [
        (erasures.has_overdue(), Kind::ErasureOverdue, overdue),
        (
            erasures.record_unsaved_percent() >= RECORD_PERCENT_MAX,
            Kind::ErasureRecordNearlyFull,
            "The erasures since the last backup nearly fill their record, or exceed it. Beyond it, the next backup must be a full one, and a restore of an older \
             one brings deleted messages back: take a backup now, and take them more often or raise cluster.erasure_record_bytes",
        ),
        (
            cluster.history.is_awaited(),
            Kind::HistoryAwaited,
            "History is still to be restored from a backup, and cannot be read or backed up: run magpie ctl restore-history SOURCE until it succeeds",
        ),
    ];
    let raised = conditions.into_iter().filter(|(is_raised, ..)| *is_raised);
    raised.map(|(_, kind, text)| Alarm::about_cluster(kind, Severity::Warning, text))
}
