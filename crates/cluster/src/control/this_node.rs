//! The fixed facts and handles of this node that all parts of the control plane need, and the ways in which its incarnation can end.

use std::sync::Arc;
use std::time::Duration;

use magpie_raft::GroupId;
use magpie_rpc::{Channels, Guard, Identity};
use magpie_state::control::{Member, MemberState};
use magpie_state::{NodeId, NodeIncarnation, Version};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::identity_file::IdentityFile;
use crate::interface::group_ids::CONTROL;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::partitions::groups::Groups;
use crate::partitions::leaders::Leaders;
use crate::{Config, Fatal};

/// This node in its current incarnation. It has no state of its own.
pub(super) struct ThisNode {
    pub(super) config: Arc<Config>,
    pub(super) file: IdentityFile,
    pub(super) identity: Arc<Identity>,
    pub(super) channels: Channels,
    pub(super) guard: Guard,
    pub(super) groups: Groups,
    pub(super) leaders: Leaders,
    pub(super) fatal: FatalSwitch,
    pub(super) stop: CancellationToken,
    pub(super) started: Instant,
}

impl ThisNode {
    pub(super) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// This node's id and current incarnation.
    pub(super) fn local(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.identity.node,
            incarnation: self.identity.incarnation,
        }
    }

    /// This node's member record for the current incarnation.
    pub(super) fn member(&self) -> Member {
        let config = &self.config;
        Member {
            id: self.id(),
            incarnation: self.identity.incarnation,
            name: config.node_name.clone(),
            cluster_addr: config.cluster_advertise.clone(),
            http_addr: config.http_addr.clone(),
            mqtt_addr: config.mqtt_addr.clone(),
            state: MemberState::Up,
        }
    }

    /// The seeds, sorted and deduplicated so that nodes can compare their lists.
    pub(super) fn seeds(&self) -> Vec<String> {
        let mut seeds = self.config.seeds.clone();
        seeds.sort();
        seeds.dedup();
        seeds
    }

    /// The newest data format that this node can read.
    pub(super) fn newest(&self) -> Version {
        self.identity.newest
    }

    /// Whether the leader of `group` was confirmed recently.
    pub(super) fn is_confirmed(&self, group: GroupId) -> bool {
        let age = self.config.quorum_lost_after;
        self.leaders.confirmed_within(group, age)
    }

    /// The time since a leader of the control group was last confirmed; `None` if none ever was.
    pub(super) fn cut_off_for(&self) -> Option<Duration> {
        self.leaders.confirmed_ago(CONTROL)
    }

    /// Whether the control group's leader was confirmed recently, so that the local state is not far behind.
    pub(super) fn has_control(&self) -> bool {
        let age = self.config.quorum_lost_after;
        self.leaders.confirmed_within(CONTROL, age)
    }

    pub(super) fn left(&self) {
        let fatal = Fatal::Fenced(
            self.file
                .fence("this node was removed from the cluster, or replaced"),
        );
        self.fatal.trip(fatal);
    }

    pub(super) fn declared_down(&self) {
        let why = "the cluster declared this node down while it was unreachable; it must restart";
        self.fatal.trip(Fatal::Down(String::from(why)));
    }

    pub(super) fn fenced(&self, newest: magpie_state::Incarnation) {
        let why = format!(
            "it is an old copy: the cluster knows a newer incarnation of this node (start number {})",
            newest.counter
        );
        self.fatal.trip(Fatal::Fenced(self.file.fence(&why)));
    }
}
