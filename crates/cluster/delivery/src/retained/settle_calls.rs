//! Asks the other nodes to commit the retained QoS 0 messages that match a SUBSCRIBE.
//!
//! Concurrent SUBSCRIBE packets share a call. It is as slow as its slowest partition, so if it is late, each asks for its own filters alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::TopicFilter;
use magpie_partitions::{Partitions, proto};
use magpie_rpc::Channels;
use magpie_state::{NodeId, PartitionId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Request;

use crate::direct::rounds::Rounds;

/// The most requests that share a call, and the most filter bytes of each.
const SHARED_MAX: usize = 256;
const SHARED_BYTES_MAX: usize = 1024;
/// A shared call gets this fraction of the timeout.
const SHARED_PART: u32 = 4;

/// For each partition that was asked about, a log index that includes the node's matching messages.
pub(crate) type Indexes = Arc<BTreeMap<PartitionId, u64>>;

struct Question {
    partitions: Vec<PartitionId>,
    filters: Vec<TopicFilter>,
    answer: oneshot::Sender<Indexes>,
}

pub(crate) struct SettleCalls {
    channels: Channels,
    within: Duration,
    rounds: Rounds<Question>,
}

impl SettleCalls {
    pub(crate) fn new(partitions: &Partitions) -> Self {
        let (channels, stop) = (partitions.channels.clone(), partitions.stop.clone());
        let within = partitions.config.retained_wait();
        let shared = channels.clone();
        let rounds = Rounds::new(SHARED_MAX, stop, move |node, questions| {
            Box::pin(call_for_all(
                shared.clone(),
                node,
                within / SHARED_PART,
                questions,
            ))
        });
        Self {
            channels,
            within,
            rounds,
        }
    }

    /// The answer of each node; `None` if it failed or timed out.
    pub(crate) async fn ask(
        &self,
        nodes: &[NodeId],
        partitions: &[PartitionId],
        filters: &[TopicFilter],
    ) -> Vec<Option<Indexes>> {
        let began = Instant::now();
        let bytes: usize = filters.iter().map(|it| it.as_str().len()).sum();
        let share = async |queue: mpsc::Sender<Question>| {
            let (answer, answered) = oneshot::channel();
            let (partitions, filters) = (partitions.to_vec(), filters.to_vec());
            queue
                .send(Question {
                    partitions,
                    filters,
                    answer,
                })
                .await
                .ok()?;
            answered.await.ok()
        };
        let asking = nodes
            .iter()
            .zip(self.rounds.queues(nodes))
            .map(async |(node, queue)| {
                if bytes <= SHARED_BYTES_MAX
                    && let Ok(Some(indexes)) =
                        timeout_at(began + self.within / SHARED_PART, share(queue)).await
                {
                    return Some(indexes);
                }
                Box::pin(call(
                    &self.channels,
                    *node,
                    self.within,
                    partitions,
                    filters,
                ))
                .await
            });
        join_all(asking).await
    }
}

async fn call_for_all(
    channels: Channels,
    node: NodeId,
    within: Duration,
    mut questions: Vec<Question>,
) {
    questions.retain(|it| !it.answer.is_closed());
    let (mut partitions, mut filters) = (Vec::new(), Vec::new());
    for question in &mut questions {
        partitions.append(&mut question.partitions);
        filters.append(&mut question.filters);
    }
    partitions.sort_unstable();
    partitions.dedup();
    filters.sort_unstable();
    filters.dedup();
    if let Some(indexes) = call(&channels, node, within, &partitions, &filters).await {
        for question in questions {
            // The caller may have timed out.
            let _ = question.answer.send(Arc::clone(&indexes));
        }
    }
}

async fn call(
    channels: &Channels,
    node: NodeId,
    within: Duration,
    partitions: &[PartitionId],
    filters: &[TopicFilter],
) -> Option<Indexes> {
    let mut client = proto::links_client::LinksClient::new(channels.forwarding(node));
    let mut request = Request::new(proto::SettleRetainedRequest {
        partitions: partitions.iter().map(|it| u32::from(it.0)).collect(),
        filters: filters.iter().map(|it| it.as_str().to_owned()).collect(),
    });
    request.set_timeout(within);
    let reply = timeout(within, client.settle_retained(request)).await;
    let indexes = reply.ok()?.ok()?.into_inner().indexes;
    Some(Arc::new(partitions.iter().copied().zip(indexes).collect()))
}
