//! Zones: sets of nodes that can fail together, such as racks or availability zones.
//!
//! A node without a zone shares its fate with no other node, so a cluster without zones has no constraints.

use std::collections::{BTreeMap, BTreeSet};

use super::{ControlAnswer, ControlState, refused, rows};
use crate::{NodeId, Version};

/// The length limit of a Kubernetes label value.
const NAME_BYTES_MAX: usize = 63;

/// The zone of each node that has one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Zones(pub(super) BTreeMap<NodeId, String>);

impl Zones {
    /// Whether `name` has 1 to 63 ASCII letters, digits, hyphens, underscores and dots.
    pub fn is_name(name: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
    }

    /// Whether no node has a zone.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The zone of `node`, if it has one.
    pub fn of(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// How many of `nodes` are in the zone of `node`; 0 if it has no zone.
    pub fn count_with(&self, node: NodeId, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        self.of(node).map_or(0, |zone| {
            let nodes = nodes.into_iter();
            nodes.filter(|other| self.of(*other) == Some(zone)).count()
        })
    }

    /// The lowest limit per zone under which `count` of `members` can still be chosen.
    pub fn per_zone_max(&self, members: &BTreeSet<NodeId>, count: usize) -> usize {
        let sizes = self.sizes(members);
        let capacity = |limit: usize| {
            let excess = sizes.values().map(|size| size.saturating_sub(limit));
            members.len() - excess.sum::<usize>()
        };
        let mut limits = 1..count;
        limits
            .find(|limit| capacity(*limit) >= count)
            .unwrap_or(count)
    }

    /// The zones whose loss would leave these voters without a majority.
    pub fn critical_for(&self, voters: &BTreeSet<NodeId>) -> Vec<&str> {
        let sizes = self.sizes(voters).into_iter();
        let critical = sizes.filter(|(_, size)| size * 2 >= voters.len());
        critical.map(|(zone, _)| zone).collect()
    }

    /// How many of `nodes` each zone has.
    pub fn sizes(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<&str, usize> {
        let mut sizes = BTreeMap::new();
        for zone in nodes.iter().filter_map(|node| self.of(*node)) {
            *sizes.entry(zone).or_default() += 1;
        }
        sizes
    }
}

impl FromIterator<(NodeId, String)> for Zones {
    fn from_iter<I: IntoIterator<Item = (NodeId, String)>>(zones: I) -> Self {
        Self(zones.into_iter().collect())
    }
}

impl ControlState {
    /// The recorded zones of the members.
    pub const fn zones(&self) -> &Zones {
        &self.zones
    }

    pub(super) fn set_zone(&mut self, node: NodeId, zone: Option<String>) -> ControlAnswer {
        if self.version < Version::ZONES {
            return refused("zones need data format 4");
        }
        if !self.members.contains_key(&node) {
            return refused("not a member");
        }
        match zone {
            Some(zone) => self.zones.0.insert(node, zone),
            None => self.zones.0.remove(&node),
        };
        self.changed.insert(rows::zone_key(node));
        ControlAnswer::Done
    }
}

#[cfg(test)]
mod tests;
