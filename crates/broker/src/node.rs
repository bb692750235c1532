//! The broker of one node: starts the listeners and background tasks, and is the entry point for operators' requests.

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
use magpie_state::{ClientId, PartitionId};
use magpie_task::Live;
use magpie_transport::{BindError, Listening, Stream, Transport};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::auth::access::Access;
use crate::auth::{password_sharing, revocation};
use crate::chats::Chats;
use crate::config::{CLOSE_TIMEOUT, CurrentConfig, ListenerFiles};
use crate::connection::{CoarseTimers, Shared, wake_paused};
use crate::delivery::clients::Clients;
use crate::delivery::history::Reader;
use crate::delivery::progress::{self, ProgressTracker};
use crate::delivery::samplers::Sampled;
use crate::delivery::share_groups::ShareGroups;
use crate::delivery::subscribers::Subscribers;
use crate::delivery::tail;
use crate::drain_pace::evict_paced;
use crate::handle::ClientInfo;
use crate::latency::Latencies;
use crate::limits::closing_turns::ClosingTurns;
use crate::limits::dropped_publishes::DroppedPublishes;
use crate::limits::over_limit::{OverLimitPolicy, Resender, Resends};
use crate::limits::spent_budgets::SpentBudgets;
use crate::limits::startups::Startups;
use crate::listener::{self, Acceptor, ticket_sharing};
use crate::listener_table::Listeners;
use crate::mailbox::Outcome;
use crate::memory::{Memory, governor};
use crate::metrics::Metrics;
use crate::operator::acl_preview::{self, Foresight};
use crate::operator::census::{self, Census};
use crate::operator::gauges::{self, Totals};
use crate::operator::shedding::Shedding;
use crate::operator::subscription_change::{self, Away};
use crate::operator::{clients, filters, receivers, sys_topics};
use crate::packet_trace::{TraceWanted, Traced};
use crate::publish::check::Checker;
use crate::publish::{Accepted, NewMessage, NotPublished, publish_by_api};
use crate::registry::Registry;
use crate::registry::last_seen::LastSeen;
use crate::sessions::conflicts::Conflicts;
use crate::sessions::{Sessions, discards};
use crate::subscribe::replay::PageReader;
use crate::{
    ClientPage, ClientQuery, Config, FilterPage, FilterQuery, ReceiverPage, ReceiverPlace,
    SubscriptionInfo, cluster_events, task,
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
    #[must_use]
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
    #[must_use]
    pub fn listening(&self) -> Listening {
        self.0.listening.lock().clone()
    }

    /// The address at which a browser can connect over WebSocket, with or without TLS.
    #[must_use]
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
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.0.is_draining.load(Ordering::Relaxed)
    }

    /// Whether the listeners are open.
    #[must_use]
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
    #[must_use]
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
    #[must_use]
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
    #[must_use]
    pub fn client(&self, client: &ClientId) -> Option<ClientInfo> {
        let all = &self.0.shared.clients;
        clients::info(all, &*clients::attached(&all.registry, client)?)
    }

    /// The subscriptions of a client in no order, if it is attached here.
    #[must_use]
    pub fn subscriptions(&self, client: &ClientId) -> Option<Vec<SubscriptionInfo>> {
        let all = &self.0.shared.clients;
        let handle = clients::attached(&all.registry, client)?;
        Some(all.subscribers.of(&handle))
    }

    /// The time of each offline client's last packet, in Unix milliseconds; `None` if this node does not remember it.
    #[must_use]
    pub fn last_seen_ms(&self, clients: &[ClientId]) -> Vec<Option<u64>> {
        self.0.shared.sessions.last_seen.seen_ms(clients.iter())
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
    #[must_use]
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
    #[must_use]
    pub fn anonymous_access(&self, policy: &Policy) -> AnonymousAccess {
        let listeners = &self.0.shared.access.listeners;
        listeners.anonymous_access(self.authenticator(), policy)
    }

    /// Whether the most exposed listeners of this node refuse anonymous clients under `policy`.
    #[must_use]
    pub fn requires_login(&self, policy: &Policy) -> bool {
        let listeners = &self.0.shared.access.listeners;
        listeners.requires_login(self.authenticator(), policy)
    }

    /// Whether a client with this user name, or with none, can connect to this node under a policy.
    #[must_use]
    pub fn login(&self, policy: &Policy, user: Option<&str>) -> Login {
        self.authenticator()
            .login(policy, user, self.anonymous_access(policy))
    }

    /// Returns the events of a packet trace since the previous call. The first call starts the trace, and it expires if it is not polled for some
    /// seconds. `None` means that too many traces are running.
    #[must_use]
    pub fn trace(&self, id: u64, wanted: &TraceWanted) -> Option<Traced> {
        self.0.shared.access.traces.follow(id, wanted)
    }

    /// Stops a packet trace.
    pub fn end_trace(&self, id: u64) {
        self.0.shared.access.traces.end(id);
    }

    /// Returns the samples of a filter's topics since the previous call. It starts and expires like
    /// a [trace](Self::trace). `None` means that too many filters are being sampled.
    #[must_use]
    pub fn sample_topics(&self, id: u64, filter: &TopicFilter) -> Option<Sampled> {
        let samplers = &self.0.shared.clients.subscribers.samplers;
        samplers.poll(id, filter, std::time::Instant::now())
    }

    /// Stops sampling a filter.
    pub fn end_sampling(&self, id: u64) {
        self.0.shared.clients.subscribers.samplers.end(id);
    }

    /// Reads the histograms of the clients' latency.
    #[must_use]
    pub fn latencies(&self) -> Latencies {
        let metrics = &self.0.shared.metrics;
        Latencies {
            publish: metrics.publish_duration.read(),
            connect: metrics.connect_duration.read(),
        }
    }

    /// Counts the connections and subscriptions of this node.
    #[must_use]
    pub fn totals(&self) -> Totals {
        Totals::of(&self.0.acceptor.slots, &self.0.shared.clients)
    }

    /// The connected members of share groups that have messages and have acknowledged none for 30 seconds, sorted.
    #[must_use]
    pub fn stalled_members(&self) -> Vec<ClientId> {
        self.0.shared.shares.stalled_members()
    }

    /// Some of the client ids whose connections to this node keep being taken over.
    #[must_use]
    pub fn conflicting_clients(&self) -> Vec<ClientId> {
        let now = Instant::now().into_std();
        self.0.shared.sessions.conflicts.clients(now)
    }

    /// Some of the MQTT 3 clients that this node keeps disconnecting for a message over a limit.
    #[must_use]
    pub fn resenders(&self) -> Vec<Resender> {
        let shared = &self.0.shared;
        match shared.current.get().session.mqtt3_over_limit {
            OverLimitPolicy::Close => shared.resends.resenders(Instant::now().into_std()),
            OverLimitPolicy::Drop => Vec::new(),
        }
    }

    /// The reader of message history.
    #[must_use]
    pub fn history(&self) -> &Reader {
        &self.0.shared.history
    }

    /// The users' chat lists and read markers.
    #[must_use]
    pub fn chats(&self) -> &Chats {
        &self.0.shared.chats
    }

    /// The cluster that it belongs to.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.0.shared.cluster
    }

    /// The configuration at the start.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0.shared.config
    }
}

