//! Has every member of the cluster confirm a change. A member that is down is left out: it restarts before it accepts clients again.

use std::time::Duration;

use futures::future::join_all;
use magpie_state::NodeId;
use magpie_state::control::MemberState;
use magpie_task::Backoff;

use super::ControlGroup;

/// The first timeout for a node to apply a change.
const UPDATE_WITHIN: Duration = Duration::from_secs(6);

impl ControlGroup {
    /// Repeats `call` for each member of the cluster until it succeeds, or the member is down.
    pub async fn on_every_node<F: Future<Output = bool>>(&self, call: impl Fn(NodeId) -> F) {
        let is_up = |node| {
            self.state(|state| {
                state
                    .members()
                    .get(&node)
                    .is_some_and(|it| it.state == MemberState::Up)
            })
        };
        let nodes: Vec<NodeId> = self.state(|state| state.members().keys().copied().collect());
        let (call, is_up) = (&call, &is_up);
        let calls = nodes.into_iter().map(|node| async move {
            let down = async {
                while is_up(node) {
                    Backoff::Prompt.pause().await;
                }
            };
            tokio::select! {
                biased;
                () = down => {}
                () = until_done(|| call(node)) => {}
            }
        });
        join_all(calls).await;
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
