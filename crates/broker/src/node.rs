//! The broker of one node: starts the listeners and background tasks, and is the entry point for operators' requests.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magpie_access::Policy;
use magpie_audit::Audit;
use magpie_auth::{AnonymousAccess, Authenticator, Login};
use magpie_cluster::{Cluster, Events, OpaqueArc};
use magpie_codec::{MessageId, TopicName};
use magpie_config::Problem;
use magpie_session::{Eviction, SubscriptionChange};
use magpie_state::{ClientId, PartitionId};
use magpie_task::WAKES_PER_STEP;
use magpie_transport::{BindError, Listening, Stream, Tls};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::auth::access::Access;
use crate::auth::{password_sharing, revocation};
use crate::config::CLOSE_TIMEOUT;
use crate::connection::run_coarse_timers;
use crate::context::NodeContext;
use crate::delivery::{progress, tail};
use crate::drain_pace::{DrainPace, close_and_commit};
use crate::handle::ClientInfo;
use crate::mailbox::Outcome;
use crate::operator::acl_preview::{self, Foresight};
use crate::operator::gauges::{self, Totals};
use crate::operator::subscription_change::{self, Away};
use crate::operator::{clients, filters, receivers, sys_topics};
use crate::packet_trace::{TraceWanted, Traced};
use crate::publish::{NewMessage, NotPublished, publish_by_api};
use crate::{
    ClientPage, ClientQuery, Config, FilterPage, FilterQuery, ReceiverPage, ReceiverPlace,
    SubscriptionInfo, cluster_events, listener, task,
};

/// The broker of this node. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    /// Opaque, because each handler of the HTTP API holds a node. Connections get the inner pointer.
    context: OpaqueArc<Arc<NodeContext>>,
    listening: Arc<Mutex<Listening>>,
}

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A listener cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificate, or what belongs to it, cannot be used.
    #[error("{0}")]
    Tls(Problem),
    /// A file of the publish check cannot be used.
    #[error("{0}")]
    PublishCheck(Problem),
    /// Clients cannot be authenticated as it is configured.
    #[error(transparent)]
    Auth(#[from] magpie_auth::Error),
}

impl Node {
    /// Starts delivering committed messages and handling cluster events. Clients can connect after [`listen`](Self::listen).
    ///
    /// # Errors
    /// If the authentication settings cannot be used.
    ///
    /// # Panics
    /// If the cluster's tails were already taken, or outside a tokio runtime.
    pub fn start(
        config: Config,
        cluster: Cluster,
        events: Events,
        audit: Audit,
    ) -> Result<Self, Error> {
        for warning in config.auth.warnings() {
            warn!("{warning}");
        }
        let policy = cluster.access.policy();
        let access = Access::new(Authenticator::new(&config.auth)?, audit, &cluster);
        let checker = crate::publish::check::Checker::new(&config).map_err(Error::PublishCheck)?;
        let context = Arc::new(NodeContext::new(config, cluster, access, checker));
        for partition in 0..context.cluster.partitions() {
            task::spawn(tail::run(
                context
                    .cluster
                    .subscriptions
                    .take_tail(PartitionId(partition)),
                context.cluster.clone(),
                Arc::clone(&context.subscribers),
                Arc::clone(&context.registry),
                Arc::clone(&context.metrics),
            ));
        }
        task::spawn(cluster_events::run(
            events,
            context.cluster.clone(),
            Arc::clone(&context.registry),
            Arc::clone(&context.subscribers),
            Arc::clone(&context.metrics),
        ));
        task::spawn(gauges::run(Arc::clone(&context)));
        task::spawn(run_coarse_timers(Arc::clone(&context)));
        task::spawn(revocation::run(
            Arc::clone(&context.access),
            Arc::clone(&context.registry),
            policy,
            context.stop.clone(),
        ));
        task::spawn(password_sharing::run(
            Arc::clone(&context.access),
            Arc::clone(&context.registry),
            context.cluster.clone(),
            context.config.auth.password_sharing,
            context.stop.clone(),
        ));
        task::spawn(listener::ticket_sharing::run(Arc::clone(&context)));
        task::spawn(sys_topics::run(Arc::clone(&context)));
        task::spawn(progress::run(
            context.cluster.clone(),
            Arc::clone(&context.tracker),
            Arc::clone(&context.subscribers),
            context.stop.clone(),
        ));
        Ok(Self {
            context: OpaqueArc::new(context),
            listening: Arc::default(),
        })
    }

