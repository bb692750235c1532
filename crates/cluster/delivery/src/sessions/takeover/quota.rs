//! Enforces the cluster-wide limit on sessions per user.
//!
//! Each partition counts its own sessions per user, and reports the count when an attach creates one. Up to an even share of the limit, no
//! other partition is queried, because most users have few sessions. Above it the other leaders are queried, and a session over the limit
//! is ended before CONNACK. An attach is counted before it queries, so two that race cannot both get the last slot; both may be refused.

use std::collections::BTreeMap;
use std::time::Duration;

use magpie_partitions::Timeout;
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::partition::PartitionState;
use magpie_state::{ClientId, NodeId, PartitionId};
use tonic::Status;

use super::Takeover;
use crate::proto;

/// After this time the local replicas are counted instead: an unresponsive leader must not lock users out.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

impl Takeover {
    /// Whether a user has more than `max` sessions, given `owned` of them in the partition of `client`. A `max` of 0 means unlimited.
    pub(super) async fn is_over_quota(
        &self,
        owner: &str,
        client: &ClientId,
        owned: u32,
        max: u64,
    ) -> bool {
        if max == 0 || u64::from(owned) <= max / u64::from(self.inner.partitions.count()) {
            return false;
        }
        let here = self.partition_of(client);
        let partitions = (0..self.inner.partitions.count()).map(PartitionId);
        let others = partitions.filter(|partition| *partition != here);
        let ours = self.inner.partitions.local.node;
        let mut asked: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for partition in others {
            let leader = self.inner.partitions.leaders.leader(group_of(partition));
            let leader = leader.filter(|_| !self.inner.partitions.outages().contains(partition));
            // Without a leader, fall back to the local replica.
            let of_node = asked.entry(leader.unwrap_or(ours)).or_default();
            of_node.push(u32::from(partition.0));
        }
        let counts = asked.into_iter().map(async |(node, partitions)| {
            let request = proto::OwnedRequest {
                owner: owner.to_owned(),
                partitions,
            };
            let within = Timeout::Exact(ANSWER_WITHIN + self.inner.members.idle_commit_time());
            match self
                .inner
                .partitions
                .calls
                .node(node, request.clone(), within)
                .await
            {
                Ok(reply) => reply.sessions,
                Err(_) => count_owned(&self.inner.partitions.groups, &request),
            }
        });
        let elsewhere: u64 = futures::future::join_all(counts).await.into_iter().sum();
        u64::from(owned).saturating_add(elsewhere) > max
    }

    /// Counts a user's sessions in the local replicas.
    pub(crate) async fn serve_owned(
        &self,
        request: proto::OwnedRequest,
    ) -> Result<proto::OwnedReply, Status> {
        self.inner.partitions.check_formed()?;
        let sessions = count_owned(&self.inner.partitions.groups, &request);
        Ok(proto::OwnedReply { sessions })
    }
}

/// Counts a user's sessions in those requested partitions that have a local replica.
fn count_owned(groups: &Groups, request: &proto::OwnedRequest) -> u64 {
    let partitions = request.partitions.iter();
    let partitions = partitions.filter_map(|number| u16::try_from(*number).ok());
    let groups = partitions.filter_map(|number| groups.partition(PartitionId(number)));
    groups
        .map(|group| {
            group.with_state(|state: &PartitionState| state.sessions().owned_count(&request.owner))
        })
        .map(u64::from)
        .sum()
}
