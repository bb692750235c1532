//! This node's side of leaving service and returning to it, when it is drained or set aside.
//!
//! Nothing waits for a withdrawn node, so it misses changes of memberships and erasures. It has no
//! lease from before its withdrawal can commit until it has closed all clients and caught up.

use std::sync::atomic::Ordering;
use std::time::Instant;

use magpie_state::control::Service;
use magpie_task::Backoff;

use super::Health;

impl Health {
    /// Resolves when the node must close all its clients, and then [rejoin](Self::rejoin).
    pub async fn taken_out(&self) {
        // The sender is in `self`.
        let _ = self.is_out.subscribe().wait_for(|is_out| *is_out).await;
    }

    /// Whether [`taken_out`](Self::taken_out) has resolved.
    pub fn is_out(&self) -> bool {
        *self.is_out.borrow()
    }

    /// Commits that no operation needs to wait for this node. Call it when the node has no client
    /// and no message in transit. It does not resolve without a quorum.
    pub async fn withdraw(&self) {
        let partitions = || {
            self.node
                .groups
                .partitions()
                .into_iter()
                .map(|(_, group)| group)
        };
        let has_no_heir = partitions().any(|group| group.members().voters.len() == 1);
        if has_no_heir {
            return;
        }
        // A leader publishes wills and events, for which its routes must be current.
        while let Some(group) = partitions().find(|it| self.must_give_away(it)) {
            self.give_away(&group).await;
            Backoff::Prompt.pause().await;
        }
        self.is_out.send_replace(true);
        while self.lease.is_valid(Instant::now()) {
            Backoff::Prompt.pause().await;
        }
        while !self.service().is_withdrawn {
            let service = Service {
                is_withdrawn: true,
                ..self.service()
            };
            if !self.control.set_service(self.node.local(), service).await {
                Backoff::Background.pause().await;
            }
        }
    }

    /// Resolves when the control group does not have this node set aside.
    pub async fn cleared(&self) {
        if self.is_out() {
            self.control.until_current().await;
            // The sender is in `self`.
            let _ = self
                .control
                .applied()
                .wait_for(|_| self.service().set_aside.is_none())
                .await;
        }
    }

    /// Undoes [`withdraw`](Self::withdraw). `catch_up` must resolve when this node has processed
    /// everything that the partitions committed before its call.
    pub async fn rejoin<F: Future<Output = ()>>(&self, catch_up: impl Fn() -> F) {
        if !self.is_out() {
            return;
        }
        // Catching up may need a slow leader to be deposed, for which this node must count.
        self.is_returning.store(true, Ordering::Relaxed);
        loop {
            self.cleared().await;
            // Once the return is committed, the others would have to wait for this.
            catch_up().await;
            // The commit also voids a withdrawal whose outcome is unknown.
            let service = Service {
                is_withdrawn: false,
                ..self.service()
            };
            if service.set_aside.is_none()
                && self.control.set_service(self.node.local(), service).await
            {
                break;
            }
            Backoff::Background.pause().await;
        }
        let index = *self.control.applied().borrow();
        catch_up().await;
        // Until another node knows of the return, it forwards no direct message to this one.
        let is_known = async {
            let knows = |node| self.members.peers.control_applied(node) >= index;
            while !self.members.serving_others().into_iter().all(knows) {
                Backoff::Prompt.pause().await;
            }
        };
        // A node that takes longer has lost its lease.
        let _ = tokio::time::timeout(self.node.config.lease(), is_known).await;
        magpie_failpoint::case!("a withdrawn node returns");
        self.is_out.send_replace(false);
    }

    /// Whether this node is set aside. With a hung disk, it learns that only from ping replies.
    pub(crate) fn is_set_aside(&self) -> bool {
        let applied = *self.control.applied().borrow();
        self.service().set_aside.is_some() || self.members.peers.has_set_aside_after(applied)
    }

    pub(crate) fn service(&self) -> Service {
        self.control.service_of(self.node.local())
    }
}
