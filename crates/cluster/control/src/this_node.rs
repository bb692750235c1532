//! The fixed facts and handles of this node that all parts of the control plane need, and the ways in which its incarnation can end.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::leaders::Leaders;
use magpie_partitions::{Calls, Config, Fatal};
use magpie_raft::GroupId;
use magpie_rpc::{Call, CallError, Channels, Guard, Identity};
use magpie_state::control::{Member, MemberState};
use magpie_state::{NodeId, NodeIncarnation, Version};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::archives::Archives;
use crate::identity_file::IdentityFile;

/// This node in its current incarnation. It has no state of its own.
pub(crate) struct ThisNode {
    pub(crate) config: Arc<Config>,
    pub(crate) file: IdentityFile,
    pub(crate) identity: Arc<Identity>,
    pub(crate) channels: Channels,
    pub(crate) calls: Calls,
    pub(crate) guard: Guard,
    pub(crate) groups: Groups,
    pub(crate) archives: Box<dyn Archives>,
    pub(crate) leaders: Leaders,
    pub(crate) fatal: FatalSwitch,
    pub(crate) stop: CancellationToken,
    pub(crate) started: Instant,
}

impl ThisNode {
    /// Logs why a call on a channel has failed, for a caller that only retries.
    pub(crate) fn log_failure<C: Call>(&self, to: &dyn Display, cause: &CallError) {
        self.channels.log_failure(C::METHOD.path, to, cause);
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// This node's id and current incarnation.
    pub(crate) fn local(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.identity.node,
            incarnation: self.identity.incarnation,
        }
    }

    /// This node's member record for the current incarnation.
    pub(crate) fn member(&self) -> Member {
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
    pub(crate) fn seeds(&self) -> Vec<String> {
        let mut seeds = self.config.seeds.clone();
        seeds.sort();
        seeds.dedup();
        seeds
    }

    /// The newest data format that this node can read.
    pub(crate) fn newest(&self) -> Version {
        self.identity.newest
    }

    /// Whether the leader of `group` was confirmed recently.
    pub(crate) fn is_confirmed(&self, group: GroupId) -> bool {
        let age = self.config.quorum_lost_after;
        self.leaders.confirmed_within(group, age)
    }

    /// The time since a leader of the control group was last confirmed; `None` if none ever was.
    pub(crate) fn cut_off_for(&self) -> Option<Duration> {
        self.leaders.confirmed_ago(CONTROL)
    }

    /// Whether the control group's leader was confirmed recently, so that the local state is not far behind.
    pub(crate) fn has_control(&self) -> bool {
        let age = self.config.quorum_lost_after;
        self.leaders.confirmed_within(CONTROL, age)
    }

    pub(crate) fn left(&self) {
        let fatal = Fatal::Fenced(
            self.file
                .fence("this node was removed from the cluster, or replaced"),
        );
        self.fatal.trip(fatal);
    }

    pub(crate) fn declared_down(&self) {
        let why = "the cluster declared this node down while it was unreachable; it must restart";
        self.fatal.trip(Fatal::Down(String::from(why)));
    }

    pub(crate) fn fenced(&self, newest: magpie_state::Incarnation) {
        let previous = self.file.previous();
        // An incarnation that this directory has seen is an obstacle only while it runs.
        let why = if newest == previous || newest.counter < previous.counter {
            format!(
                "it is a clone of node {}, which was still running. An additional node needs an \
                 empty directory and its own address",
                self.id()
            )
        } else {
            format!(
                "it is an old copy: the cluster knows a newer incarnation of this node (start number {})",
                newest.counter
            )
        };
        self.fatal.trip(Fatal::Fenced(self.file.fence(&why)));
    }
}
