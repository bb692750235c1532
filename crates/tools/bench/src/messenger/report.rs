//! The result of a run, as text and as JSON.

use std::fmt;

use serde::Serialize;

use super::device::Totals;
use super::model::Model;
use crate::report::Latencies;

#[derive(Debug, Serialize)]
pub(crate) struct MessengerReport {
    scenario: &'static str,
    users: u32,
    pub(super) online: u32,
    durable: bool,
    /// Those that have finished, in order.
    pub(super) phases: Vec<Phase>,
    pub(super) devices: Totals,
    /// The memory of each server at the end, in the order of `--pid`.
    pub(super) resident_bytes: Vec<u64>,
    /// Why the run ended early.
    pub(crate) failure: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Phase {
    pub(super) name: &'static str,
    /// The number of operations.
    pub(super) count: u64,
    pub(super) seconds: f64,
    /// The CPU time of all servers per operation, beyond what they use when idle.
    pub(super) cpu_us_each: Option<f64>,
    /// The probe's acknowledgements.
    pub(super) puback: Latencies,
    pub(super) publishes_failed: u64,
    /// By node, in the order of `--http` and `--other-http`.
    pub(super) readiness_failures: Vec<u64>,
}

impl MessengerReport {
    pub(super) fn new(model: &Model, durable: bool) -> Self {
        Self {
            scenario: "messenger",
            users: model.users,
            online: model.online,
            durable,
            phases: Vec::new(),
            devices: Totals::default(),
            resident_bytes: Vec::new(),
            failure: None,
        }
    }

    /// Whether every device stayed connected, and could send, receive and mark its messages.
    pub(crate) const fn kept_promises(&self) -> bool {
        let it = &self.devices;
        it.missing + it.unacknowledged + it.marks_refused + it.connections_lost == 0
    }
}

impl fmt::Display for MessengerReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sessions = if self.durable { "persistent" } else { "clean" };
        writeln!(
            f,
            "messenger: {} users, {} online, with {sessions} sessions",
            self.users, self.online
        )?;
        writeln!(
            f,
            "  phase            count   seconds   CPU each   longest PUBACK   failed readiness checks"
        )?;
        for phase in &self.phases {
            let Phase {
                name,
                count,
                seconds,
                ..
            } = phase;
            let cpu = phase
                .cpu_us_each
                .map_or_else(|| "-".to_owned(), |it| format!("{it:.0} µs"));
            let puback = match phase.publishes_failed {
                0 => format!("{:.0} ms", phase.puback.max_ms),
                failed => format!("{failed} failed"),
            };
            let unready: u64 = phase.readiness_failures.iter().sum();
            writeln!(
                f,
                "  {name:<11} {count:>10} {seconds:>9.1} {cpu:>10} {puback:>16} {unready:>25}"
            )?;
        }
        let Totals {
            connects_failed,
            connections_lost,
            lists_refused,
            acknowledged,
            unacknowledged,
            delivered,
            missing,
            marked,
            marks_refused,
            last_failure,
        } = &self.devices;
        writeln!(
            f,
            "  messages: {acknowledged} acknowledged, {unacknowledged} not acknowledged, {delivered} deliveries, {missing} missing; markers: {marked} set, {marks_refused} refused"
        )?;
        write!(
            f,
            "  connects failed: {connects_failed}; connections lost: {connections_lost}; lists refused: {lists_refused}"
        )?;
        if !self.resident_bytes.is_empty() {
            let mib = self.resident_bytes.iter().map(|it| (it >> 20).to_string());
            write!(
                f,
                "\n  memory by server: {} MiB",
                Vec::from_iter(mib).join(", ")
            )?;
        }
        last_failure
            .iter()
            .try_for_each(|it| write!(f, "\n  last failure: {it}"))
    }
}
