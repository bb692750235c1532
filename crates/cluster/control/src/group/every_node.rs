//! Has every member of the cluster confirm a change. A member that is down or withdrawn is left
//! out: it catches up before it accepts clients again.

use std::time::Duration;

use futures::future::join_all;
use magpie_state::NodeId;
use magpie_task::Backoff;

use super::ControlGroup;

/// The first timeout for a node to apply a change.
const UPDATE_WITHIN: Duration = Duration::from_secs(6);

impl ControlGroup {
    /// Repeats `call` for each member until it succeeds, or the member is out of service. The
    /// change must be committed already.
    pub async fn on_every_node<F: Future<Output = bool>>(&self, call: impl Fn(NodeId) -> F) {
        let nodes: Vec<NodeId> = self.state(|state| state.members().keys().copied().collect());
        let call = &call;
        let calls = nodes.into_iter().map(|node| async move {
            tokio::select! {
                biased;
                () = self.until_out_of_service(node) => {}
                () = until_done(|| call(node)) => {}
            }
        });
        join_all(calls).await;
    }

    /// Resolves if `node` is out of service at some time after this call.
    async fn until_out_of_service(&self, node: NodeId) {
        let until_seen = async || {
            while self.state(|state| state.is_serving(node)) {
                Backoff::Prompt.pause().await;
            }
        };
        until_seen().await;
        // The node may have returned before the change, without this replica knowing yet.
        self.until_current().await;
        until_seen().await;
        magpie_failpoint::case!(
            "a wait skips a withdrawn node",
            self.state(|state| state.is_up(node))
        );
    }
}

/// Repeats `call` until it succeeds. Each timeout doubles the next one, because a busy node would never finish if it always had to start over.
async fn until_done<F: Future<Output = bool>>(call: impl Fn() -> F) {
    let mut within = UPDATE_WITHIN;
    loop {
        match tokio::time::timeout(within, call()).await {
            Ok(true) => return,
            Ok(false) => Backoff::Prompt.pause().await,
            Err(_) => within = within.saturating_mul(2),
        }
    }
}
