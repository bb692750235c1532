//! Has every member of the cluster confirm a change. A member that is down or withdrawn is left
//! out: it catches up before it accepts clients again.

use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::Timeout;
use magpie_rpc::{Call, CallError};
use magpie_state::NodeId;
use magpie_task::Backoff;
use tokio::time::Instant;
use tonic::Status;

use super::ControlGroup;
use crate::proto::{AppliedReply, AppliedRequest};

/// The first timeout for a node to apply a change.
const UPDATE_WITHIN: Duration = Duration::from_secs(6);
/// How long an `Applied` call waits for the control log.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);

impl ControlGroup {
    /// Repeats a call to each member, including this node, until it succeeds or the member is out of
    /// service. The change that it confirms must be committed already.
    pub async fn on_every_node<C: Call + Clone>(&self, request: C) {
        const { assert!(C::METHOD.is_idempotent) };
        let nodes: Vec<NodeId> = self.state(|state| state.members().keys().copied().collect());
        let request = &request;
        let calls = nodes.into_iter().map(|node| async move {
            tokio::select! {
                biased;
                () = self.until_out_of_service(node) => {}
                () = self.until_done(node, request) => {}
            }
        });
        join_all(calls).await;
    }

    /// Waits until every member has applied an index of the control log.
    pub async fn applied_everywhere(&self, index: u64) {
        self.on_every_node(AppliedRequest { index }).await;
    }

    /// Waits until one member has applied an index of the control log. The caller bounds the wait
    /// for an unresponsive node.
    ///
    /// # Errors
    /// The member lags, or the call fails.
    pub async fn applied_on(&self, node: NodeId, index: u64) -> Result<(), CallError> {
        let request = AppliedRequest { index };
        self.node.calls.node(node, request, Timeout::Never).await?;
        Ok(())
    }

    pub(crate) async fn serve_applied(
        &self,
        request: AppliedRequest,
    ) -> Result<AppliedReply, Status> {
        match tokio::time::timeout(APPLIED_WITHIN, self.wait_applied(request.index)).await {
            Ok(()) => Ok(AppliedReply {}),
            Err(_) => Err(Status::deadline_exceeded(
                "the control log is not yet applied up to that index",
            )),
        }
    }

    /// Each timeout doubles the next one, because a busy node would never finish if it always had to
    /// start over.
    async fn until_done<C: Call + Clone>(&self, node: NodeId, request: &C) {
        let mut within = UPDATE_WITHIN;
        loop {
            let began = Instant::now();
            let reply = self
                .node
                .calls
                .node(node, request.clone(), Timeout::Exact(within));
            if reply.await.is_ok() {
                return;
            }
            if began.elapsed() >= within {
                within = within.saturating_mul(2);
            } else {
                Backoff::Prompt.pause().await;
            }
        }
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
