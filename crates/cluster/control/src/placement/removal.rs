//! Removes members, unless that could lose data which only they have, or leave replicas without a place.

use futures::future::BoxFuture;
use magpie_partitions::Error;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::control::{ControlCommand, unplaced_without};
use magpie_state::{NodeId, PartitionId};
use magpie_task::OpaqueArc;

use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;

/// Removes members from the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Removal {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
}

impl Removal {
    pub(crate) fn new(members: &Members) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
        }
    }

    /// Permanently removes a member that is down. With `force`, data that only this member has is given up. With
    /// `without_room`, it is removed even if its replicas fit on no other member.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason.
    pub fn remove_member(
        &self,
        node: NodeId,
        force: bool,
        without_room: bool,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.control.state(|state| state.is_former(node)) {
                return Ok(());
            }
            let name = self
                .control
                .state(|state| Some(state.members().get(&node)?.name.clone()));
            let name = name.ok_or_else(|| Error::Refused(format!("{node} is not a member")))?;
            if let Some(partition) = self.leaderless_partition_on(node) {
                return Err(Error::Refused(format!(
                    "partition {partition} has no leader now and may need the copy on {name}: start {name} again, or the other nodes of that partition"
                )));
            }
            if !force && let Some(partition) = self.unreplicated_data_on(node).await {
                return Err(Error::Refused(format!(
                    "{name} may have the only copy of some queued messages, history or sink backlog of partition {partition}: start {name} again until the other replicas have copied it, or \
                 give it up with --force (API: force=true)"
                )));
            }
            if !without_room && let Some(why) = self.room_objection(node) {
                magpie_failpoint::case!("a removal is refused for lack of room");
                return Err(Error::Refused(format!(
                    "without {name}, {why}, or remove it anyway with --without-room (API: without_room=true)"
                )));
            }
            self.control.execute(ControlCommand::Remove { node }).await
        })
    }

    /// The replicas of `node` that would fit nowhere, with the cause and the remedy.
    fn room_objection(&self, node: NodeId) -> Option<String> {
        let unplaced = self
            .members
            .observe(|state, observed| unplaced_without(state, &observed, node));
        let obstacle = unplaced.iter().map(|it| it.obstacle).min()?;
        let partitions = Vec::from_iter(unplaced.iter().map(|it| it.partition.to_string()));
        let subject = if partitions.len() == 1 {
            "a replica of partition"
        } else {
            "replicas of partitions"
        };
        Some(format!(
            "{subject} {} would fit nowhere, because {obstacle}: {}",
            partitions.join(", "),
            obstacle.remedy()
        ))
    }

    /// A leaderless partition that has a replica on `node`. Its quorum may need that replica, so removing the node could lose the data for
    /// good.
    pub(crate) fn leaderless_partition_on(&self, node: NodeId) -> Option<PartitionId> {
        let mut partitions = self.partitions_on(node).into_iter();
        partitions.find(|partition| !self.node.is_confirmed(group_of(*partition)))
    }

    /// A partition that has a replica on `node`, and whose leader does not confirm that it has all
    /// queued messages, history and sink backlogs. The leader repairs itself from any replica that
    /// responds, so what it still lacks may exist only on `node`.
    pub(crate) async fn unreplicated_data_on(&self, node: NodeId) -> Option<PartitionId> {
        let is_at_risk = |partition: PartitionId| async move {
            let is_complete = self.node.archives.is_complete(partition, None, false).await;
            (!is_complete).then_some(partition)
        };
        let partitions = self.partitions_on(node).into_iter();
        let at_risk = futures::future::join_all(partitions.map(is_at_risk)).await;
        at_risk.into_iter().flatten().next()
    }

    /// The partitions that are placed on `node`, or still count it as a member.
    fn partitions_on(&self, node: NodeId) -> Vec<PartitionId> {
        let is_voter = |partition| {
            let report = self.members.peers.report_of(group_of(partition));
            report.is_some_and(|report| report.members.all().any(|member| member == node))
        };
        self.control.state(|state| {
            let placement = state.placement().iter();
            let found = placement
                .filter(|(partition, placed)| placed.contains(&node) || is_voter(**partition));
            found.map(|(partition, _)| *partition).collect()
        })
    }
}
