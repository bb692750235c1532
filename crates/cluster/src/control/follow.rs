//! Follows the control state: updates addresses, incarnations and settings, and stops the node if its incarnation has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use magpie_raft::{Failure, Observer};
use magpie_state::NodeId;
use magpie_state::control::{ControlAnswer, ControlState, MemberState};
use tokio::sync::watch;

use super::ControlPlane;
use crate::Fatal;
use crate::interface::group_ids::CONTROL;

/// Counts the changes of the control state.
#[derive(Default)]
pub(super) struct Changes(AtomicU64);

impl Observer<ControlState> for Changes {
    fn applied(&self, _: u64, _: &Bytes, _: &ControlAnswer) {
        self.0.fetch_add(1, Ordering::Release);
    }

    fn jumped(&self, _: u64) {
        self.0.fetch_add(1, Ordering::Release);
    }
}

impl ControlPlane {
    /// A number that increases after each change of the state, and before its index counts as applied. Reading it takes no lock.
    #[inline]
    pub(crate) fn changes(&self) -> u64 {
        self.inner.changes.0.load(Ordering::Acquire)
    }

    /// Whether the applied control state makes every CONNECT read its user's topic memberships.
    pub(crate) fn uses_topic_memberships(&self) -> &watch::Sender<bool> {
        &self.inner.uses_topic_memberships
    }

    /// Whether the applied control state has a history rule.
    pub(crate) fn has_history_rules(&self) -> bool {
        self.inner.has_history_rules.load(Ordering::Relaxed)
    }

    /// Starts the control group, once the cluster is known.
    pub(super) async fn start_control(&self) -> Result<(), Fatal> {
        let inner = &self.inner;
        for (node, counter, address) in self.recorded() {
            self.place(node, counter, &address);
        }
        let hold = Arc::new(u64::MAX.into());
        let changes = Arc::clone(&inner.changes);
        let (group, _) = self.start_group(CONTROL, changes, hold).await?;
        let applied = group.watch_applied();
        inner.groups.set_control(group);
        self.follow_state();
        self.follow_policy().await;
        magpie_task::spawn(self.clone().follow(applied));
        Ok(())
    }

    /// Stops the node if a Raft group fails.
    pub(super) fn watch_failure(&self, mut failure: watch::Receiver<Option<Failure>>) {
        let (fatal, stop) = (self.inner.fatal.clone(), self.inner.stop.clone());
        magpie_task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                failed = failure.wait_for(Option::is_some) => {
                    let why = failed.ok().and_then(|why| why.clone());
                    if let Some(why) = why.filter(|_| !stop.is_cancelled()) {
                        fatal.trip(why.into());
                    }
                }
            }
        });
    }

    async fn follow(self, mut applied: watch::Receiver<u64>) {
        loop {
            let index = *applied.borrow_and_update();
            self.follow_state();
            // Updates the policy before publishing the index, so that an applied change is already enforced.
            self.follow_policy().await;
            self.inner.applied.send_replace(index);
            tokio::select! {
                () = self.inner.stop.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    fn follow_state(&self) {
        let inner = &self.inner;
        let known = inner.incarnations.load();
        let (incarnations, settings) = self.state(|state| {
            let members = state.members().values();
            let incarnations: BTreeMap<_, _> = members
                .map(|member| (member.id, (member.incarnation, member.state)))
                .collect();
            let settings = state.cluster().map(|_| state.settings().clone());
            (incarnations, settings)
        });
        inner.settings.send_if_modified(|known| {
            let changed = *known != settings;
            *known = settings;
            changed
        });
        if incarnations.is_empty() {
            return;
        }
        for (node, counter, address) in self.recorded() {
            self.place(node, counter, &address);
        }
        if **known != incarnations {
            let members: BTreeSet<NodeId> = incarnations.keys().copied().collect();
            let before = inner.channels.directory().watch().borrow().clone();
            for gone in before.keys().filter(|node| !members.contains(node)) {
                inner.channels.directory().remove(*gone);
                inner.channels.forget(*gone);
            }
            inner.peers.retain(&members);
            inner.address_book.retain(&members);
            inner.incarnations.store(Arc::new(incarnations));
        }
        self.format().set(self.state(ControlState::version));
        let is_used = self.state(ControlState::uses_topic_memberships);
        let flag = &inner.uses_topic_memberships;
        flag.send_if_modified(|known| std::mem::replace(known, is_used) != is_used);
        let has_rules = self.state(|state| !state.history().rules.is_empty());
        inner.has_history_rules.store(has_rules, Ordering::Relaxed);
        self.check_own_incarnation();
    }

    /// Stops the node if the state shows that it was removed, declared down or superseded.
    fn check_own_incarnation(&self) {
        let here = self.local();
        let (known, is_former) = self.state(|state| {
            let known = state.members().get(&here.node);
            let known = known.map(|member| (member.incarnation, member.state));
            (known, state.is_former(here.node))
        });
        match known {
            None if is_former => self.left(),
            Some((seen, MemberState::Down)) if seen == here.incarnation => self.declared_down(),
            Some((seen, _)) if seen.counter > here.incarnation.counter => self.fenced(seen),
            Some((seen, _))
                if seen.counter == here.incarnation.counter && seen != here.incarnation =>
            {
                self.fenced(seen);
            }
            _ => {}
        }
    }

    pub(super) fn left(&self) {
        let fatal = Fatal::Fenced(
            self.inner
                .file
                .fence("this node was removed from the cluster, or replaced"),
        );
        self.inner.fatal.trip(fatal);
    }

    pub(super) fn declared_down(&self) {
        let why = "the cluster declared this node down while it was unreachable; it must restart";
        self.inner.fatal.trip(Fatal::Down(String::from(why)));
    }

    pub(super) fn fenced(&self, newest: magpie_state::Incarnation) {
        let why = format!(
            "it is an old copy: the cluster knows a newer incarnation of this node (start number {})",
            newest.counter
        );
        self.inner
            .fatal
            .trip(Fatal::Fenced(self.inner.file.fence(&why)));
    }
}
