//! The users who take most of each shared limit, as this node's replicas know them.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_partitions::replica_task::Partition;
use magpie_state::PartitionId;
use magpie_state::partition::SharedLimit;

use super::inspect::Inspector;

/// Measuring queues needs every partition. This is below the timeout of a query to a node, so that
/// a silent partition does not cost the results for the other limits.
const QUEUES_WITHIN: Duration = Duration::from_secs(2);

/// Something of which all users share a limited amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharedResource {
    /// The replicated state counts it.
    Counted(SharedLimit),
    /// Queued messages that have left the log.
    QueuedBytes,
}

impl SharedResource {
    /// All resources, in the order in which they are shown.
    pub fn all() -> impl Iterator<Item = Self> {
        let counted = SharedLimit::ALL.into_iter().map(Self::Counted);
        counted.chain([Self::QueuedBytes])
    }

    /// The name in the HTTP API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counted(limit) => limit.name(),
            Self::QueuedBytes => "queued_bytes",
        }
    }

    /// Whether its amounts are bytes.
    pub const fn counts_bytes(self) -> bool {
        match self {
            Self::Counted(limit) => limit.counts_bytes(),
            Self::QueuedBytes => true,
        }
    }
}

/// One replica's heaviest users of a resource.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct ReplicaUsage {
    /// The number of the partition.
    pub partition: u16,
    /// The replica's applied index, which shows the most recent of several replicas.
    pub applied: u64,
    /// Names and amounts. The empty name stands for all clients without a user name.
    pub users: Vec<(String, u64)>,
}

impl Inspector {
    /// Lists up to `count` users for each local replica that knows them.
    pub fn heavy_users(
        &self,
        resource: SharedResource,
        count: usize,
    ) -> BoxFuture<'_, Vec<ReplicaUsage>> {
        let partitions = &self.partitions;
        let replicas = Vec::from_iter(partitions.all().filter_map(|partition| {
            let group = partitions.groups.knowing(partition, &partitions.leaders)?;
            Some((partition, group))
        }));
        match resource {
            SharedResource::Counted(limit) => Box::pin(counted(replicas, limit, count)),
            SharedResource::QueuedBytes => Box::pin(self.queue_holders(replicas, count)),
        }
    }

    /// Only leaders measure, because that costs a request to every partition.
    async fn queue_holders(
        &self,
        mut replicas: Vec<(PartitionId, Partition)>,
        count: usize,
    ) -> Vec<ReplicaUsage> {
        replicas.retain(|(_, group)| group.is_leader());
        let within = self.partitions.config.for_round_trips(QUEUES_WITHIN, 2);
        let mut measuring = Vec::new();
        for (partition, group) in replicas {
            measuring.push(async move {
                let users = self.queued.heaviest_holders(partition, count);
                Some(ReplicaUsage {
                    partition: partition.0,
                    applied: group.applied(),
                    users: tokio::time::timeout(within, users).await.ok()??,
                })
            });
        }
        join_all(measuring).await.into_iter().flatten().collect()
    }
}

async fn counted(
    replicas: Vec<(PartitionId, Partition)>,
    limit: SharedLimit,
    count: usize,
) -> Vec<ReplicaUsage> {
    let read = move |(partition, group): (PartitionId, Partition)| {
        let users = group.with_state(|state| state.heaviest(limit, count));
        ReplicaUsage {
            partition: partition.0,
            applied: group.applied(),
            users: users.into_iter().map(|it| (it.user, it.amount)).collect(),
        }
    };
    // It may scan all users of a partition. The task fails only while the runtime shuts down.
    let reading = magpie_task::spawn_blocking(move || replicas.into_iter().map(read).collect());
    reading.await.unwrap_or_default()
}