    /// Opens the listeners and accepts clients. Call it when the node may serve, and again to end a [drain](Self::drain). It does nothing if they are open.
    ///
    /// # Errors
    /// If the TLS files cannot be loaded or an address cannot be bound. No listener is open then.
    pub fn listen(&self) -> Result<Listening, Error> {
        if self.is_listening() {
            return Ok(self.listening());
        }
        let config = &self.context.config.listener;
        if config.has_tls() && self.context.tls().is_none() {
            let loaded = magpie_transport::load_tls(config, &self.context.ticket_keys).map_err(
                |problems| {
                    let first = problems.into_iter().next();
                    Error::Tls(first.expect("a failed load reports a problem"))
                },
            )?;
            self.context.note_certificate(&loaded);
            self.context.set_tls(Tls::new(loaded));
        }
        let (listeners, listening) =
            magpie_transport::bind(config, &self.context.config.websocket)?;
        let stop = CancellationToken::new();
        for listener in listeners {
            task::spawn(listener::run(
                listener,
                Arc::clone(&self.context),
                stop.clone(),
            ));
        }
        *self.listening.lock() = listening;
        *self.context.stop_listening.lock() = Some(stop);
        self.warn_if_no_client_can_connect();
        info!(
            mqtt = ?listening.mqtt, plain = ?listening.plain, mqtts = ?listening.mqtts, ws = ?listening.ws, wss = ?listening.wss,
            "listening"
        );
        Ok(listening)
    }

    /// Reloads the listeners' TLS files. Existing connections are unaffected. It blocks on file I/O, so do not call it on a worker thread.
    ///
    /// # Errors
    /// The problems of the files, which it has logged. The previous certificate stays in use.
    pub fn reload_tls(&self) -> Result<(), Vec<Problem>> {
        let metrics = &self.context.metrics;
        let loaded =
            magpie_transport::load_tls(&self.context.config.listener, &self.context.ticket_keys)
                .inspect_err(|problems| {
                    metrics.failed_tls_reloads.increment(1);
                    for problem in problems {
                        error!(
                            key = problem.key,
                            "{}; the certificate from before stays", problem.what
                        );
                    }
                })?;
        self.context.note_certificate(&loaded);
        match self.context.tls() {
            Some(tls) => tls.replace(loaded),
            None => self.context.set_tls(Tls::new(loaded)),
        }
        metrics.tls_reloads.increment(1);
        info!("the certificate was read again");
        Ok(())
    }

    /// Reads the files of the publish check again. It blocks on file I/O.
    ///
    /// # Errors
    /// A file is unusable. The previous contents stay in use.
    pub fn reload_publish_check(&self) -> Result<(), Problem> {
        self.context.checker.reload()
    }

    /// The authenticators, whose files can be reloaded.
    #[must_use]
    pub fn authenticator(&self) -> &Authenticator {
        &self.context.access.authenticator
    }

    /// Warns if a public listener is open but no client could authenticate.
    fn warn_if_no_client_can_connect(&self) {
        let config = &self.context.config;
        let addresses = config.listener.addresses();
        let is_public = |(_, address): &(_, Option<SocketAddr>)| {
            address.is_some_and(|address| !address.ip().is_loopback())
        };
        if config.listener.allow_anonymous.is_none()
            && addresses.iter().any(is_public)
            && !config.auth.has_authenticators()
            && !self.context.access.policy().has_users()
        {
            warn!(
                "there are no users yet, so remote clients cannot connect: add one (magpie ctl user add), or set allow_anonymous"
            );
        }
    }

    /// The addresses that clients can connect to; none before [`listen`](Self::listen).
    #[must_use]
    pub fn listening(&self) -> Listening {
        *self.listening.lock()
    }

