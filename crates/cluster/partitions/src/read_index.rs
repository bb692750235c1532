//! Raft read indexes for linearizable reads, available on any node.
//!
//! A [read round](ReadRounds) usually supplies them. Otherwise concurrent requests
//! share a call to the leader, which confirms itself with heartbeats. The caller then
//! waits for a replica to apply the index.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_raft::ReadRounds;
use magpie_rpc::{Call as _, Payload, Rounds, Waiter, reply_to_all};
use magpie_state::PartitionId;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::groups::Groups;
use crate::leaders::Leaders;
use crate::query::{Calls, RetryPause};
use crate::replica_task::Partition;
use crate::{Partitions, group_of, proto};

/// The most requests that share a call.
const WAITING_MAX: usize = 4096;

/// Requests read indexes of one partition. Cheap to clone.
#[derive(Clone)]
pub struct ReadIndexes {
    partition: PartitionId,
    leaders: Leaders,
    rounds: Arc<ReadRounds>,
    calls: Rounds<(), (), u64>,
    /// The timeout of one request.
    deadline: Duration,
}

impl ReadIndexes {
    pub(crate) fn new(partition: PartitionId, partitions: &Partitions) -> Self {
        let asker = Asker {
            partition,
            calls: partitions.calls.clone(),
            leaders: partitions.leaders.clone(),
            within: partitions.config.publish_deadline,
            stop: partitions.stop.clone(),
        };
        Self {
            partition,
            leaders: partitions.leaders.clone(),
            rounds: Arc::clone(&partitions.rounds),
            calls: Rounds::new(WAITING_MAX, move |(), waiters| {
                Box::pin(asker.clone().ask_for(waiters))
            }),
            deadline: partitions.config.publish_deadline,
        }
    }

    /// Returns an index that covers everything committed before this call, or `None` if the partition is unavailable, or no leader
    /// with a quorum responded in time.
    pub async fn ask(&self) -> Option<u64> {
        let asking = pin!(self.ask_despite_outage());
        let outages = &self.leaders.outages;
        outages.during(self.partition, asking).await.ok()?
    }

    /// Lets this node catch up with a partition before its mark is lifted.
    pub(crate) async fn ask_despite_outage(&self) -> Option<u64> {
        magpie_metrics::PARTITION_READS_TOTAL.increment(1);
        let asking = async {
            // Boxed, because many futures contain this one.
            if let Some(index) = Box::pin(self.by_round()).await {
                return Some(index);
            }
            magpie_metrics::PARTITION_READ_FALLBACKS_TOTAL.increment(1);
            self.calls.ask((), ()).await
        };
        tokio::time::timeout(self.deadline, asking).await.ok()?
    }

    async fn by_round(&self) -> Option<u64> {
        let group = group_of(self.partition);
        let leader = self.leaders.leader(group)?;
        let round = self.rounds.index(group, leader);
        self.leaders.while_led_by(group, leader, round).await?
    }
}

/// Marks each local replica as caught up once it has applied a read index. Runs until the node stops.
pub(crate) async fn judge_replicas(partitions: Partitions) {
    let Partitions { groups, stop, .. } = &partitions;
    let judge = |partition: PartitionId, group: Partition| {
        let groups = groups.clone();
        let index = partitions.read_indexes(partition).clone();
        async move {
            // On a timeout this task ends, and `tend` restarts it.
            let Some(committed) = index.ask_despite_outage().await else {
                return;
            };
            if group.wait_applied(committed).await.is_ok() {
                groups.set_caught_up(partition);
            }
            group.stopped().await;
        }
    };
    groups.tend(stop, judge).await;
}

/// Asks the leader of one partition for read indexes.
#[derive(Clone)]
struct Asker {
    partition: PartitionId,
    calls: Calls,
    leaders: Leaders,
    within: Duration,
    stop: CancellationToken,
}

impl Asker {
    /// Retries until it succeeds, all callers have given up, or the node stops.
    async fn ask_for(self, mut waiters: Vec<Waiter<(), u64>>) {
        let mut again = RetryPause::new(&self.leaders);
        while !waiters.is_empty() {
            match self.stop.run_until_cancelled(self.ask()).await {
                Some(Some(index)) => return reply_to_all(waiters, &index),
                Some(None) => again.pause().await,
                None => return,
            }
            waiters.retain(|(_, reply_to)| !reply_to.is_closed());
        }
    }

    async fn ask(&self) -> Option<u64> {
        let method = proto::ReadIndexRequest::METHOD;
        let request = Payload::new(proto::ReadIndexRequest {
            partitions: vec![u32::from(self.partition.0)],
        });
        let reply = self
            .calls
            .send_to_leader(self.partition, method, request, self.within.into());
        let reply: proto::ReadIndexReply = reply.await.ok()?.into_message().ok()?;
        reply.indexes.first().copied().filter(|index| *index > 0)
    }
}

/// Returns a read index for each requested partition that this node leads, and 0 for the others.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::ReadIndexRequest,
) -> Result<proto::ReadIndexReply, Status> {
    let rounds = request.partitions.into_iter().map(async |partition| {
        let partition = u16::try_from(partition).ok().map(PartitionId);
        match partition.and_then(|partition| groups.partition(partition)) {
            Some(group) => group.read_index().await.unwrap_or(0),
            None => 0,
        }
    });
    Ok(proto::ReadIndexReply {
        indexes: futures::future::join_all(rounds).await,
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_rpc::{Channels, Directory, Identity, Secret};
    use magpie_state::{Incarnation, NodeId, NodeIncarnation};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::Config;

    /// By a clock that the test owns.
    #[tokio::test(start_paused = true)]
    async fn a_question_has_its_own_deadline_whoever_asked_before() {
        let deadline = Duration::from_secs(10);
        let incarnation = Incarnation {
            counter: 1,
            nonce: 1,
        };
        let identity = Identity::new(NodeId(1), incarnation, Secret::new(b"secret"));
        let local = NodeIncarnation {
            node: NodeId(1),
            incarnation,
        };
        let config = Config {
            publish_deadline: deadline,
            ..Config::default()
        };
        let channels = Channels::new(identity, Directory::default());
        let partitions = Partitions::new(local, Arc::new(config), channels, Default::default());
        let indexes = ReadIndexes::new(PartitionId(0), &partitions);
        let first = magpie_task::spawn({
            let indexes = indexes.clone();
            async move { indexes.ask().await }
        });
        sleep(deadline / 2).await;
        let asked = Instant::now();
        assert_eq!(indexes.ask().await, None, "nobody leads");
        assert!(asked.elapsed() < deadline * 11 / 10);
        assert_eq!(first.await.unwrap(), None);
    }
}
