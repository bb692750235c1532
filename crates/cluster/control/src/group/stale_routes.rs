//! Withdraws the routes of nodes that are down or removed. A node that has restarted withdraws its own, in `delivery/direct/routes.rs`.

use magpie_codec::TopicFilter;
use magpie_state::control::{ControlAnswer, ControlCommand, ControlState, RouteChange};
use magpie_state::{NodeId, StateMachine};
use magpie_task::Backoff;

use super::ControlGroup;

/// The filters that one page visits. At 64 KiB each, they fit into one command.
const PAGE_FILTERS: u32 = 200;
/// The filter bytes at which a command is full, and the most changes in it.
const COMMAND_BYTES: usize = 1 << 20;
const COMMAND_CHANGES: usize = 2000;

impl ControlGroup {
    /// The next plain routes of a node, as many as fit into a command. Start with `Some(0)`; `from` is `None` after the last ones.
    pub async fn next_routes(&self, node: NodeId, from: &mut Option<u32>) -> Vec<TopicFilter> {
        let (mut filters, mut bytes) = (Vec::new(), 0);
        while let Some(at) =
            from.filter(|_| filters.len() < COMMAND_CHANGES && bytes < COMMAND_BYTES)
        {
            let (page, next) = self.state(|state| state.routes().page_of(node, at, PAGE_FILTERS));
            bytes += page.iter().map(|it| it.as_str().len()).sum::<usize>();
            filters.extend(page);
            *from = next;
            tokio::task::consume_budget().await;
        }
        filters
    }

    /// Runs until the node stops. Only the leader of the control group acts.
    pub(crate) async fn withdraw_stale_routes(self) {
        let mut applied = self.applied();
        let work = async {
            while applied.changed().await.is_ok() {
                while let Some(node) = self.node_with_stale_routes() {
                    self.withdraw_routes_of(node).await;
                    Backoff::Background.pause().await;
                }
            }
        };
        self.node.stop.run_until_cancelled(work).await;
    }

    fn node_with_stale_routes(&self) -> Option<NodeId> {
        let control = self.node.groups.control().filter(|it| it.is_leader())?;
        control.with_state(|state| {
            state
                .routes()
                .nodes()
                .find(|node| *node != self.node.id() && !state.is_up(*node))
        })
    }

    /// Stops at the first failure, which includes that the node is up again.
    async fn withdraw_routes_of(&self, node: NodeId) {
        let mut from = Some(0);
        while from.is_some() {
            let filters = self.next_routes(node, &mut from).await;
            if filters.is_empty() {
                return;
            }
            let withdraw = |filter| RouteChange { filter, members: 0 };
            let command = ControlCommand::Routes {
                node,
                // It is not the node's, so the command is refused if the node is up.
                incarnation: self.node.local().incarnation,
                changes: filters.into_iter().map(withdraw).collect(),
            };
            if !matches!(self.propose(command).await, Ok((_, ControlAnswer::Done))) {
                return;
            }
            // A checkpoint blocks `apply` while it collects the changed rows, so they must not accumulate faster than it writes them.
            if self.state(ControlState::wants_checkpoint) {
                Backoff::Background.pause().await;
            }
        }
    }
}
