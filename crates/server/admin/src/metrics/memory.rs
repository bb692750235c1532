//! This node's memory use against its limit, by its main parts.

use magpie_broker::MemoryUsage;
use serde::{Deserialize, Serialize};

use crate::state::State;

/// The memory that a node uses, without the page cache. The parts are estimates, and add up to `used_bytes`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemoryUse {
    /// The limit, from `memory_max`.
    pub limit_bytes: u64,
    /// The memory that counts against the limit.
    pub used_bytes: u64,
    /// Replicated state: retained messages, sessions, memberships, and the index of queued messages.
    pub state_bytes: u64,
    /// Messages on their way from and to clients, and large HTTP requests and responses.
    pub messages_bytes: u64,
    /// Connections and their subscriptions.
    pub connections_bytes: u64,
    /// Socket buffers and other kernel memory; 0 unless the node has a cgroup with a limit.
    pub kernel_bytes: u64,
    /// Caches, buffers between nodes, and the rest.
    pub other_bytes: u64,
}

impl MemoryUse {
    /// `None` if the node has no limit.
    pub(crate) fn of(state: &State) -> Option<Self> {
        let usage = state.memory.usage()?;
        let state_bytes = state.cluster().map_or(0, replicated_bytes);
        Some(Self::new(&usage, state_bytes))
    }

    /// The better an estimate is, the earlier it takes its part of the measured total.
    fn new(usage: &MemoryUsage, state_bytes: u64) -> Self {
        let mut rest = usage.sample.used_bytes;
        let mut take = |estimate: u64| {
            let part = estimate.min(rest);
            rest -= part;
            part
        };
        Self {
            limit_bytes: usage.limit_bytes,
            used_bytes: usage.sample.used_bytes,
            kernel_bytes: take(usage.sample.kernel_bytes),
            state_bytes: take(state_bytes),
            connections_bytes: take(usage.connection_bytes),
            messages_bytes: take(usage.backlog_bytes + usage.reserved_bytes),
            other_bytes: rest,
        }
    }

    /// The name and size of each part, the largest first.
    pub fn parts(&self) -> [(&'static str, u64); 5] {
        let mut parts = [
            ("state", self.state_bytes),
            ("messages", self.messages_bytes),
            ("connections", self.connections_bytes),
            ("kernel", self.kernel_bytes),
            ("other", self.other_bytes),
        ];
        parts.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        parts
    }

    /// The use as a percentage of the limit, rounded down.
    pub fn percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.limit_bytes.max(1)
    }

    /// Sets the gauges, before a scrape.
    pub(crate) fn export(&self) {
        magpie_metrics::MEMORY_LIMIT_BYTES.set(self.limit_bytes as f64);
        for (part, bytes) in self.parts() {
            magpie_metrics::MEMORY_USED_BYTES
                .with(part)
                .set(bytes as f64);
        }
    }
}

/// As in `412 MiB of 512 MiB (80 %): state 300 MiB, messages 60 MiB, other 52 MiB`.
impl std::fmt::Display for MemoryUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let used = self.used_bytes >> 20;
        let limit = self.limit_bytes >> 20;
        write!(f, "{used} MiB of {limit} MiB ({} %)", self.percent())?;
        let parts = self.parts().into_iter().filter(|it| it.1 >> 20 > 0);
        for (at, (part, bytes)) in parts.enumerate() {
            let separator = if at == 0 { ':' } else { ',' };
            write!(f, "{separator} {part} {} MiB", bytes >> 20)?;
        }
        Ok(())
    }
}

fn replicated_bytes(cluster: &magpie_cluster::Cluster) -> u64 {
    let groups = cluster.status().groups.into_iter();
    let replicas = groups.filter_map(|it| Some(it.holds?.memory));
    replicas.map(|it| it.state.total() + it.index).sum()
}

#[cfg(test)]
mod tests {
    use magpie_broker::MemorySample;

    use super::*;

    #[test]
    fn messages_that_count_for_many_clients_do_not_exceed_the_total() {
        let usage = MemoryUsage {
            limit_bytes: 512 << 20,
            sample: MemorySample {
                used_bytes: 412 << 20,
                kernel_bytes: 12 << 20,
            },
            connection_bytes: 1000,
            backlog_bytes: 9000 << 20,
            reserved_bytes: 0,
        };
        assert_eq!(
            MemoryUse::new(&usage, 300 << 20).to_string(),
            "412 MiB of 512 MiB (80 %): state 300 MiB, messages 99 MiB, kernel 12 MiB"
        );
    }
}
