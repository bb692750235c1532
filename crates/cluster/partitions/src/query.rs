//! Sends calls to a node, to the leader of a partition, or to any of its replicas.
//!
//! A call to this node goes straight to its handler. A read that a client waits for is retried until
//! the publish deadline. A periodic task calls once, because its next round is the retry.
//!
//! Each failure is returned with its cause, and logged. Those of this node's own handlers are logged
//! at the level `debug`, because a local replica that lags or is missing is usual.

mod batch;
mod large;
mod requests;

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use magpie_raft::GroupId;
use magpie_rpc::{Call, CallError, Channels, Handlers, Incoming, Method, Payload, StreamCall};
use magpie_state::{NodeId, PartitionId};
use magpie_task::{Backoff, OpaqueArc, Throttle};
use tokio_util::sync::CancellationToken;

use self::batch::Batches;
pub(crate) use self::batch::serve_batch;
pub use self::large::{LARGE_BYTES_MIN, LargeReads};
pub use self::requests::{no_replica, partition_id, replica, topic_filters, unavailable};
use crate::interface::group_ids::group_of;
use crate::leaders::{Changes, Leaders, SILENT_AFTER};
use crate::{Config, Error};

const LOG: &str = "magpie_cluster::calls";

/// A local replica that lags gets this long to catch up before the leader is asked.
pub const LOCAL_WITHIN: Duration = Duration::from_millis(200);
/// The timeout for a node to accept a stream.
const OPEN_WITHIN: Duration = Duration::from_secs(3);

const NO_LEADER: CallError = CallError::not_sent("the partition has no known leader");
const LEADER_CHANGED: CallError = CallError::unknown("the partition has a new leader");

/// Makes this node's calls. Cheap to clone.
#[derive(Clone)]
pub struct Calls(OpaqueArc<Inner>);

struct Inner {
    node: NodeId,
    channels: Channels,
    leaders: Leaders,
    config: Arc<Config>,
    stop: CancellationToken,
    batches: Batches,
    /// The server owns them. They refer to this value, so a strong reference would leak the node.
    handlers: OnceLock<Weak<Handlers>>,
    /// By the path of the call.
    failures: Throttle<&'static str>,
}

/// How long a call waits for its reply. A `Duration` converts to the first variant.
#[derive(Debug, Clone, Copy)]
pub enum Timeout {
    /// This long, and [longer](Config::for_call) if the cluster is configured for slow links.
    Scaled(Duration),
    /// This long. The caller has allowed for the links.
    Exact(Duration),
    /// The caller bounds the wait.
    Never,
}

impl From<Duration> for Timeout {
    fn from(within: Duration) -> Self {
        Self::Scaled(within)
    }
}

impl Calls {
    pub(crate) fn new(
        channels: &Channels,
        leaders: &Leaders,
        config: &Arc<Config>,
        stop: &CancellationToken,
    ) -> Self {
        Self(OpaqueArc::new(Inner {
            node: channels.identity().node,
            channels: channels.clone(),
            leaders: leaders.clone(),
            config: Arc::clone(config),
            stop: stop.clone(),
            batches: Batches::new(channels.clone()),
            handlers: OnceLock::new(),
            failures: Throttle::default(),
        }))
    }

