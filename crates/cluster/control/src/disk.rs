//! This node's disk: its usage, its scrubbing, and the comparison of its size with what the limits on queued messages, history and sinks allow to accumulate on it.

mod admission;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_partitions::Config;
use magpie_raft::Stores;
use magpie_state::control::ControlState;
use magpie_storage::{Log, PayloadFiles, RealDisk};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;

use self::admission::Admission;
use crate::group::ControlGroup;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::disk_budget";

const CHECK_EVERY: Duration = Duration::from_secs(5);
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// For the log's spare files, the reserves and a small store.
const BASE_BYTES: u64 = GIB;
/// A smaller limit on a partition's queued messages is not worth suggesting, unless it is the present one.
const HOLD_BYTES_MIN: u64 = 64 * MIB;

/// The limits that apply to one node's disk.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The partitions with a replica on this node, and all partitions.
    replicas: u64,
    partitions: u64,
    log_retain_bytes: u64,
    message_hold_bytes: u64,
    /// The sum of the budgets of all history rules and sinks.
    budget_bytes: u64,
    /// The budgets for the dead letters of sinks that this node has. Each lies in one partition.
    dead_letter_bytes: u64,
}

impl Limits {
    /// Returns `None` while the node has no replica.
    fn of(state: &ControlState, node: magpie_state::NodeId, config: &Config) -> Option<Self> {
        let rules = state.history().rules.iter().map(|it| it.bytes_max);
        let sinks = state.sinks().sinks.iter().map(|it| it.bytes_max);
        let partitions = state.settings().partitions;
        let local = state.replicas_on(node).collect::<Vec<_>>();
        let with_letters = state.sinks().sinks.iter();
        let with_letters =
            with_letters.filter(|it| local.contains(&it.dead_letter_partition(partitions)));
        let letters = with_letters.map(|it| it.dead_letter_budget(state.version()));
        (!local.is_empty()).then(|| Self {
            replicas: local.len() as u64,
            dead_letter_bytes: letters.fold(0, u64::saturating_add),
            partitions: state.placement().len() as u64,
            log_retain_bytes: config.settings.get().log_retain_bytes.as_u64(),
            message_hold_bytes: config.settings.get().message_hold_bytes.as_u64(),
            budget_bytes: rules.chain(sinks).fold(0, u64::saturating_add),
        })
    }

    fn needed_bytes(self) -> u64 {
        let files = (self.message_hold_bytes / PayloadFiles::LIVE_PERCENT_MIN).saturating_mul(100);
        let replica = [
            files,
            self.log_retain_bytes,
            self.budget_bytes / self.partitions,
        ];
        let replica = replica.into_iter().fold(0, u64::saturating_add);
        replica
            .saturating_mul(self.replicas)
            .saturating_add(self.dead_letter_bytes)
            .saturating_add(BASE_BYTES)
    }

    /// The problem and its remedies, phrased to follow the node's name; `None` if the limits fit.
    fn shortfall(self, disk_bytes: u64) -> Option<String> {
        let needed = self.needed_bytes();
        if needed <= disk_bytes {
            return None;
        }
        let (disk, needed) = (disk_bytes as f64 / GIB as f64, needed.div_ceil(GIB));
        let problem = format!(
            "has a disk of {disk:.1} GiB, but its limits can fill {needed} GiB, and a full disk refuses all publishes"
        );
        // What each replica has left with these limits.
        let left = |message_hold_bytes, budget_bytes| {
            let limits = Self {
                message_hold_bytes,
                budget_bytes,
                ..self
            };
            disk_bytes.saturating_sub(limits.needed_bytes()) / self.replicas
        };
        let hold = left(0, self.budget_bytes) / 100 * PayloadFiles::LIVE_PERCENT_MIN;
        let setting = |bytes: u64| {
            format!(
                "set cluster.message_hold_bytes to \"{}MiB\" with magpie ctl settings set",
                bytes / MIB
            )
        };
        if hold >= HOLD_BYTES_MIN {
            return Some(format!("{problem}: enlarge the disk, or {}", setting(hold)));
        }
        // Queued messages get at most half of the space, and the budgets get the rest.
        let shared = self
            .message_hold_bytes
            .min(left(0, 0) / 200 * PayloadFiles::LIVE_PERCENT_MIN);
        let budget = (left(shared, 0) * self.partitions).min(self.budget_bytes);
        let mut remedies = Vec::new();
        if budget < self.budget_bytes {
            remedies.push(format!(
                "lower the budgets (--bytes) of all history rules and sinks to {}MiB in total",
                budget / MIB
            ));
        }
        remedies.extend((shared < self.message_hold_bytes).then(|| setting(shared)));
        Some(
            match shared < MIB.min(self.message_hold_bytes) || remedies.is_empty() {
                true => format!("{problem}: enlarge the disk"),
                false => format!("{problem}: enlarge the disk, or {}", remedies.join(" and ")),
            },
        )
    }
}

/// This node's log and stores. Cheap to clone.
#[derive(Clone)]
pub struct Disk {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) log: Log,
    pub(crate) stores: Stores,
    pub(crate) disk_shortfall: Arc<Mutex<Option<String>>>,
    pub(crate) has_unsaved_files: Arc<AtomicBool>,
    admission: Arc<Admission>,
}

