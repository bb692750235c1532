//! Which members are out of service, although they are up and vote (ADR 52).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ControlAnswer, ControlState, refused, rows};
use crate::{Incarnation, NodeId, Version};

/// Whether one incarnation of a member serves clients. Each begins with the default, in service,
/// unless the member is set aside for its [crashes](Slowness::Crashes).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Counts the changes, so that a delayed command cannot undo a later one.
    pub revision: u64,
    /// Why the node must not serve. Only the control group's leader changes it.
    pub set_aside: Option<Slowness>,
    /// The node delivers nothing, so no operation waits for it. Only the node itself clears this.
    pub is_withdrawn: bool,
}

/// The part of a node that is slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slowness {
    /// Writes to its log are slow, or hang.
    Disk,
    /// Its links to the other nodes are slow, congested or flapping.
    Network,
    /// Its process gets too little CPU time.
    Cpu,
    /// Its process keeps crashing. Only this cause outlasts an incarnation.
    Crashes,
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk",
            Self::Network => "network",
            Self::Cpu => "cpu",
            Self::Crashes => "crashes",
        })
    }
}

impl ControlState {
    /// The service state of a member's current incarnation.
    pub fn service(&self, node: NodeId) -> Service {
        self.services.get(&node).copied().unwrap_or_default()
    }

    /// Whether a member may be delivering messages: it is up, and not withdrawn.
    pub fn is_serving(&self, node: NodeId) -> bool {
        self.is_up(node) && !self.service(node).is_withdrawn
    }

    /// Whether a member was a standby when it last reported its role.
    pub fn is_standby(&self, node: NodeId) -> bool {
        self.standbys.contains(&node)
    }

    pub(super) fn set_standby(&mut self, node: NodeId, is_standby: bool) -> ControlAnswer {
        if !self.members.contains_key(&node) {
            return refused("not a member");
        }
        if is_standby {
            self.standbys.insert(node);
        } else {
            self.standbys.remove(&node);
        }
        self.changed.insert(rows::standby_key(node));
        ControlAnswer::Done
    }

    /// The member that is set aside. There is at most one.
    pub fn set_aside(&self) -> Option<NodeId> {
        let mut services = self.services.iter();
        services.find_map(|(node, service)| service.set_aside.map(|_| *node))
    }

    pub(super) fn set_service(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        mut service: Service,
    ) -> ControlAnswer {
        if !self.is_up(node) || self.members[&node].incarnation != incarnation {
            return refused("the incarnation is not up");
        }
        if service.revision != self.service(node).revision {
            return refused("the node's service state has changed");
        }
        let other = self.set_aside().filter(|other| *other != node);
        if let Some(other) = other.filter(|_| service.set_aside.is_some()) {
            if self.version < Version::EMPTIED_MEMBERS || !self.is_emptied(other) {
                return refused("another node is set aside");
            }
            self.drop_service(other);
        }
        service.revision += 1;
        self.services.insert(node, service);
        self.changed.insert(rows::service_key(node));
        ControlAnswer::Done
    }

    /// Drops what belongs to a member's incarnation, which has ended.
    pub(super) fn end_incarnation(&mut self, node: NodeId) {
        self.drop_routes(node);
        match self.services.get_mut(&node) {
            Some(service) if service.set_aside == Some(Slowness::Crashes) => {
                // The next incarnation gets no lease before it has applied this, so it never serves.
                service.is_withdrawn = true;
                service.revision += 1;
                self.changed.insert(rows::service_key(node));
            }
            _ => self.drop_service(node),
        }
    }

    pub(super) fn drop_service(&mut self, node: NodeId) {
        if self.services.remove(&node).is_some() {
            self.changed.insert(rows::service_key(node));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StateMachine as _;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const ASIDE: Service = Service {
        revision: 0,
        set_aside: Some(Slowness::Disk),
        is_withdrawn: true,
    };

    fn two_members() -> ControlState {
        let mut state = ControlState::default();
        state.restore(A, 0);
        let mut other = state.members[&A].clone();
        other.id = B;
        state.members.insert(B, other);
        state
    }

    fn set(state: &mut ControlState, node: NodeId, service: Service) -> bool {
        state.set_service(node, Incarnation::default(), service) == ControlAnswer::Done
    }

    #[test]
    fn a_delayed_withdrawal_does_not_undo_a_return() {
        let mut state = two_members();
        assert!(set(&mut state, A, Service::default()));
        assert!(!set(&mut state, A, ASIDE));
        assert!(state.is_serving(A));
    }

    #[test]
    fn one_node_is_set_aside_until_its_incarnation_ends() {
        let mut state = two_members();
        assert!(set(&mut state, A, ASIDE));
        let mut loaded = ControlState::default();
        for row in state.rows() {
            loaded.load(row).expect("its own row");
        }
        assert_eq!(
            loaded.service(A),
            Service {
                revision: 1,
                ..ASIDE
            }
        );
        assert!(!set(&mut state, B, ASIDE));
        let mut restarted = state.members[&A].clone();
        restarted.incarnation.counter += 1;
        state.announce(restarted, Incarnation::default());
        assert!(state.is_serving(A));
        assert!(!set(&mut state, A, ASIDE));
        assert!(set(&mut state, B, ASIDE));
    }

    #[test]
    fn the_crash_loop_of_an_emptied_member_gives_way() {
        let mut state = two_members();
        let crashing = Service {
            set_aside: Some(Slowness::Crashes),
            ..Service::default()
        };
        assert!(set(&mut state, B, crashing));
        state.mark_down(B, Incarnation::default());
        state.set_replicas(crate::PartitionId(0), vec![A, B]);
        assert!(!set(&mut state, A, ASIDE));
        state.set_replicas(crate::PartitionId(0), vec![A]);
        assert!(set(&mut state, A, ASIDE));
        assert_eq!(state.service(B), Service::default());
    }

    #[test]
    fn a_crash_loop_outlasts_incarnations_but_not_a_removal() {
        let mut state = two_members();
        let crashing = Service {
            set_aside: Some(Slowness::Crashes),
            ..Service::default()
        };
        assert!(set(&mut state, B, crashing));
        state.mark_down(B, Incarnation::default());
        let mut restarted = state.members[&B].clone();
        restarted.incarnation.counter += 1;
        state.announce(restarted.clone(), Incarnation::default());
        assert!(state.is_up(B) && !state.is_serving(B));
        assert_eq!(state.set_aside(), Some(B));
        state.mark_down(B, restarted.incarnation);
        assert_eq!(state.remove(B), ControlAnswer::Done);
        assert_eq!(state.set_aside(), None);
    }
}
