//! Asks the other nodes to commit the retained QoS 0 messages that match a SUBSCRIBE.
//!
//! Concurrent SUBSCRIBE packets share a call. It is as slow as its slowest partition, so if it is late, each asks for its own filters alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::TopicFilter;
use magpie_partitions::{Calls, Partitions, Timeout};
use magpie_rpc::{Rounds, Waiter, reply_to_all};
use magpie_state::{NodeId, PartitionId};
use tokio::time::timeout;

use crate::proto::SettleRetainedRequest;

/// The most requests that share a call, and the most filter bytes of each.
const SHARED_MAX: usize = 256;
const SHARED_BYTES_MAX: usize = 1024;
/// A shared call gets this fraction of the timeout.
const SHARED_PART: u32 = 4;

/// For each partition that was asked about, a log index that includes the node's matching messages.
pub(crate) type Indexes = Arc<BTreeMap<PartitionId, u64>>;

pub(crate) struct SettleCalls {
    calls: Calls,
    within: Duration,
    rounds: Rounds<NodeId, SettleRetainedRequest, Indexes>,
}

impl SettleCalls {
    pub(crate) fn new(partitions: &Partitions) -> Self {
        let within = partitions.config.retained_wait();
        let calls = partitions.calls.clone();
        Self {
            calls: calls.clone(),
            within,
            rounds: Rounds::new(SHARED_MAX, move |node, waiters| {
                Box::pin(call_for_all(
                    calls.clone(),
                    node,
                    within / SHARED_PART,
                    waiters,
                ))
            }),
        }
    }

    /// The answer of each node; `None` if it failed or timed out.
    pub(crate) async fn ask(
        &self,
        nodes: &[NodeId],
        partitions: &[PartitionId],
        filters: &[TopicFilter],
    ) -> Vec<Option<Indexes>> {
        let request = || SettleRetainedRequest {
            partitions: partitions.iter().map(|it| u32::from(it.0)).collect(),
            filters: filters.iter().map(|it| it.as_str().to_owned()).collect(),
        };
        let bytes: usize = filters.iter().map(|it| it.as_str().len()).sum();
        let asking = nodes.iter().map(async |node| {
            if bytes <= SHARED_BYTES_MAX {
                let shared = self.rounds.ask(*node, request());
                if let Ok(Some(indexes)) = timeout(self.within / SHARED_PART, shared).await {
                    return Some(indexes);
                }
            }
            call(&self.calls, *node, self.within, request()).await
        });
        join_all(asking).await
    }
}

async fn call_for_all(
    calls: Calls,
    node: NodeId,
    within: Duration,
    mut waiters: Vec<Waiter<SettleRetainedRequest, Indexes>>,
) {
    let mut all = SettleRetainedRequest::default();
    for (request, _) in &mut waiters {
        all.partitions.append(&mut request.partitions);
        all.filters.append(&mut request.filters);
    }
    all.partitions.sort_unstable();
    all.partitions.dedup();
    all.filters.sort_unstable();
    all.filters.dedup();
    if let Some(indexes) = call(&calls, node, within, all).await {
        reply_to_all(waiters, &indexes);
    }
}

async fn call(
    calls: &Calls,
    node: NodeId,
    within: Duration,
    request: SettleRetainedRequest,
) -> Option<Indexes> {
    let partitions = Vec::from_iter(request.partitions.iter().map(|it| PartitionId(*it as u16)));
    let reply = calls
        .node(node, request, Timeout::Exact(within))
        .await
        .ok()?;
    Some(Arc::new(
        partitions.into_iter().zip(reply.indexes).collect(),
    ))
}