/// Builds the parts that connections use, and starts the tasks of the share groups.
fn build_shared(
    config: Config,
    cluster: Cluster,
    access: Arc<Access>,
    memory: Memory,
    stop: &CancellationToken,
) -> Result<Shared, Error> {
    let startups = Arc::<Startups>::default();
    let history = Arc::new(Reader::new(
        cluster.clone(),
        config.history.concurrent_reads,
    ));
    let chats = Chats::new(cluster.clone(), Arc::clone(&history), Arc::clone(&startups));
    let checker = Checker::new(&config, cluster.clone(), Arc::clone(&history));
    let checker = Arc::new(checker.map_err(Error::PublishCheck)?);
    let metrics = Arc::new(Metrics::register());
    let clients = Clients {
        subscribers: Arc::new(Subscribers::new(cluster.partitions())),
        registry: Arc::new(Registry::new()),
        listeners: Arc::clone(&access.listeners),
        metrics: Arc::clone(&metrics),
        clock: cluster.clock.clone(),
        memory: memory.clone(),
    };
    let shares = ShareGroups::start(&cluster, &clients.subscribers, &metrics, &memory, stop);
    Ok(Shared {
        sessions: Arc::new(Sessions {
            cluster: cluster.clone(),
            memory: memory.clone(),
            limits: Live::new(config.session.limits(cluster.partitions())),
            access: Arc::clone(&access),
            checker: Arc::clone(&checker),
            registry: Arc::clone(&clients.registry),
            shares: Arc::clone(&shares),
            last_seen: LastSeen::default(),
            conflicts: Conflicts::default(),
            startups,
            closing_turns: ClosingTurns::new(),
            discard_counts: Semaphore::new(discards::COUNTS_MAX),
        }),
        replays: Arc::new(PageReader {
            cluster: cluster.clone(),
            memory: memory.clone(),
            slots: Semaphore::new(config.history.concurrent_replay_reads.into()),
            metrics: Arc::clone(&metrics),
        }),
        tracker: Arc::new(ProgressTracker::new(cluster.partitions())),
        coarse_timers: Arc::new(CoarseTimers::new(std::time::Instant::now())),
        dropped_publishes: DroppedPublishes::register(),
        resends: Resends::register(),
        spent_budgets: SpentBudgets::default(),
        has_ignored_retain: AtomicBool::new(false),
        refuses_clients: AtomicBool::new(false),
        shedding: Shedding::new(cluster.clone(), Arc::clone(&clients.registry)),
        lease: cluster.health.lease.clone(),
        current: Arc::new(CurrentConfig::new(config.clone())),
        config: Arc::new(config),
        cluster,
        memory,
        metrics,
        access,
        clients,
        shares,
        checker,
        history,
        chats: Arc::new(chats),
    })
}

