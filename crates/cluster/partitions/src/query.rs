//! Routes read-only queries to a local replica or to the partition leader. Each [`Query`] defines its own content.
//!
//! A read that a client waits for uses [`here_or_leader`], which retries until a deadline. A periodic task queries
//! [once](QueryContext::leader), because its next round is the retry.

mod batch;
mod large;

use std::pin::pin;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_raft::GroupId;
use magpie_rpc::{Channels, PeerChannel};
use magpie_state::{NodeId, PartitionId};
use magpie_task::Backoff;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use self::batch::Batched;
pub use self::batch::{BATCH_QUERIES_MAX, Batches, combine_results};
pub use self::large::{LARGE_BYTES_MIN, LargeReads};
use crate::groups::Groups;
use crate::interface::group_ids::group_of;
use crate::leaders::{Changes, Leaders, SILENT_AFTER};
use crate::replica_task::Partition;
use crate::{Config, Error};

/// The handles needed to query any partition.
#[derive(Clone, Copy)]
pub struct QueryContext<'a> {
    /// This node. It serves queries to the partitions that it leads without an RPC.
    pub node: NodeId,
    /// The replicas that serve local queries.
    pub groups: &'a Groups,
    /// Decides where a query goes, and when it is abandoned.
    pub leaders: &'a Leaders,
    /// Carries queries to other nodes.
    pub channels: &'a Channels,
    /// Combines them on the way.
    pub batches: &'a Batches,
    /// Extends the timeouts of queries to other nodes, if it supports long links.
    pub config: &'a Config,
}

/// A read that a client waits for: where to send it, and when to give up.
#[derive(Clone, Copy)]
pub struct ReadContext<'a> {
    /// Sends each attempt.
    pub asking: QueryContext<'a>,
    /// Paces and shares the large messages that come from other nodes.
    pub large: &'a LargeReads,
    /// Ends the read when the node stops.
    pub stop: &'a CancellationToken,
    /// The timeout of all attempts together.
    pub deadline: Duration,
}

/// A request that a node can serve from a replica. Implement it with [`query!`](crate::query!).
///
/// The requests are generated in this crate, so the crate that serves one may implement the trait only with a type of its own as `Owner`.
/// Each request has one implementation, and the compiler infers the parameter.
pub trait Query<Owner>: prost::Message + Sized + 'static {
    /// The reply to this request.
    type Answer: prost::Message + Default + 'static;

    /// The name of its gRPC method, if it may share a call with other queries. That suits those which a client causes in many partitions.
    const BATCHED_AS: Option<&str> = None;

    /// Sends the query to another node.
    fn send(
        request: Request<Self>,
        to: PeerChannel,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;

    /// Serves the query from the local replica.
    fn answer(self, groups: &Groups) -> impl Future<Output = Result<Self::Answer, Status>> + Send;
}

/// Implements [`Query`] for a request, given its reply type, its gRPC method, and the function that serves it from the local replicas.
#[macro_export]
macro_rules! query {
    ($request:ident -> $reply:ident: $call:ident, $serve:ident) => {
        $crate::query!($request -> $reply: $call, $serve, None);
    };
    (batched $request:ident -> $reply:ident: $call:ident, $serve:ident) => {
        $crate::query!($request -> $reply: $call, $serve, Some(stringify!($call)));
    };
    ($request:ident -> $reply:ident: $call:ident, $serve:ident, $batched_as:expr) => {
        const _: () = {
            use tonic::{Request, Response, Status};
            use $crate::proto;

            #[allow(unreachable_pub, reason = "callers in other crates infer it")]
            pub struct Owner;

            impl $crate::query::Query<Owner> for proto::$request {
                type Answer = proto::$reply;

                const BATCHED_AS: Option<&str> = $batched_as;

                async fn send(
                    request: Request<Self>,
                    to: magpie_rpc::PeerChannel,
                ) -> Result<Response<Self::Answer>, Status> {
                    proto::partitions_client::PartitionsClient::new(to)
                        .max_decoding_message_size(magpie_rpc::MESSAGE_BYTES_MAX)
                        .$call(request)
                        .await
                }

                async fn answer(
                    self,
                    groups: &$crate::groups::Groups,
                ) -> Result<Self::Answer, Status> {
                    $serve(groups, self).await
                }
            }
        };
    };
}

/// Counts a call to the service `Partitions` of another node.
pub fn count_call() {
    magpie_metrics::PARTITION_CALLS_TOTAL.increment(1);
}