impl Disk {
    pub(crate) fn new(control: &ControlGroup, log: Log, stores: Stores) -> Self {
        Self {
            node: control.node.clone(),
            control: control.clone(),
            log,
            stores,
            disk_shortfall: Arc::default(),
            has_unsaved_files: Arc::default(),
            admission: Arc::default(),
        }
    }

    /// Whether a file was deleted or truncated, and cannot be written again. The next start may then
    /// fail, so the node accepts no more messages.
    pub fn has_unsaved_files(&self) -> bool {
        self.has_unsaved_files.load(Ordering::Relaxed)
    }

    /// Records the result of the latest check of the open files.
    pub fn set_unsaved_files(&self, has_any: bool) {
        self.has_unsaved_files.store(has_any, Ordering::Relaxed);
    }

    /// Why the limits do not fit this node's disk, phrased to follow the node's name; `None` if they do.
    pub fn disk_shortfall(&self) -> Option<String> {
        self.disk_shortfall.lock().clone()
    }

    /// Repeats the comparison until the node stops, because rules, sinks, replicas and volumes change.
    pub(crate) async fn compare_with_disk(self) {
        let comparing = async {
            loop {
                let limits = self
                    .control
                    .state(|state| Limits::of(state, self.node.id(), &self.node.config));
                let dir = self.node.config.data_dir.clone();
                let size = magpie_task::spawn_blocking(move || RealDisk::size_bytes(&dir)).await;
                let known = limits.zip(size.ok().and_then(Result::ok).filter(|it| *it > 0));
                if let Some((limits, size)) = known {
                    magpie_metrics::DISK_SIZE_BYTES.set(size as f64);
                    magpie_metrics::DISK_NEEDED_BYTES.set(limits.needed_bytes() as f64);
                }
                let threshold_bytes = self.log.free_space().threshold_bytes();
                magpie_metrics::DISK_RESERVED_BYTES.set(threshold_bytes as f64);
                let shortfall = known.and_then(|(limits, size)| limits.shortfall(size));
                let before = std::mem::replace(&mut *self.disk_shortfall.lock(), shortfall.clone());
                if let Some(shortfall) = shortfall.filter(|_| before.is_none()) {
                    tracing::warn!(target: LOG, "this node {shortfall}");
                }
                magpie_task::tick(CHECK_EVERY).await;
            }
        };
        self.node.stop.run_until_cancelled(comparing).await;
    }

    /// The disk space that this node's checkpoints take.
    pub fn store_usage(&self) -> magpie_storage::StoreUsage {
        self.stores.rows.usage()
    }

    /// Whether the log or the store has stopped because the disk is full.
    pub fn has_found_no_room(&self) -> bool {
        let log = self.log.stopped();
        log.is_some_and(|error| error.is_shortage()) || self.stores.rows.has_found_no_room()
    }

    /// Removes everything that was deleted from the files of the log and of the store.
    pub async fn scrub_disk(&self) -> Result<(), String> {
        let (done, scrubbed) = tokio::sync::oneshot::channel();
        // The caller may have been cancelled by then.
        self.log.scrub(move |result| drop(done.send(result)));
        let scrubbed = scrubbed.await.map_err(|_| "the log has stopped")?;
        scrubbed.map_err(|error| error.to_string())?;
        let store = Arc::clone(&self.stores.rows);
        let rewritten = magpie_task::spawn_blocking(move || store.rewrite()).await;
        rewritten
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const DEFAULTS: Limits = Limits {
        replicas: 8,
        partitions: 8,
        log_retain_bytes: 64 * MIB,
        message_hold_bytes: 4 * GIB,
        budget_bytes: 0,
        dead_letter_bytes: 0,
    };

    /// The limits after an operator has followed the advice.
    fn advised(limits: Limits, advice: &str) -> Limits {
        let after = |words| {
            let (_, rest) = advice.split_once(words)?;
            Some(rest.split_once("MiB")?.0.parse::<u64>().ok()? * MIB)
        };
        Limits {
            message_hold_bytes: after("message_hold_bytes to \"")
                .unwrap_or(limits.message_hold_bytes),
            budget_bytes: after("sinks to ").unwrap_or(limits.budget_bytes),
            ..limits
        }
    }

    #[test]
    fn the_advice_names_limits_that_fit() {
        assert_eq!(DEFAULTS.shortfall(55 * GIB), None);
        assert_eq!(
            DEFAULTS.shortfall(20 * GIB).unwrap(),
            "has a disk of 20.0 GiB, but its limits can fill 55 GiB, and a full disk refuses all publishes: enlarge the disk, or set \
             cluster.message_hold_bytes to \"1420MiB\" with magpie ctl settings set"
        );
        for budget_bytes in [0, GIB, 17 * GIB, 500 * GIB, u64::MAX] {
            for (replicas, message_hold_bytes) in [(8, 4 * GIB), (5, u64::MAX), (1, 10 * MIB)] {
                for disk in [2 * GIB, 20 * GIB, 100 * GIB] {
                    let limits = Limits {
                        replicas,
                        message_hold_bytes,
                        budget_bytes,
                        ..DEFAULTS
                    };
                    let advice = limits.shortfall(disk).unwrap_or_default();
                    let advised = advised(limits, &advice);
                    assert_eq!(advised.shortfall(disk), None, "{limits:?}: {advice}");
                    assert!(advised.message_hold_bytes >= 10 * MIB, "{advice}");
                }
            }
        }
        assert!(
            DEFAULTS
                .shortfall(GIB)
                .unwrap()
                .ends_with(": enlarge the disk")
        );
    }
}
