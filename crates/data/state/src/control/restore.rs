//! Turns the control state of a lost cluster into that of a new one, which has a single member.

use std::sync::Arc;

use magpie_codec::{IdScheme, PartitionSplit};
use magpie_router::RouteTable;

use super::{ControlState, Member, MemberState, ROUTE_LIMITS};
use crate::{ClusterId, Incarnation, NodeId, PartitionId, Position, Version};

/// The most predecessors that a cluster remembers.
const REPLACED_MAX: usize = 16;

impl ControlState {
    /// The clusters from which this one was restored, the latest first. Their nodes are ignored as seeds.
    pub fn replaced(&self) -> &[ClusterId] {
        &self.replaced
    }

    /// The restores that have raised the number of partitions, oldest first. Message ids depend on them.
    pub fn splits(&self) -> Vec<PartitionSplit> {
        let split = |&(index, partitions): &(u64, u16)| PartitionSplit {
            upto: Position::end_of(index).0,
            partitions,
        };
        self.splits.iter().map(split).collect()
    }

    /// Sets the number of partitions that the logs after `index` have. Call [`restore`](Self::restore) next, which places them.
    pub fn split(&mut self, partitions: u16, index: u64) {
        let before = std::mem::replace(&mut self.settings.partitions, partitions);
        self.splits
            .extend((before != partitions).then_some((index, before)));
    }

    /// Makes this the state of a new cluster, in which `node` has all partitions. Store the result by its
    /// [rows](crate::StateMachine::rows).
    ///
    /// The new cluster id is `random`, apart from the bits that every message id contains.
    pub fn restore(&mut self, node: NodeId, random: u128) {
        // Every field is named, so that a new one needs a decision.
        let Self {
            cluster,
            replaced,
            version,
            raise,
            members,
            zones,
            standbys,
            budgets,
            memory_uses,
            services,
            former,
            placement,
            founders,
            unavailable,
            routes,
            route_bytes,
            history,
            sinks,
            shared_settings,
            backup_ids,
            // These are kept.
            settings,
            splits: _,
            access: _,
            uses_topic_memberships: _,
            last_backup_ms: _,
            changed: _,
        } = self;
        if let Some(old) = cluster {
            replaced.insert(0, *old);
            replaced.truncate(REPLACED_MAX);
            *old = ClusterId(old.0 & IdScheme::MASK | random & !IdScheme::MASK);
        }
        (*version, *raise) = (Version::NEWEST, None);
        // The node announces its name and addresses when it starts.
        let member = Member {
            id: node,
            incarnation: Incarnation::default(),
            name: node.to_string(),
            cluster_addr: String::new(),
            http_addr: String::new(),
            mqtt_addr: String::new(),
            state: MemberState::Up,
        };
        *members = [(node, member)].into();
        zones.0.clear();
        standbys.clear();
        budgets.clear();
        memory_uses.clear();
        services.clear();
        // The values stay, so that a node without a file deletes nothing by a default limit.
        Arc::make_mut(shared_settings).files.clear();
        former.clear();
        backup_ids.clear();
        let partitions = (0..settings.partitions).map(PartitionId);
        *placement = partitions.map(|id| (id, vec![node])).collect();
        founders.clear();
        unavailable.clear();
        // Partitions of other ages may have other rules. Their leaders copy only a revision above 0.
        history.revision += 1;
        sinks.restore();
        *routes = RouteTable::with_limits(ROUTE_LIMITS);
        *route_bytes = 0;
    }
}