    /// Calls one node once.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn node<C: Call>(
        &self,
        node: NodeId,
        request: C,
        within: impl Into<Timeout>,
    ) -> Result<C::Reply, CallError> {
        let reply = self.send(node, C::METHOD, Payload::new(request), within.into());
        self.typed::<C>(reply.await?)
    }

    /// Calls the leader of a partition once.
    ///
    /// # Errors
    /// Also if the partition is unavailable, or its leader is unknown or changes.
    pub async fn leader<C: Call>(
        &self,
        partition: PartitionId,
        request: C,
        within: impl Into<Timeout>,
    ) -> Result<C::Reply, CallError> {
        let request = Payload::new(request);
        let reply = self.send_while_available(partition, C::METHOD, request, within.into());
        self.typed::<C>(reply.await?)
    }

    /// Repeats a call until the leader of a partition answers.
    ///
    /// # Errors
    /// As [`retry`](Self::retry), where the late error is [`Error::NotProposed`] with this text.
    pub async fn until_leader<C: Call + Clone>(
        &self,
        partition: PartitionId,
        request: C,
        too_late: &'static str,
    ) -> Result<C::Reply, Error> {
        const { assert!(C::METHOD.is_idempotent) };
        let within = self.0.config.publish_deadline;
        let attempt = || self.leader(partition, request.clone(), within);
        self.retry(partition, Error::NotProposed(too_late), attempt)
            .await
    }

    /// Repeats a call until the local replica of a partition answers, or else its leader, which has
    /// the timeout `within` for each attempt.
    ///
    /// # Errors
    /// As [`until_leader`](Self::until_leader).
    pub async fn until_replica<C: Call + Clone>(
        &self,
        partition: PartitionId,
        request: C,
        within: Duration,
        too_late: &'static str,
    ) -> Result<C::Reply, Error> {
        const { assert!(C::METHOD.is_idempotent) };
        // Each attempt begins here again, because a replica may have appeared or caught up.
        let attempt = || async {
            match self.node(self.0.node, request.clone(), LOCAL_WITHIN).await {
                Ok(reply) => Ok(reply),
                Err(_) => self.leader(partition, request.clone(), within).await,
            }
        };
        self.retry(partition, Error::NotProposed(too_late), attempt)
            .await
    }

    /// Repeats a read of a partition until it succeeds, or the publish deadline has passed.
    ///
    /// # Errors
    /// `too_late`; [`Error::Stopping`]. [`Error::Unavailable`] even with a local replica, which may
    /// lack an erasure that the lost majority has committed.
    pub async fn retry<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        partition: PartitionId,
        too_late: Error,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut cause = CallError::TIMED_OUT;
        let outcome = {
            let attempts = pin!(async {
                let mut again = RetryPause::new(&self.0.leaders);
                loop {
                    match attempt().await {
                        Ok(reply) => return reply,
                        Err(error) => cause = error,
                    }
                    again.pause().await;
                }
            });
            let attempts = self.0.leaders.outages.during(partition, attempts);
            tokio::select! {
                () = self.0.stop.cancelled() => return Err(Error::Stopping),
                outcome = tokio::time::timeout(self.0.config.publish_deadline, attempts) => outcome,
            }
        };
        outcome.unwrap_or_else(|_| Err(self.give_up(partition, too_late, &cause)))
    }

    /// Opens a stream to the leader of a partition, which must be another node.
    ///
    /// # Errors
    /// Also if the leader changes.
    pub async fn open<C: StreamCall>(
        &self,
        partition: PartitionId,
        leader: NodeId,
        requests: impl Stream<Item = C> + Send + 'static,
    ) -> Result<Incoming<C::Reply>, CallError> {
        debug_assert_ne!(leader, self.0.node, "a local leader needs no stream");
        let channel = self.0.channels.to(leader, C::METHOD.purpose);
        let opening = magpie_rpc::open(channel, requests, Some(OPEN_WITHIN));
        let leaders = &self.0.leaders;
        let opened = leaders.while_led_by(group_of(partition), leader, opening);
        let opened = opened.await.unwrap_or(Err(LEADER_CHANGED));
        opened.inspect_err(|cause| self.log_failure(leader, C::METHOD, cause))
    }

    /// Lets the calls to this node reach these handlers.
    pub(crate) fn serve_with(&self, handlers: &Arc<Handlers>) {
        self.0.handlers.get_or_init(|| Arc::downgrade(handlers));
    }

    /// The handlers of this node, unless it is starting or has stopped.
    pub fn handlers(&self) -> Option<Arc<Handlers>> {
        self.0.handlers.get()?.upgrade()
    }

    fn typed<C: Call>(&self, reply: Payload) -> Result<C::Reply, CallError> {
        let reply = reply.into_message().map_err(CallError::Failed);
        reply.inspect_err(|cause| self.log_unreadable(C::METHOD, cause))
    }

    fn send_while_available(
        &self,
        partition: PartitionId,
        method: &'static Method,
        request: Payload,
        within: Timeout,
    ) -> BoxFuture<'_, Result<Payload, CallError>> {
        Box::pin(async move {
            let outages = &self.0.leaders.outages;
            let checked = outages.check([partition]);
            let fail = |cause| self.unled(partition, method, cause);
            checked.map_err(|outage| fail(CallError::NotSent(outage.to_string().into())))?;
            let reply = pin!(self.send_to_leader(partition, method, request, within));
            let reply = outages.during(partition, reply).await;
            reply.unwrap_or_else(|outage| Err(fail(CallError::Unknown(outage.to_string().into()))))
        })
    }

    /// Ignores an outage of the partition, so that this node can catch up before that ends.
    pub(crate) async fn send_to_leader(
        &self,
        partition: PartitionId,
        method: &'static Method,
        request: Payload,
        within: Timeout,
    ) -> Result<Payload, CallError> {
        let leaders = &self.0.leaders;
        let leader = leaders.leader(group_of(partition));
        // This is usual at a start and during an election, which the log already shows.
        let leader = leader.ok_or(NO_LEADER)?;
        let reply = self.send(leader, method, request, within);
        if leader == self.0.node {
            // The local replica notices by itself when it no longer leads.
            return reply.await;
        }
        let reply = leaders.while_led_by(group_of(partition), leader, reply);
        let reply = reply.await;
        reply.unwrap_or_else(|| Err(self.unled(partition, method, LEADER_CHANGED)))
    }

    fn send(
        &self,
        node: NodeId,
        method: &'static Method,
        request: Payload,
        within: Timeout,
    ) -> BoxFuture<'_, Result<Payload, CallError>> {
        let is_local = node == self.0.node;
        let within = match within {
            Timeout::Scaled(within) if !is_local => Some(self.0.config.for_call(within)),
            Timeout::Scaled(within) | Timeout::Exact(within) => Some(within),
            Timeout::Never => None,
        };
        if is_local {
            return Box::pin(CallError::within(within, self.serve(method, request)));
        }
        Box::pin(async move {
            let reply = self.send_remote(node, method, request, within).await;
            reply.inspect_err(|cause| self.log_failure(node, method, cause))
        })
    }

    async fn serve(&self, method: &Method, request: Payload) -> Result<Payload, CallError> {
        let not_running = CallError::not_sent("the node is starting or stopping");
        let handlers = self.handlers().ok_or(not_running)?;
        let reply = handlers.serve(method.path, request);
        // A call that waits must not keep all features of a stopped node alive.
        drop(handlers);
        reply.await.map_err(|status| {
            tracing::debug!(target: LOG, call = method.path, cause = status.message(), "a local call has failed");
            CallError::Failed(status)
        })
    }

    async fn send_remote(
        &self,
        node: NodeId,
        method: &'static Method,
        request: Payload,
        within: Option<Duration>,
    ) -> Result<Payload, CallError> {
        if let Some(name) = method.batch_name
            && let Some(within) = within
            && let Some(reply) = self.0.batches.send(node, name, &request, within).await?
        {
            return Ok(reply);
        }
        count_call(method);
        let channel = self.0.channels.to(node, method.purpose);
        magpie_rpc::send(channel, method, request, within).await
    }

    fn log_failure(&self, node: NodeId, method: &Method, cause: &CallError) {
        self.0.channels.log_failure(method.path, &node, cause);
    }

    /// Logs that a call has found no leader that could answer it.
    fn unled(&self, partition: PartitionId, method: &Method, cause: CallError) -> CallError {
        let to = format_args!("the leader of partition {partition}");
        self.0.channels.log_failure(method.path, &to, &cause);
        cause
    }

    fn log_unreadable(&self, method: &Method, cause: &CallError) {
        if self.0.failures.admits_about(method.path) {
            tracing::warn!(target: LOG, call = method.path, %cause, "the reply of another node cannot be read");
        }
    }

    fn give_up(&self, partition: PartitionId, error: Error, cause: &CallError) -> Error {
        if self.0.failures.admits_about("deadline") {
            tracing::info!(target: LOG, %partition, %error, %cause, "a read has reached its deadline");
        }
        error
    }
}

fn count_call(method: &Method) {
    if method.path.starts_with("/magpie.cluster.v1.Partitions/") {
        magpie_metrics::PARTITION_CALLS_TOTAL.increment(1);
    }
}

/// Waits for a leader's reply to a proposal, however slow the commit is. Returns `None` if the
/// leader changes, or is [silent](Leaders::is_led).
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

#[cfg(test)]
mod tests;
