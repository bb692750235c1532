//! The ids of the Raft groups.

use magpie_raft::GroupId;
use magpie_state::PartitionId;

/// The control group of every cluster.
pub const CONTROL: GroupId = GroupId(0);

/// The Raft group of a partition.
pub const fn group_of(partition: PartitionId) -> GroupId {
    GroupId(1 + partition.0 as u32)
}

/// A group as messages to the operator name it.
pub fn name_of(group: GroupId) -> String {
    match group.0.checked_sub(CONTROL.0 + 1) {
        Some(number) => format!("partition {number}"),
        None => String::from("the control group"),
    }
}