    /// Whether [`shutdown`](Self::shutdown) has begun: for readiness.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.context.is_draining.load(Ordering::Relaxed)
    }

    /// Whether the listeners are open.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.context.stop_listening.lock().is_some()
    }

    /// [Drains](Self::drain) the node, and ends its background tasks for good.
    pub async fn shutdown(&self, drain: Duration) {
        self.context.is_draining.store(true, Ordering::Relaxed);
        self.drain(drain).await;
        self.context.stop.cancel();
    }

    /// Stops accepting connections and closes all clients, spread over `drain` so that they do not all reconnect at once. That takes longer if the
    /// cluster cannot commit their detaches as fast. Returns when they are closed. Dropping the future spares the remaining clients.
    pub async fn drain(&self, drain: Duration) {
        if let Some(stop) = self.context.stop_listening.lock().take() {
            stop.cancel();
        }
        let NodeContext {
            registry, cluster, ..
        } = &**self.context;
        let (started, count) = (Instant::now(), registry.attached_count().max(1));
        let (mut pace, mut step) = (DrainPace::new(), Vec::new());
        // Without time to spread them over, `await_no_clients` closes all at once.
        let shards = registry.shards().filter(|_| !drain.is_zero());
        for (closed, handle) in shards.flatten().enumerate() {
            let due = started + drain.mul_f32((closed as f32 / count as f32).min(1.0));
            // Timers have millisecond resolution, so many clients are closed per tick.
            if due > Instant::now() + Duration::from_millis(1) {
                tokio::time::sleep_until(due).await;
            }
            handle.mailbox.evict(Eviction::ShuttingDown);
            step.push(handle);
            if step.len() == WAKES_PER_STEP {
                pace.wait(close_and_commit(std::mem::take(&mut step), cluster))
                    .await;
            }
        }
        self.await_no_clients().await;
    }

    async fn await_no_clients(&self) {
        let registry = &self.context.registry;
        let deadline = Instant::now() + CLOSE_TIMEOUT * 2;
        while !registry.is_empty() {
            if Instant::now() > deadline {
                return warn!(
                    clients = registry.attached_count(),
                    "clients did not close in time"
                );
            }
            // Clients that connected in the meantime are closed too.
            registry.evict_all(Eviction::ShuttingDown);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Serves a client over a stream within this process, like one from loopback. The stream is dropped if the listeners are closed or full.
    pub fn accept_in_memory(&self, stream: Stream) {
        if self.is_listening() {
            listener::accept_in_memory(stream, &self.context);
        }
    }

    /// Attached clients, in no particular order.
    #[must_use]
    pub fn clients(&self) -> Vec<ClientInfo> {
        let handles = self.context.registry.shards().flatten();
        handles
            .filter_map(|it| clients::info(&self.context, &it))
            .collect()
    }

    /// A page of the attached clients.
    pub async fn find_clients(&self, query: ClientQuery) -> ClientPage {
        self.scan(move |context| clients::find(context, &query))
            .await
    }

    /// A client, if it is attached here.
    #[must_use]
    pub fn client(&self, client: &ClientId) -> Option<ClientInfo> {
        clients::info(&self.context, &*clients::attached(&self.context, client)?)
    }

    /// The subscriptions of a client in no order, if it is attached here.
    #[must_use]
    pub fn subscriptions(&self, client: &ClientId) -> Option<Vec<SubscriptionInfo>> {
        let handle = clients::attached(&self.context, client)?;
        Some(self.context.subscribers.of(&handle))
    }

    /// The time of each offline client's last packet, in Unix milliseconds; `None` if this node does not remember it.
    #[must_use]
    pub fn last_seen_ms(&self, clients: &[ClientId]) -> Vec<Option<u64>> {
        self.context.last_seen.seen_ms(clients.iter())
    }

    /// The subset of `usernames` that have a client attached to this node.
    pub async fn online(&self, usernames: HashSet<String>) -> Vec<String> {
        self.scan(|context| clients::online(context, usernames))
            .await
    }

    /// The subscriptions of attached clients that match a topic: at most `limit`, starting after `after`.
    pub async fn receivers(
        &self,
        topic: TopicName,
        after: Option<ReceiverPlace>,
        limit: usize,
    ) -> ReceiverPage {
        self.scan(move |context| receivers::find(context, &topic, after.as_ref(), limit))
            .await
    }

    /// A page of the topic filters of attached clients, with the number of subscribers of each.
    pub async fn find_filters(&self, query: FilterQuery) -> FilterPage {
        self.scan(move |context| filters::find(context, &query))
            .await
    }

    /// Closes a user's connections (MQTT 5 reason code 0x98), and returns their client ids.
    pub async fn kick_user(&self, username: String) -> Vec<ClientId> {
        self.scan(move |context| clients::kick_user(context, &username))
            .await
    }

    /// Adds, changes or removes a subscription for a user's clients on this node, or for the client `only`. The result omits clients that are closing
    /// or do not respond within two seconds.
    pub async fn change_subscription(
        &self,
        username: &str,
        only: Option<&ClientId>,
        change: &SubscriptionChange,
    ) -> Vec<(ClientId, Outcome)> {
        subscription_change::connected(&self.context, username, only, change).await
    }

    /// Like [`change_subscription`](Self::change_subscription), for an offline session of the user on any partition. Call it only if the cluster
    /// [allows](Cluster::allows) data format 3.
    ///
    /// # Errors
    /// If the session's partition, or one that the filter can match, does not respond. The call can be retried.
    pub async fn change_away_subscription(
        &self,
        username: &str,
        client: &ClientId,
        change: &SubscriptionChange,
    ) -> Result<Away, magpie_cluster::Error> {
        subscription_change::away(&self.context, username, client, change).await
    }

    /// Runs a scan of all clients on a blocking thread.
    async fn scan<T: Default + Send + 'static>(
        &self,
        scan: impl FnOnce(&NodeContext) -> T + Send + 'static,
    ) -> T {
        let context = Arc::clone(&self.context);
        let scanning = tokio::task::spawn_blocking(move || scan(&context));
        // The task fails only while the process exits.
        scanning.await.unwrap_or_default()
    }

    /// Closes a client's connection (MQTT 5 reason code 0x98). Returns false if it has none on this node.
    #[must_use]
    pub fn kick(&self, client: &ClientId) -> bool {
        self.context.registry.evict(client, Eviction::Kicked)
    }

    /// Publishes messages for the HTTP API, in order, and waits until they are accepted as a client's would be. Returns each message's id, if it has
    /// one, or its error.
    pub async fn publish(
        &self,
        messages: Vec<NewMessage>,
    ) -> Vec<Result<Option<MessageId>, NotPublished>> {
        publish_by_api(&self.context, self.context.next_number(), messages).await
    }

    /// Previews what this node's clients would lose under `policy`, and names at most `examples_max` of them.
    pub fn foresee(&self, policy: &Policy, examples_max: usize) -> Foresight {
        acl_preview::foresee(&self.context, policy, examples_max)
    }

    /// Whether a listener of this node accepts anonymous clients under `policy`.
    #[must_use]
    pub fn anonymous_access(&self, policy: &Policy) -> AnonymousAccess {
        let allowed = self.context.config.listener.allow_anonymous;
        let authenticator = &self.context.access.authenticator;
        authenticator.anonymous_access(policy, allowed, self.listening().has_loopback)
    }

    /// Whether a client with this user name, or with none, can connect to this node under a policy.
    #[must_use]
    pub fn login(&self, policy: &Policy, user: Option<&str>) -> Login {
        let authenticator = &self.context.access.authenticator;
        authenticator.login(policy, user, self.anonymous_access(policy))
    }

    /// Returns the events of a packet trace since the previous call. The first call starts the trace, and it expires if it is not polled for some
    /// seconds. `None` means that too many traces are running.
    #[must_use]
    pub fn trace(&self, id: u64, wanted: &TraceWanted) -> Option<Traced> {
        self.context.access.traces.follow(id, wanted)
    }

    /// Stops a packet trace.
    pub fn end_trace(&self, id: u64) {
        self.context.access.traces.end(id);
    }

    /// Counts the connections and subscriptions of this node.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.context.totals()
    }

    /// The connected members of share groups that have messages and have acknowledged none for 30 seconds, sorted.
    #[must_use]
    pub fn stalled_members(&self) -> Vec<ClientId> {
        self.context.shares.stalled_members()
    }

    /// The reader of message history.
    #[must_use]
    pub fn history(&self) -> &crate::delivery::history::Reader {
        &self.context.history
    }

    /// The cluster that it belongs to.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.context.cluster
    }

    /// The configuration in use.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.context.config
    }
}
