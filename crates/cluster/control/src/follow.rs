//! Follows the control state: updates addresses, incarnations and settings, and stops the node if its incarnation has ended.

use std::sync::Arc;

use magpie_partitions::Fatal;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_state::control::MemberState;
use magpie_task::OpaqueArc;
use tokio::sync::watch;

use crate::access::Access;
use crate::group::{ControlGroup, Incarnations};
use crate::members::Members;
use crate::placement::replicas::Replicas;
use crate::this_node::ThisNode;

/// Starts the control group, and passes its changes on to the other parts.
#[derive(Clone)]
pub(crate) struct Follower {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) access: Access,
    pub(crate) replicas: Replicas,
}

impl Follower {
    /// Starts the control group, once the cluster is known.
    pub(crate) async fn start_control(&self) -> Result<(), Fatal> {
        self.members.place_recorded();
        let hold = Arc::new(u64::MAX.into());
        let changes = self.control.observer();
        let (group, _) = self.replicas.start_group(CONTROL, changes, hold).await?;
        let applied = group.watch_applied();
        self.node.groups.set_control(group);
        self.follow_state();
        self.access.follow_policy().await;
        magpie_task::spawn(self.clone().follow(applied));
        Ok(())
    }

    async fn follow(self, mut applied: watch::Receiver<u64>) {
        loop {
            let index = *applied.borrow_and_update();
            self.follow_state();
            // Updates the policy before publishing the index, so that an applied change is already enforced.
            self.access.follow_policy().await;
            self.control.set_applied(index);
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    fn follow_state(&self) {
        let Some(incarnations) = self.control.copy_settings() else {
            return;
        };
        // A takeover that sees an ended incarnation relies on marks that are at least as new.
        let marks = self.control.state(|state| state.unavailable().clone());
        self.node.leaders.outages.set_marks(&marks);
        self.members.place_recorded();
        let forget_former =
            |now: &Incarnations| self.members.retain(&now.keys().copied().collect());
        self.control.copy_facts(incarnations, forget_former);
        self.members.observe_restarts();
        self.members.observe_downtimes();
        self.check_own_incarnation();
    }

    /// Stops the node if the state shows that it was removed, declared down or superseded.
    fn check_own_incarnation(&self) {
        let here = self.node.local();
        let (known, is_former) = self.control.state(|state| {
            let known = state.members().get(&here.node);
            let known = known.map(|member| (member.incarnation, member.state));
            (known, state.is_former(here.node))
        });
        match known {
            None if is_former => self.node.left(),
            Some((seen, MemberState::Down)) if seen == here.incarnation => {
                self.node.declared_down()
            }
            Some((seen, _)) if seen.counter > here.incarnation.counter => self.node.fenced(seen),
            Some((seen, _))
                if seen.counter == here.incarnation.counter && seen != here.incarnation =>
            {
                self.node.fenced(seen);
            }
            _ => {}
        }
    }
}
