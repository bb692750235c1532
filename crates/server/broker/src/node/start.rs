//! Builds the parts of a node's broker, and starts its background tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use magpie_cluster::{Cluster, Events};
use magpie_state::PartitionId;
use magpie_task::Live;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::Error;
use crate::auth::access::Access;
use crate::auth::{password_sharing, revocation};
use crate::chats::Chats;
use crate::config::CurrentConfig;
use crate::connection::{CLOSES_PER_ROUND, CoarseTimers, Shared, wake_paused};
use crate::delivery::clients::Clients;
use crate::delivery::history::Reader;
use crate::delivery::progress::{self, ProgressTracker};
use crate::delivery::share_groups::ShareGroups;
use crate::delivery::subscribers::Subscribers;
use crate::delivery::{inbox_reads, tail};
use crate::limits::dropped_publishes::DroppedPublishes;
use crate::limits::over_limit::Resends;
use crate::limits::spent_limiters::SpentLimiters;
use crate::limits::startups::Startups;
use crate::listener::{Acceptor, ticket_sharing};
use crate::memory::{Memory, governor};
use crate::metrics::Metrics;
use crate::operator::shedding::Shedding;
use crate::operator::{gauges, sys_topics};
use crate::publish::check::Checker;
use crate::registry::Registry;
use crate::sessions::conflicts::Conflicts;
use crate::sessions::{Sessions, discards};
use crate::subscribe::replay::PageReader;
use crate::{Config, cluster_events, task};

/// Builds the parts that connections use, and starts the tasks of the share groups.
pub(super) fn build_shared(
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
        subscribers: Arc::new(Subscribers::new(
            cluster.partitions(),
            Arc::clone(cluster.direct.changes()),
        )),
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
            conflicts: Conflicts::default(),
            startups,
            closing_turns: magpie_task::Turns::new(CLOSES_PER_ROUND),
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
        spent_limiters: SpentLimiters::default(),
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
pub(super) fn spawn_tasks(
    shared: &Shared,
    acceptor: &Acceptor,
    events: Events,
    stop: &CancellationToken,
) {
    let (config, cluster) = (|| Arc::clone(&shared.config), || shared.cluster.clone());
    let (access, stop) = (|| Arc::clone(&shared.access), || stop.clone());
    let clients = || shared.clients.clone();
    let registry = || Arc::clone(&shared.clients.registry);
    for partition in (0..shared.cluster.partitions()).map(PartitionId) {
        let tail = shared.cluster.subscriptions.take_tail(partition);
        task::spawn(tail::run(tail, cluster(), clients()));
    }
    task::spawn(inbox_reads::unpark_all(cluster(), registry()));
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
        let budget = shared.cluster.budget.clone();
        let note_lasting = move |bytes| budget.note_lasting(bytes);
        let governing = governor::run(shared.memory.clone(), registry(), slots, note_lasting);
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