/// Starts the background tasks, each with the parts that it uses.
fn spawn_tasks(shared: &Shared, acceptor: &Acceptor, events: Events, stop: &CancellationToken) {
    let (config, cluster) = (|| Arc::clone(&shared.config), || shared.cluster.clone());
    let (access, stop) = (|| Arc::clone(&shared.access), || stop.clone());
    let clients = || shared.clients.clone();
    let registry = || Arc::clone(&shared.clients.registry);
    for partition in (0..shared.cluster.partitions()).map(PartitionId) {
        let tail = shared.cluster.subscriptions.take_tail(partition);
        task::spawn(tail::run(tail, cluster(), clients()));
    }
    let watches = || Arc::clone(&shared.chats.watches);
    for queue in events {
        task::spawn(cluster_events::run(queue, cluster(), clients(), watches()));
    }
    task::spawn(watches().run(stop()));
    let slots = Arc::clone(&acceptor.slots);
    let gauges = gauges::run(
        Arc::clone(&shared.current),
        cluster(),
        access(),
        slots,
        clients(),
        stop(),
    );
    task::spawn(gauges);
    if shared.memory.usage().is_some() {
        let slots = Arc::clone(&acceptor.slots);
        let governing = governor::run(shared.memory.clone(), registry(), slots);
        let stop = stop();
        task::spawn(async move {
            stop.run_until_cancelled(governing).await;
        });
    }
    task::spawn(Arc::clone(&shared.coarse_timers).run(stop()));
    let policy = shared.cluster.access.policy();
    task::spawn(revocation::run(access(), registry(), policy, stop()));
    let stop_waking = stop();
    let waking = wake_paused(shared.lease.clone(), registry());
    task::spawn(async move {
        stop_waking.run_until_cancelled(waking).await;
    });
    let sharing = shared.config.auth.password_sharing;
    let passwords = password_sharing::run(access(), registry(), cluster(), sharing, stop());
    task::spawn(passwords);
    let keys = Arc::clone(&shared.access.listeners.ticket_keys);
    task::spawn(ticket_sharing::run(config(), cluster(), keys, stop()));
    let interval = shared.config.sys_topics.interval;
    task::spawn(sys_topics::run(interval, cluster(), clients(), stop()));
    let (tracker, subscribers) = (Arc::clone(&shared.tracker), clients().subscribers);
    task::spawn(progress::run(cluster(), tracker, subscribers, stop()));
}
