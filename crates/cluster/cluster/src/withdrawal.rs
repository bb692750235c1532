//! The data path's part in taking this node out of service, and in its return (ADR 52).

use futures::future::BoxFuture;
use magpie_partitions::Watch;
use magpie_task::Backoff;

use crate::{Cluster, Error};

impl Cluster {
    /// Waits until this node has no message in transit, and commits that no operation needs to wait
    /// for it. Call it when all clients are closed. It does not resolve without a quorum.
    pub fn withdraw(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.retained
                .retained_by(self.partitions.all().collect())
                .await;
            while self
                .direct
                .link_depths()
                .iter()
                .any(|(_, depth)| *depth > 0)
            {
                Backoff::Prompt.pause().await;
            }
            self.health.withdraw().await;
        })
    }

    /// Undoes a drain and a withdrawal, once the node is not set aside and has caught up.
    pub fn rejoin(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A lagging tail could offer a message whose erasure this node has missed.
            let catch_up = || async {
                loop {
                    let marked = self.outages.list();
                    for partition in &marked {
                        self.partitions.catch_up_later(*partition);
                    }
                    let mut others = Vec::from_iter(self.partitions.all());
                    others.retain(|it| !marked.contains(it));
                    let passed = self.subscriptions.passed(&others, Watch::default());
                    if !passed.await.contains(&None) {
                        return;
                    }
                    Backoff::Background.pause().await;
                }
            };
            self.health.rejoin(catch_up).await;
            self.health.undrain();
        })
    }

    /// Makes this node's routes current if SUBSCRIBE may not have waited for it. A drained node
    /// needs that before it publishes for the HTTP API.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if it cannot catch up with the control group.
    pub fn confirm_routes(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.settings.is_provisional() {
                return Err(Error::NotProposed(
                    "the node is waiting for the cluster's settings",
                ));
            }
            if self.health.lease.is_valid(std::time::Instant::now()) {
                return Ok(());
            }
            self.control.catch_up().await
        })
    }
}
