//! The broker of one node: starts the listeners and background tasks, and is the entry point for operators' requests.

mod start;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_access::Policy;
use magpie_audit::Audit;
use magpie_auth::{AnonymousAccess, Authenticator, Login};
use magpie_cluster::{Cluster, Events, OpaqueArc};
use magpie_codec::{TopicFilter, TopicName};
use magpie_config::Problem;
use magpie_session::{Eviction, SubscriptionChange};
use magpie_state::ClientId;
use magpie_transport::{BindError, Listening, Stream, Transport};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::start::{build_shared, spawn_tasks};
use crate::auth::access::Access;
use crate::auth::revocation;
use crate::chats::Chats;
use crate::config::{CLOSE_TIMEOUT, ListenerFiles};
use crate::connection::Shared;
use crate::delivery::clients::Clients;
use crate::delivery::history::Reader;
use crate::delivery::samplers::Sampled;
use crate::drain_pace::evict_paced;
use crate::handle::ClientInfo;
use crate::latency::Latencies;
use crate::limits::over_limit::{OverLimitPolicy, Resender};
use crate::listener::{self, Acceptor};
use crate::listener_table::Listeners;
use crate::mailbox::Outcome;
use crate::memory::Memory;
use crate::operator::acl_preview::{self, Foresight};
use crate::operator::census::{self, Census};
use crate::operator::gauges::Totals;
use crate::operator::shedding::Shedding;
use crate::operator::subscription_change::{self, Away};
use crate::operator::{clients, filters, receivers};
use crate::packet_trace::{TraceWanted, Traced};
use crate::publish::{Accepted, NewMessage, NotPublished, publish_by_api};
use crate::{
    ClientPage, ClientQuery, Config, FilterPage, FilterQuery, ReceiverPage, ReceiverPlace,
    SubscriptionInfo, task,
};

/// The broker of this node. Cheap to clone.
#[derive(Clone)]
pub struct Node(OpaqueArc<Parts>);