impl QueryContext<'_> {
    /// Queries one node once. Returns `None` if the query fails or times out.
    pub async fn node<O, Q: Query<O>>(
        &self,
        node: NodeId,
        query: Q,
        within: Duration,
    ) -> Option<Q::Answer> {
        if node == self.node {
            let answer = tokio::time::timeout(within, query.answer(self.groups));
            return answer.await.ok()?.ok();
        }
        let within = self.config.for_call(within);
        let call = self.send(node, query, within);
        tokio::time::timeout(within, call).await.ok()?
    }

    /// Queries the leader of a partition once. Returns `None` if the partition is unavailable, no leader is known, the leader changes, or the
    /// query fails or times out.
    pub async fn leader<O, Q: Query<O>>(
        &self,
        partition: PartitionId,
        question: Q,
        within: Duration,
    ) -> Option<Q::Answer> {
        let asking = pin!(self.leader_despite_outage(partition, question, within));
        self.leaders.outages.during(partition, asking).await.ok()?
    }

    pub(crate) async fn leader_despite_outage<O, Q: Query<O>>(
        &self,
        partition: PartitionId,
        question: Q,
        within: Duration,
    ) -> Option<Q::Answer> {
        let group = group_of(partition);
        let leader = self.leaders.leader(group)?;
        if leader == self.node {
            let answer = tokio::time::timeout(within, question.answer(self.groups));
            return answer.await.ok()?.ok();
        }
        let call = self.send(leader, question, self.config.for_call(within));
        self.leaders.while_led_by(group, leader, call).await?
    }

    async fn send<O, Q: Query<O>>(
        &self,
        node: NodeId,
        query: Q,
        within: Duration,
    ) -> Option<Q::Answer> {
        let channel = self.channels.forwarding(node);
        if let Some(method) = Q::BATCHED_AS
            && let Batched::Answered(reply) = self
                .batches
                .send(node, &channel, method, &query, within)
                .await?
        {
            return prost::Message::decode(reply).ok();
        }
        let mut request = Request::new(query);
        request.set_timeout(within);
        count_call();
        Some(Q::send(request, channel).await.ok()?.into_inner())
    }
}

/// Reads from the local replica, else asks the leader, and repeats both until one of them answers.
///
/// Each round begins `here` again, because a replica may have appeared or caught up meanwhile.
///
/// # Errors
/// `too_late` when the deadline has passed; [`Error::Stopping`]. [`Error::Unavailable`] even with a
/// local replica, which may lack an erasure that the lost majority has committed.
pub async fn here_or_leader<T, Here, Leader>(
    context: ReadContext<'_>,
    partition: PartitionId,
    here: impl Fn() -> Here,
    leader: impl Fn() -> Leader,
    too_late: Error,
) -> Result<T, Error>
where
    Here: Future<Output = Option<T>>,
    Leader: Future<Output = Option<T>>,
{
    let asking = async {
        let mut again = RetryPause::new(context.asking.leaders);
        loop {
            if let Some(answer) = here().await {
                return answer;
            }
            if let Some(answer) = leader().await {
                return answer;
            }
            again.pause().await;
        }
    };
    let asking = pin!(asking);
    let asking = context.asking.leaders.outages.during(partition, asking);
    tokio::select! {
        () = context.stop.cancelled() => Err(Error::Stopping),
        answer = tokio::time::timeout(context.deadline, asking) => answer.map_err(|_| too_late)?,
    }
}

/// Waits for a leader's reply to a proposal, however slow the commit is. Returns `None` if the leader changes, or is
/// [silent](Leaders::is_led).
pub async fn committed<T>(
    leaders: &Leaders,
    group: GroupId,
    leader: NodeId,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let silence = async {
        tokio::time::sleep(SILENT_AFTER).await;
        while leaders.is_led(group) {
            Backoff::Prompt.pause().await;
        }
    };
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        () = leaders.is_another(group, leader) => None,
        () = silence => None,
    }
}

/// The pause between retries. It ends early when any leader changes.
pub struct RetryPause(Changes);

impl RetryPause {
    /// Changes of leader count from now on.
    pub fn new(leaders: &Leaders) -> Self {
        Self(leaders.changes())
    }

    /// Waits before the next attempt.
    pub async fn pause(&mut self) {
        tokio::select! {
            () = self.0.next() => {}
            () = Backoff::Prompt.pause() => {}
        }
    }
}

/// Validates the partition number of a request.
pub fn partition_id(number: u32) -> Result<PartitionId, Status> {
    u16::try_from(number)
        .map(PartitionId)
        .map_err(|_| Status::invalid_argument("no such partition"))
}

/// The local replica that serves a request.
pub fn replica(groups: &Groups, partition: PartitionId) -> Result<Partition, Status> {
    groups.partition(partition).ok_or_else(no_replica)
}

/// The error for a request to a node that has no replica of the partition.
pub fn no_replica() -> Status {
    Status::failed_precondition("this node has no replica of that partition")
}

/// Validates the topic filters of a request.
pub fn topic_filters(texts: Vec<String>) -> Result<Vec<TopicFilter>, Status> {
    let filters: Result<_, _> = texts.into_iter().map(TopicFilter::try_from).collect();
    filters.map_err(|_| Status::invalid_argument("not a topic filter"))
}

/// The error for a request that another replica may be able to serve.
pub fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

#[cfg(test)]
mod tests;
