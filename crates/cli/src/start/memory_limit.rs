//! The memory limit of the process: finds the value of `memory_max = "auto"`, and starts to measure the use.

use bytesize::ByteSize;
use magpie_node::config::{MemoryMax, NodeConfig};
use magpie_node::{Error, Memory, MemorySample};
use magpie_platform::memory;
use tracing::warn;

use super::allocator::Collector;

/// The smallest supported limit, and what each replica needs of it for its buffers.
const SUPPORTED_BYTES_MIN: u64 = 512 << 20;
const BYTES_PER_REPLICA: u64 = 4 << 20;
/// A password check takes 19 MiB, and the limit must have this much for each that runs at a time.
const BYTES_PER_PASSWORD_CHECK: u64 = 256 << 20;

/// Sets the node's limit. `nodes` is the number of nodes that share the machine.
pub(super) fn apply(config: &mut NodeConfig, nodes: u16) {
    let machine = memory::machine_bytes();
    let cgroup = memory::cgroup_limit_bytes();
    let available = machine.into_iter().chain(cgroup).min();
    match (config.memory_max, available) {
        (MemoryMax::Auto, None) => warn!("cannot find the memory limit; set memory_max"),
        (MemoryMax::Auto, Some(available)) => {
            config.cluster.memory_max = auto(machine, cgroup, nodes);
            if cgroup.is_none() && std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
                warn!(
                    host = %ByteSize(available),
                    "the container has no memory limit, so the node plans with all memory of its host; set resources.limits.memory, as docs/guides/kubernetes.md describes"
                );
            }
        }
        (MemoryMax::Bytes(bytes), Some(available)) if bytes > available => {
            warn!(
                memory_max = %ByteSize(bytes),
                available = %ByteSize(available),
                "memory_max is more than the process can get, so the node uses the lower limit"
            );
            config.cluster.memory_max = Some(available);
        }
        (MemoryMax::Bytes(_) | MemoryMax::Off, _) => {}
    }
    let needed = SUPPORTED_BYTES_MIN.max(u64::from(config.cluster.partitions) * BYTES_PER_REPLICA);
    if let Some(limit) = config.cluster.memory_max.filter(|it| *it < needed) {
        warn!(
            limit = %ByteSize(limit),
            needed = %ByteSize(needed),
            partitions = config.cluster.partitions,
            "the memory limit is too low for a replica of each partition, so the node can be killed under load; see docs/guides/sizing.md"
        );
    }
}

/// Gives the node its budget for transient memory, if it has a limit. The metrics must be installed.
pub(super) fn start_budget(config: &mut NodeConfig, collector: Collector) -> Result<(), Error> {
    let Some(limit_bytes) = config.cluster.memory_max else {
        return Ok(());
    };
    // A throttled node is as good as dead, so backpressure begins below systemd's `MemoryHigh`. The
    // offer for replicated state keeps following the limit, because a throttle kills nothing.
    let limit_bytes = memory::cgroup_throttle_bytes().map_or(limit_bytes, |it| it.min(limit_bytes));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let checks = (limit_bytes / BYTES_PER_PASSWORD_CHECK) as usize;
    config.broker.auth.password_threads = checks.clamp(1, cores);
    let Some(meter) = memory::Meter::open(limit_bytes) else {
        warn!("cannot measure the memory in use, so the node may exceed memory_max");
        return Ok(());
    };
    let measure = move || {
        let used = meter.measure()?;
        let used_bytes = used.process_bytes + used.kernel_bytes;
        collector.note_use(used_bytes, limit_bytes);
        Some(MemorySample {
            used_bytes,
            kernel_bytes: used.kernel_bytes,
        })
    };
    let memory = Memory::start(limit_bytes, measure);
    config.set_memory(memory.map_err(|error| Error::Start(error.to_string()))?);
    Ok(())
}

/// The limit of a cgroup is the operator's choice for this node, so only the machine is divided.
fn auto(machine: Option<u64>, cgroup: Option<u64>, nodes: u16) -> Option<u64> {
    let cgroup = cgroup.filter(|limit| machine.is_none_or(|machine| *limit < machine));
    cgroup.or_else(|| Some(machine? / u64::from(nodes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_divide_a_machine_but_not_a_cgroup() {
        for (machine, cgroup, nodes, expected) in [
            (Some(900), None, 1, Some(900)),
            (Some(900), None, 3, Some(300)),
            (Some(900), Some(500), 3, Some(500)),
            (Some(900), Some(1000), 3, Some(300)),
            (None, Some(500), 3, Some(500)),
            (None, None, 3, None),
        ] {
            assert_eq!(auto(machine, cgroup, nodes), expected);
        }
    }
}