/// Opaque, because each handler of the HTTP API holds a node.
struct Parts {
    shared: Arc<Shared>,
    acceptor: Arc<Acceptor>,
    listening: Mutex<Listening>,
    /// Closes the listeners; `None` while they are closed.
    stop_listening: Mutex<Option<CancellationToken>>,
    is_draining: AtomicBool,
    stop: CancellationToken,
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
        memory: Memory,
    ) -> Result<Self, Error> {
        for warning in config
            .auth
            .warnings()
            .into_iter()
            .chain(config.setting_warnings())
        {
            warn!("{warning}");
        }
        let authenticator = Authenticator::new(&config.auth, &cluster.clock)?;
        let allow_anonymous = config.listener.allow_anonymous;
        let listeners = Listeners::new(config.listener_policies(), allow_anonymous, &cluster.clock);
        let access = Arc::new(Access::new(authenticator, listeners, audit, &cluster));
        let stop = CancellationToken::new();
        let shared = Arc::new(build_shared(config, cluster, access, memory, &stop)?);
        let acceptor = Arc::new(Acceptor::new(Arc::clone(&shared)));
        let check = listener::revocation_check(&acceptor);
        shared.cluster.scheduler.check_certificates_with(check);
        spawn_tasks(&shared, &acceptor, events, &stop);
        Ok(Self(OpaqueArc::new(Parts {
            shared,
            acceptor,
            listening: Mutex::default(),
            stop_listening: Mutex::default(),
            is_draining: AtomicBool::new(false),
            stop,
        })))
    }

    /// Opens the listeners and accepts clients. Call it when the node may serve, and again to end a [drain](Self::drain). It does nothing if they are open.
    ///
    /// # Errors
    /// If the TLS files cannot be loaded or an address cannot be bound. No listener is open then.
    pub fn listen(&self) -> Result<Listening, Error> {
        if self.is_listening() {
            return Ok(self.listening());
        }
        let (config, acceptor) = (self.config(), &self.0.acceptor);
        acceptor.tls_files.load_missing().map_err(Error::Tls)?;
        let keepalive = config.listener.tcp_keepalive;
        let (listeners, listening) =
            magpie_transport::bind(&config.endpoints(), keepalive, &config.websocket)?;
        let stop = CancellationToken::new();
        let refuses_clients = &self.0.shared.refuses_clients;
        refuses_clients.store(false, Ordering::Relaxed);
        for listener in listeners {
            task::spawn(listener::run(listener, Arc::clone(acceptor), stop.clone()));
        }
        *self.0.listening.lock() = listening.clone();
        *self.0.stop_listening.lock() = Some(stop);
        self.warn_if_no_client_can_connect();
        info!(
            mqtt = listening.mqtt.map(tracing::field::display),
            plain = listening.plain.map(tracing::field::display),
            mqtts = listening.mqtts.map(tracing::field::display),
            ws = listening.ws.map(tracing::field::display),
            wss = listening.wss.map(tracing::field::display),
            "listening"
        );
        for (listener, address) in &listening.named {
            info!(listener, %address, "a named listener is open");
        }
        Ok(listening)
    }

    /// Reloads one entry of [`Config::listener_files`], closes the connections that a new list revokes, and returns warnings. It blocks on file I/O, so
    /// do not call it on a worker thread.
    ///
    /// # Errors
    /// The problems of the files, which it has logged. Their previous content stays in use.
    pub fn reload_tls(&self, files: &ListenerFiles) -> Result<Vec<Problem>, Vec<Problem>> {
        self.0.acceptor.tls_files.reload(files)
    }

    /// Reads the files of the publish check again. It blocks on file I/O.
    ///
    /// # Errors
    /// A file is unusable. The previous contents stay in use.
    pub fn reload_publish_check(&self) -> Result<(), Problem> {
        self.0.shared.checker.reload()
    }

    /// Applies the cluster-wide settings of `config`, and those that a reload can change. Its other
    /// values must be those of the start.
    pub fn reconfigure(&self, config: &Config) {
        let shared = &self.0.shared;
        shared.checker.reconfigure(config);
        shared.access.authenticator.reconfigure(&config.auth);
        let validity = config.auth.token_validity();
        shared.cluster.access.set_token_validity(validity);
        let limits = config.session.limits(shared.cluster.partitions());
        shared.sessions.limits.set(limits);
        if shared.current.set(config.clone()) {
            self.0.acceptor.set_rates(config);
        }
    }

    /// The authenticators, whose files can be reloaded.
    pub fn authenticator(&self) -> &Authenticator {
        &self.0.shared.access.authenticator
    }

    /// Warns if a public listener is open but no client could authenticate.
    fn warn_if_no_client_can_connect(&self) {
        let config = &self.0.shared.config;
        if self.0.shared.access.listeners.is_public_by_default()
            && !config.auth.has_authenticators()
            && !self.0.shared.access.policy().has_users()
        {
            warn!(
                "there are no users yet, so remote clients cannot connect: add one (magpie ctl user add), or set allow_anonymous"
            );
        }
    }

    /// The addresses that clients can connect to; none before [`listen`](Self::listen).
    pub fn listening(&self) -> Listening {
        self.0.listening.lock().clone()
    }

    /// The address at which a browser can connect over WebSocket, with or without TLS.
    pub fn websocket_address(&self, has_tls: bool) -> Option<SocketAddr> {
        let transport = if has_tls {
            Transport::Wss
        } else {
            Transport::Ws
        };
        let listeners = &self.0.shared.access.listeners;
        listeners.for_browsers(transport, &self.listening())
    }

    /// Whether [`shutdown`](Self::shutdown) has begun: for readiness.
    pub fn is_draining(&self) -> bool {
        self.0.is_draining.load(Ordering::Relaxed)
    }

    /// Whether the listeners are open.
    pub fn is_listening(&self) -> bool {
        self.0.stop_listening.lock().is_some()
    }

    /// [Drains](Self::drain) the node, and ends its background tasks for good.
    pub async fn shutdown(&self, drain: Duration) {
        self.0.is_draining.store(true, Ordering::Relaxed);
        self.drain(drain).await;
        self.0.stop.cancel();
    }

    /// Stops accepting connections and closes all clients, spread over `drain` so that they do not all reconnect at once. That takes longer if the
    /// cluster cannot commit their detaches as fast. Returns when they are closed. Dropping the future spares the remaining clients.
    pub async fn drain(&self, drain: Duration) {
        self.0.shared.refuses_clients.store(true, Ordering::Relaxed);
        if let Some(stop) = self.0.stop_listening.lock().take() {
            stop.cancel();
        }
        // Without time to spread them over, `await_no_clients` closes all at once.
        if !drain.is_zero() {
            let registry = &self.0.shared.clients.registry;
            let handles = registry.shards().flatten();
            evict_paced(handles, registry.attached_count(), drain, self.cluster()).await;
        }
        self.await_no_clients().await;
    }

    async fn await_no_clients(&self) {
        let registry = &self.0.shared.clients.registry;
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

    /// This node's part in a rebalance.
    pub fn shedding(&self) -> &Shedding {
        &self.0.shared.shedding
    }

    /// Serves a client over a stream within this process, like one from loopback. The stream is dropped if the listeners are closed or full.
    pub fn accept_in_memory(&self, stream: Stream) {
        if self.is_listening() {
            listener::accept_in_memory(stream, &self.0.acceptor);
        }
    }

    /// Attached clients, in no particular order.
    pub fn clients(&self) -> Vec<ClientInfo> {
        let all = &self.0.shared.clients;
        let handles = all.registry.shards().flatten();
        handles.filter_map(|it| clients::info(all, &it)).collect()
    }

    /// A page of the attached clients.
    pub async fn find_clients(&self, query: ClientQuery) -> ClientPage {
        self.scan(move |all| clients::find(all, &query)).await
    }

    /// Counts the attached clients by what the settings require of them.
    pub async fn census(&self) -> Census {
        let leeway = self.config().auth.jwt_leeway;
        self.scan(move |all| census::take(&all.registry, leeway))
            .await
    }

    /// A client, if it is attached here.
    pub fn client(&self, client: &ClientId) -> Option<ClientInfo> {
        let all = &self.0.shared.clients;
        clients::info(all, &*clients::attached(&all.registry, client)?)
    }

    /// The subscriptions of a client in no order, if it is attached here.
    pub fn subscriptions(&self, client: &ClientId) -> Option<Vec<SubscriptionInfo>> {
        let all = &self.0.shared.clients;
        let handle = clients::attached(&all.registry, client)?;
        Some(all.subscribers.of(&handle))
    }

    /// The subset of `usernames` that have a client attached to this node.
    pub async fn online(&self, usernames: HashSet<String>) -> Vec<String> {
        self.scan(|all| clients::online(&all.registry, usernames))
            .await
    }

    /// The subscriptions of attached clients that match a topic: at most `limit`, starting after `after`.
    pub async fn receivers(
        &self,
        topic: TopicName,
        after: Option<ReceiverPlace>,
        limit: usize,
    ) -> ReceiverPage {
        self.scan(move |all| receivers::find(&all.subscribers, &topic, after.as_ref(), limit))
            .await
    }

    /// A page of the topic filters of attached clients, with the number of subscribers of each.
    pub async fn find_filters(&self, query: FilterQuery) -> FilterPage {
        self.scan(move |all| filters::find(all, &query)).await
    }

    /// Closes a user's connections (MQTT 5 reason code 0x98), and returns their client ids.
    pub async fn kick_user(&self, username: String) -> Vec<ClientId> {
        self.scan(move |all| clients::kick_user(&all.registry, &username))
            .await
    }

    /// Closes the user's connections whose tokens are revoked, and counts them.
    pub fn close_revoked(&self, user: &str) -> usize {
        let shared = &self.0.shared;
        revocation::count_revoked(&shared.access, &shared.clients.registry, user)
    }

    /// Resolves when the user's evicted connections can write nothing more.
    pub async fn await_evicted(&self, user: &str) {
        revocation::await_evicted(&self.0.shared.clients.registry, user).await;
    }

    /// Adds, changes or removes a subscription for a user's clients on this node, or for the client `only`. The result omits clients that are closing
    /// or do not respond within two seconds.
    pub async fn change_subscription(
        &self,
        username: &str,
        only: Option<&ClientId>,
        change: &SubscriptionChange,
    ) -> Vec<(ClientId, Outcome)> {
        let registry = &self.0.shared.clients.registry;
        subscription_change::connected(registry, username, only, change).await
    }

    /// Like [`change_subscription`](Self::change_subscription), for an offline session of the user on any partition.
    ///
    /// # Errors
    /// If the session's partition, or one that the filter can match, does not respond. The call can be retried.
    pub async fn change_away_subscription(
        &self,
        username: &str,
        client: &ClientId,
        change: &SubscriptionChange,
    ) -> Result<Away, magpie_cluster::Error> {
        subscription_change::away(&self.0.shared.sessions, username, client, change).await
    }

    /// Runs a scan of all clients on a blocking thread.
    async fn scan<T: Default + Send + 'static>(
        &self,
        scan: impl FnOnce(&Clients) -> T + Send + 'static,
    ) -> T {
        let clients = self.0.shared.clients.clone();
        let scanning = tokio::task::spawn_blocking(move || scan(&clients));
        // The task fails only while the process exits.
        scanning.await.unwrap_or_default()
    }

    /// Closes a client's connection (MQTT 5 reason code 0x98). Returns false if it has none on this node.
    pub fn kick(&self, client: &ClientId) -> bool {
        let registry = &self.0.shared.clients.registry;
        registry.evict(client, Eviction::Kicked)
    }

    /// Publishes messages for the HTTP API, in order, and waits until they are accepted as a client's would be.
    pub async fn publish(&self, messages: Vec<NewMessage>) -> Vec<Result<Accepted, NotPublished>> {
        publish_by_api(&self.0.shared.checker, &self.0.shared.clients, messages).await
    }

    /// Previews what this node's clients would lose under `policy`, and names at most `examples_max` of them.
    pub fn foresee(&self, policy: &Policy, examples_max: usize) -> Foresight {
        let shared = &self.0.shared;
        acl_preview::foresee(&shared.clients, &shared.access, policy, examples_max)
    }

    /// Whether a listener of this node accepts anonymous clients under `policy`.
    pub fn anonymous_access(&self, policy: &Policy) -> AnonymousAccess {
        let listeners = &self.0.shared.access.listeners;
        listeners.anonymous_access(self.authenticator(), policy)
    }

    /// Whether the most exposed listeners of this node refuse anonymous clients under `policy`.
    pub fn requires_login(&self, policy: &Policy) -> bool {
        let listeners = &self.0.shared.access.listeners;
        listeners.requires_login(self.authenticator(), policy)
    }

    /// Whether a client with this user name, or with none, can connect to this node under a policy.
    pub fn login(&self, policy: &Policy, user: Option<&str>) -> Login {
        self.authenticator()
            .login(policy, user, self.anonymous_access(policy))
    }

    /// Returns the events of a packet trace since the previous call. The first call starts the trace, and it expires if it is not polled for some
    /// seconds. `None` means that too many traces are running.
    pub fn trace(&self, id: u64, wanted: &TraceWanted) -> Option<Traced> {
        self.0.shared.access.traces.follow(id, wanted)
    }

    /// Stops a packet trace.
    pub fn end_trace(&self, id: u64) {
        self.0.shared.access.traces.end(id);
    }

    /// Returns the samples of a filter's topics since the previous call. It starts and expires like
    /// a [trace](Self::trace). `None` means that too many filters are being sampled.
    pub fn sample_topics(&self, id: u64, filter: &TopicFilter) -> Option<Sampled> {
        let samplers = &self.0.shared.clients.subscribers.samplers;
        samplers.poll(id, filter, std::time::Instant::now())
    }

    /// Stops sampling a filter.
    pub fn end_sampling(&self, id: u64) {
        self.0.shared.clients.subscribers.samplers.end(id);
    }

    /// Reads the histograms of the clients' latency.
    pub fn latencies(&self) -> Latencies {
        let metrics = &self.0.shared.metrics;
        Latencies {
            publish: metrics.publish_duration.read(),
            connect: metrics.connect_duration.read(),
        }
    }

    /// Counts the connections and subscriptions of this node.
    pub fn totals(&self) -> Totals {
        Totals::of(&self.0.acceptor.slots, &self.0.shared.clients)
    }

    /// The connected members of share groups that have messages and have acknowledged none for 30 seconds, sorted.
    pub fn stalled_members(&self) -> Vec<ClientId> {
        self.0.shared.shares.stalled_members()
    }

    /// The listeners with client CAs, each with a digest of its CAs and of what its lists revoke.
    pub fn client_ca_digests(&self) -> impl Iterator<Item = (String, u32)> {
        let listeners = self.0.shared.access.listeners.iter();
        listeners.filter_map(|it| {
            Some((
                it.endpoint.name.clone(),
                it.tls.as_ref()?.verifier()?.digest(),
            ))
        })
    }

    /// Some of the client ids whose connections to this node keep being taken over.
    pub fn conflicting_clients(&self) -> Vec<ClientId> {
        let now = Instant::now().into_std();
        self.0.shared.sessions.conflicts.clients(now)
    }

    /// Some of the MQTT 3 clients that this node keeps disconnecting for a message over a limit.
    pub fn resenders(&self) -> Vec<Resender> {
        let shared = &self.0.shared;
        match shared.current.get().session.mqtt3_over_limit {
            OverLimitPolicy::Close => shared.resends.resenders(Instant::now().into_std()),
            OverLimitPolicy::Drop => Vec::new(),
        }
    }

    /// The reader of message history.
    pub fn history(&self) -> &Reader {
        &self.0.shared.history
    }

    /// The users' chat lists and read markers.
    pub fn chats(&self) -> &Chats {
        &self.0.shared.chats
    }

    /// The cluster that it belongs to.
    pub fn cluster(&self) -> &Cluster {
        &self.0.shared.cluster
    }

    /// The configuration at the start.
    pub fn config(&self) -> &Config {
        &self.0.shared.config
    }
}
