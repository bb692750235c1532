//! The floor of the data format (ADR 90). A cluster below [`Version::FLOOR`] serves nobody: it runs
//! only Raft, pings, placement and the administration of members, until it has raised itself.
//!
//! | The cluster is below the floor, and | This node |
//! |---|---|
//! | a member runs an older release | takes no part in Raft, refuses that member's calls, and marks nothing |
//! | a member does not answer | waits until it starts, or is removed |
//! | a member has more data than its budget of memory | waits for more memory, or for the operator's upgrade |
//! | otherwise | raises the format as in any upgrade, and serves when every group has it |

use magpie_partitions::interface::group_ids::group_of;
use magpie_state::partition::PartitionState;
use magpie_state::{PartitionId, Version};
use magpie_task::Backoff;

use super::Formats;
use crate::members::hello::hello;
use crate::members::peers::SupportedVersions;
use crate::throttled_log::ThrottledLog;

impl Formats {
    /// Resolves when the node may start its features. Call it once the control state names a
    /// cluster. Above the floor it needs no quorum, so that operators can still use such a node.
    pub async fn reach_floor(&self) {
        // A new partition is raised before it is configured.
        let is_old =
            |it: &PartitionState| it.configured().is_some() && it.version() < Version::FLOOR;
        let replicas = self.node.groups.partitions();
        let was_below = self.control.state(|it| it.version()) < Version::FLOOR
            || replicas.into_iter().any(|(_, it)| it.with_state(is_old));
        while !self.control.allows(Version::FLOOR)
            || self.floor_objection().is_some()
            || (was_below && self.partitions_below_floor().any(|it| it.is_none()))
        {
            Backoff::Prompt.pause().await;
        }
    }

    /// Why the cluster is still below the floor, and what the operator can do about it.
    pub fn floor_objection(&self) -> Option<String> {
        let formed = self.control.state(|it| it.cluster().map(|_| it.version()));
        let floor = Version::FLOOR;
        let upgrading = || format!("the cluster is upgrading its data to format {floor}");
        let format = if self.node.file.is_below_floor() {
            self.node.file.format()
        } else {
            formed?
        };
        if format >= floor {
            let mut partitions = self.partitions_below_floor();
            return partitions.any(|it| it == Some(true)).then(upgrading);
        }
        Some(self.obstacle().map_or_else(upgrading, |obstacle| {
            format!(
                "the cluster has data format {format}, and must have format {floor} before it serves clients. {obstacle}"
            )
        }))
    }

    /// Whether this node keeps away from a member with an older release. It then knows nothing
    /// about the state of the other nodes.
    pub fn is_beside_older_release(&self) -> bool {
        !self.older.get().is_empty()
    }

    /// For each partition, whether its leader last reported a format below the floor.
    fn partitions_below_floor(&self) -> impl Iterator<Item = Option<bool>> {
        let count = self.control.state(|it| it.settings().partitions);
        (0..count).map(|number| {
            let report = self.members.peers.report_of(group_of(PartitionId(number)));
            report.map(|it| it.is_below_floor)
        })
    }

    /// The reason why the cluster cannot raise itself.
    fn obstacle(&self) -> Option<String> {
        let older = self.older.get();
        if !older.is_empty() {
            let older = Vec::from_iter(older.iter().map(|it| self.control.name_of(*it)));
            return Some(format!(
                "An older release runs on {}. Either stop all nodes, and start them with this release. Or, to keep serving, start the old binary on this node again, and run magpie ctl upgrade once all nodes run {}",
                older.join(", "),
                Version::FLOOR_RELEASE
            ));
        }
        let missing = self.members.missing_names();
        if !missing.is_empty() {
            let otherwise = match self.node.has_control() {
                true => "remove a node that is lost for good with magpie ctl remove",
                false => "follow docs/guides/recovery.md if a majority is lost for good",
            };
            return Some(format!(
                "That needs every member: start {missing} with this release, or {otherwise}"
            ));
        }
        let members = self.member_versions().into_iter();
        let full =
            members.filter(|(_, it)| it.as_ref().and_then(|it| it.fits_budget) == Some(false));
        let full = Vec::from_iter(full.map(|(node, _)| self.control.name_of(node)));
        (!full.is_empty()).then(|| {
            format!(
                "The data on {} exceeds the budget of memory, so that format would refuse new data at once: raise memory_max there, or accept the refusals with magpie ctl upgrade",
                full.join(", ")
            )
        })
    }

    /// Whether every member has loaded its data, and has the memory for it.
    pub(super) fn is_floor_due(&self) -> bool {
        let fits = |it: &SupportedVersions| it.fits_budget == Some(true);
        let mut members = self.member_versions().into_iter();
        members.all(|(_, versions)| versions.as_ref().is_some_and(fits))
    }

    /// Whether this node is below the floor, and a member answers with an older release. It asks with
    /// `hello`, which is the only call that all releases have.
    pub(crate) async fn has_older_member(&self) -> bool {
        if !self.node.file.is_below_floor() {
            return false;
        }
        let ask = async |(node, address): (_, String)| {
            let channel = self.node.channels.stranger(&address);
            let reply = hello(&self.node.config, &address, &channel, None).await;
            let older = reply.ok().filter(|it| it.newest < self.node.newest())?;
            (older.member.id == node).then_some(node)
        };
        let replies = futures::future::join_all(self.members.addresses().into_iter().map(ask));
        let older = Vec::from_iter(replies.await.into_iter().flatten());
        let has_any = !older.is_empty();
        self.older.set(older);
        has_any
    }

    /// Keeps the objection current, and logs it while it needs the operator. Runs until it is dropped.
    pub(crate) async fn watch_floor(self) {
        let log = ThrottledLog::default();
        while self.node.file.cluster().is_none() || self.node.file.is_below_floor() {
            self.has_older_member().await;
            Backoff::Slow.pause().await;
            if let Some(why) = self.floor_objection().filter(|_| self.obstacle().is_some()) {
                log.warn(&why);
            }
        }
        self.older.set(Vec::new());
    }
}
