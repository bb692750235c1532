//! The alarms that follow from the node's own counters and gauges.

use std::collections::{BTreeMap, VecDeque};

use magpie_cluster::{GroupStatus, Status};
use magpie_metrics as metrics;
use parking_lot::Mutex;

use super::certificates::Dated;
use super::counters::{RISING, Rising};
use super::{Alarm, Kind, Severity};
use crate::Metrics;

/// Minutes over which a counter is looked at.
pub(super) const MINUTES: usize = 10;
/// Seconds for which the repair of history may fail, as it does while another replica restarts.
const HISTORY_STALLED_S_MAX: u64 = 120;

/// The values of the counters in the last minutes.
#[derive(Default)]
pub(crate) struct Watched(Mutex<VecDeque<Counts>>);

impl Watched {
    /// Once a minute.
    pub(crate) fn record(&self, counts: Counts) {
        let mut kept = self.0.lock();
        kept.push_back(counts);
        while kept.len() > MINUTES {
            kept.pop_front();
        }
    }

    /// The counts of ten minutes ago; of a younger process, those at its start.
    pub(super) fn before(&self) -> Counts {
        let kept = self.0.lock();
        match kept.front() {
            Some(counts) if kept.len() == MINUTES => counts.clone(),
            _ => Counts::default(),
        }
    }
}

/// The values at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    /// The counters of [`RISING`], in its order.
    values: Vec<u64>,
    /// Messages that the replicas of this node did not retain because of a limit, by partition.
    not_retained: BTreeMap<String, u64>,
    /// The longest time for which a replica has failed to copy its missing history.
    history_stalled_s: u64,
    /// The payload files with messages that this node cannot read.
    damaged_files: u64,
    /// The settings whose last reload has failed.
    failed_reloads: Vec<String>,
    /// The certificates and revocation lists, each with the end of its validity in Unix seconds.
    dated: Vec<(Dated, u64)>,
}

impl Counts {
    /// Reads the recorded metrics, and the status of the groups.
    pub(crate) fn of(metrics: &Metrics, groups: &[GroupStatus]) -> Self {
        let sum = |rising: &Rising| metrics.recorded.sum(rising.counter, rising.label);
        let series = |gauge| metrics.recorded.positive(gauge).into_iter();
        let stalled = series(metrics::HISTORY_REPAIR_STALLED_SECONDS.name());
        let damaged = series(metrics::PAYLOAD_FILES_DAMAGED.name());
        let failed = series(metrics::RELOAD_FAILED.name());
        let holding = groups.iter().filter_map(|group| {
            let holds = group.holds.as_ref()?;
            Some((group.group.clone(), holds.retained_not_kept))
        });
        Self {
            values: RISING.iter().map(sum).collect(),
            not_retained: holding.collect(),
            history_stalled_s: stalled.map(|(_, seconds)| seconds).max().unwrap_or(0),
            damaged_files: damaged.map(|(_, files)| files).sum(),
            failed_reloads: failed.map(|(setting, _)| setting).collect(),
            dated: Dated::all(metrics),
        }
    }

    /// The alarms for the counters that have risen since `before`, and for the gauges.
    pub(super) fn alarms(&self, before: &Self, status: &Status, now_s: u64) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        let mut raise = |kind, severity, text: &str| {
            alarms.push(Alarm::about_node(&status.node_name, kind, severity, text));
        };
        for (at, rising) in RISING.iter().enumerate() {
            let more = self.risen(before, at);
            if more > 0 {
                let what = format!("{more} {}", rising.text);
                raise(rising.kind.clone(), rising.severity, &what);
            }
        }
        for setting in &self.failed_reloads {
            let what = if setting == "sso.issuer" {
                "cannot load the keys of the provider of single sign-on, and retries every minute: its log has the cause".to_owned()
            } else {
                format!(
                    "could not reload {setting}, and still uses its previous value: its log has the cause. Correct the file or URL, then run magpie ctl reload on this node"
                )
            };
            raise(Kind::ReloadFailed, Severity::Warning, &what);
        }
        if self.history_stalled_s > HISTORY_STALLED_S_MAX {
            let what = "lacks a part of the history and cannot copy it from another replica: start the nodes that are down, and check that this node has free \
                        disk space. If files are missing from history/, put them back and restart the \
                        node, or run magpie ctl give-up-files";
            raise(Kind::HistoryNotRepaired, Severity::Warning, what);
        }
        if self.damaged_files > 0 {
            let what = "has queued messages that it cannot read, and is waiting for intact copies: start the nodes that are down, put back \
                        the files of payloads/ that its log names, and check its disk. If they are \
                        lost, remove those nodes, and run magpie ctl give-up-files";
            // Without another replica, the sessions wait for the operator.
            let mut partitions = status.groups.iter().filter(|it| it.holds.is_some());
            let severity = if partitions.any(|it| it.voters.len() == 1) {
                Severity::Critical
            } else {
                Severity::Warning
            };
            raise(Kind::PayloadFileDamaged, severity, what);
        }
        // Every replica counts these, so only the leader reports them.
        let led = status.groups.iter().filter(|group| group.leading);
        let not_retained = led.map(|group| self.not_retained(before, &group.group));
        let count: u64 = not_retained.sum();
        if count > 0 {
            let what = format!(
                "{count} messages were not retained, because retained_max or retained_bytes_max is reached, or memory or disk space is short: raise the limit, or delete retained messages"
            );
            raise(Kind::MessagesNotRetained, Severity::Warning, &what);
        }
        for (file, ends_s) in &self.dated {
            alarms.extend(file.alarm(&status.node_name, *ends_s, now_s));
        }
        alarms
    }

    /// How much more there is than before.
    fn risen(&self, before: &Self, at: usize) -> u64 {
        let value = |counts: &Self| counts.values.get(at).copied().unwrap_or(0);
        value(self).saturating_sub(value(before))
    }

    /// How many more messages a partition did not retain than before.
    fn not_retained(&self, before: &Self, partition: &str) -> u64 {
        let value = |counts: &Self| counts.not_retained.get(partition).copied().unwrap_or(0);
        value(self).saturating_sub(value(before))
    }
}
