//! Batches requests to other nodes: those that arrive during a call to a node share the next one.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use magpie_state::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Serves the requests of one round.
type Call<T> = dyn Fn(NodeId, Vec<T>) -> BoxFuture<'static, ()> + Send + Sync;

/// A queue of requests for each node, with its own task, so that an unresponsive node does not delay calls to the others.
pub(crate) struct Rounds<T> {
    queues: Mutex<HashMap<NodeId, mpsc::Sender<T>>>,
    call: Arc<Call<T>>,
    /// The most requests in a round, and in a queue. Further ones wait for capacity.
    requests_max: usize,
    stop: CancellationToken,
}

impl<T: Send + 'static> Rounds<T> {
    pub(crate) fn new(
        requests_max: usize,
        stop: CancellationToken,
        call: impl Fn(NodeId, Vec<T>) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        Self {
            queues: Mutex::default(),
            call: Arc::new(call),
            requests_max,
            stop,
        }
    }

    /// Returns the queues of `nodes`. Starts tasks for new nodes, and ends the tasks of nodes that are not listed.
    pub(crate) fn queues(&self, nodes: &[NodeId]) -> Vec<mpsc::Sender<T>> {
        let mut queues = self.queues.lock();
        queues.retain(|node, _| nodes.contains(node));
        let of = |&node| {
            queues
                .entry(node)
                .or_insert_with(|| self.start(node))
                .clone()
        };
        nodes.iter().map(of).collect()
    }

    fn start(&self, node: NodeId) -> mpsc::Sender<T> {
        let (call, requests_max) = (Arc::clone(&self.call), self.requests_max);
        let (queue, mut requests) = mpsc::channel(requests_max);
        magpie_task::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let mut round = Vec::new();
            while requests.recv_many(&mut round, requests_max).await > 0 {
                call(node, std::mem::take(&mut round)).await;
            }
        }));
        queue
    }
}
