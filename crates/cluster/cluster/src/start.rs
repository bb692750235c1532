//! Starts and stops a node's cluster subsystems. This module only wires them together; it holds no protocol rules.
//!
//! Storage, the server for other nodes and the control plane start first. Streams, tails and features follow once the cluster has formed, because they
//! need the number of partitions, and has reached the floor of the data format.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_archive::ReplicaArchives;
use magpie_archive::history::History;
use magpie_archive::sinks::Sinks;
use magpie_chats::memberships::TopicMemberships;
use magpie_chats::push;
use magpie_control::identity_file::{IdentityFile, check_log, check_required_cluster};
use magpie_control::{ControlParts, ControlPlane, FeedOf, Timekeeper};
use magpie_delivery::direct::forwarder::Forwarder;
use magpie_delivery::qos0::Qos0Buffers;
use magpie_delivery::queued::Queued;
use magpie_delivery::retained::Retained;
use magpie_delivery::sessions::Sessions;
use magpie_delivery::share::Shares;
use magpie_delivery::subscriptions::Subscriptions;
use magpie_delivery::tail::Feeds;
use magpie_dial::TcpListener;
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::{Clock, Partitions, clock};
use magpie_raft::Stores;
use magpie_rpc::{Channels, Directory, Guard, Handlers, Identity, NodeTls, Secret};
use magpie_state::control::Settings;
use magpie_state::{NodeIncarnation, Version};
use magpie_storage::{DataDir, Log, PayloadDir, RealDisk, SledStore};
use magpie_task::OpaqueArc;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::api::{Cluster, Features};
use crate::backup::Backups;
use crate::erasure::Eraser;
use crate::files::OpenFiles;
use crate::membership_files::MembershipFiles;
use crate::operator::fan_out::NodeQueries;
use crate::operator::inspect::Inspector;
use crate::scheduled::Scheduler;
use crate::settings::SettingsStore;
use crate::wills::Wills;
use crate::{Config, Event, Events, Fatal, StartError, handlers};

impl Cluster {
    /// Opens the data directory, starts the local Raft groups, listens for other nodes, and returns. Forming or joining a cluster continues
    /// in the background: wait for [`formed`](Self::formed) before using the data path, and for [`readiness`](magpie_control::Health::readiness) before
    /// accepting clients.
    ///
    /// # Errors
    /// The configuration is invalid, the data directory cannot be opened, or the listen address cannot be bound.
    // Boxed, so that everything it starts is compiled in this crate. Otherwise each crate that awaits it would compile Raft again.
    pub fn start(config: Config) -> BoxFuture<'static, Result<(Self, Events), StartError>> {
        Box::pin(start(config))
    }
}

/// The capacity of the broker's event queues for takeovers and for chats.
const EVENTS: usize = 256;
/// The direct messages of up to this many other nodes are delivered in parallel.
const LINK_QUEUES: usize = 8;
/// The capacity of each of those queues.
const LINK_FRAMES: usize = 64;
/// The page cache size of the state store. sled counts a page by its size on disk, and uses two to three times as much memory.
const STORE_CACHE_BYTES: u64 = 8 << 20;

/// How often the node tries to restore its disk reserves after using them.
const KEEP_RESERVE_EVERY: Duration = Duration::from_secs(60);

/// The grace period for running calls from other nodes at shutdown.
const SERVED_WITHIN: Duration = Duration::from_secs(1);

async fn start(config: Config) -> Result<(Cluster, Events), StartError> {
    let problems = config.problems();
    if !problems.is_empty() {
        let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
        return Err(StartError::Config(problems.join("; ")));
    }
    let config = Arc::new(config);
    let fatal = FatalSwitch::default();
    let disk = open_disk(&config).await?;
    let local = NodeIncarnation {
        node: disk.identity.node,
        incarnation: disk.identity.incarnation,
    };
    let listener = TcpListener::bind(&config.cluster_listen)
        .await
        .map_err(|error| {
            StartError::Config(format!(
                "cannot listen for other nodes on {} (cluster_listen): {error}",
                config.cluster_listen
            ))
        })?;

    let clock = Timekeeper::new_clock();
    let tls = load_tls(&config, &clock)?;
    let directory = Directory::default();
    let channels = Channels::with_tls(Arc::clone(&disk.identity), directory, tls.clone());
    let guard = Guard::new(Arc::clone(&disk.identity));
    let secret = |text: &str| Secret::new(text.as_bytes());
    guard.set_secrets(
        secret(config.cluster_secret.as_deref().unwrap_or_default()),
        config.second_cluster_secret.as_deref().map(secret),
    );
    let partitions = Partitions::new(local, config, channels, clock.clone());
    let feeds = Feeds::new(&partitions.config);
    let mut queues = Events::new();
    let mut new_queue = |capacity| {
        let (sender, receiver) = mpsc::channel(capacity);
        queues.push(receiver);
        sender
    };
    let events = new_queue(EVENTS);
    let (plane, handlers) = Box::pin(ControlPlane::start(ControlParts {
        partitions: partitions.clone(),
        identity_file: disk.identity_file.clone(),
        identity: Arc::clone(&disk.identity),
        guard: guard.clone(),
        tls: tls.clone(),
        log: disk.log.clone(),
        stores: disk.stores.clone(),
        feed_of: feed_of(feeds.clone(), partitions.groups.clone()),
        archives: Box::new(ReplicaArchives(partitions.clone())),
        events: events.clone(),
        fatal: fatal.clone(),
    }))
    .await
    .map_err(|error| match error {
        StartError::Disk(why) if disk.stores.rows.has_found_no_room() => StartError::Full(why),
        error => error,
    })?;
    let parts = Parts {
        partitions,
        plane,
        feeds,
        tls,
        fatal,
        events,
        chat_events: new_queue(EVENTS),
    };
    let cluster = Cluster(OpaqueArc::new(features(parts, &disk)));
    let link_queues = (0..LINK_QUEUES).map(|_| new_queue(LINK_FRAMES)).collect();
    let handlers = handlers::serve(handlers, &cluster, link_queues);
    magpie_task::spawn(run(cluster.clone(), disk, listener, handlers));
    Ok((cluster, queues))
}

fn load_tls(config: &Config, clock: &Clock) -> Result<Option<Arc<NodeTls>>, StartError> {
    let Some(files) = config.tls.clone() else {
        return Ok(None);
    };
    let tls = NodeTls::load(files, clock.clone());
    let tls = tls.map_err(|error| StartError::Config(error.to_string()))?;
    tls.tell_validity();
    Ok(Some(tls))
}

fn feed_of(feeds: Feeds, groups: Groups) -> FeedOf {
    Arc::new(move |partition| {
        let feed = feeds.restart(partition, &groups);
        let hold = feed.hold();
        (feed, hold)
    })
}

/// The running parts on which the features are built.
struct Parts {
    partitions: Partitions,
    plane: ControlPlane,
    feeds: Feeds,
    tls: Option<Arc<NodeTls>>,
    fatal: FatalSwitch,
    events: mpsc::Sender<Event>,
    chat_events: mpsc::Sender<Event>,
}

/// Creates the handles of all features.
fn features(parts: Parts, disk: &OnDisk) -> Features {
    let Parts {
        partitions,
        plane,
        feeds,
        ..
    } = parts;
    let retained = Retained::new(&partitions, &plane);
    let qos0 = Qos0Buffers::new(&partitions, &plane, &retained);
    let settle_qos0 = settle_all_of(qos0.clone());
    let sinks = Sinks::new(&partitions, &plane, Arc::clone(&settle_qos0));
    let skips = Arc::clone(&sinks.skips);
    let direct = Forwarder::new(&partitions, &plane, Arc::new(move |it| skips.count(it)));
    let queued = Queued::new(&partitions, &plane);
    let history = History::new(&partitions, &plane, settle_qos0);
    let sessions = Sessions::new(&partitions, &plane, direct.clone(), parts.events);
    let memberships = Arc::new(TopicMemberships::new(
        &partitions,
        &plane,
        &sessions,
        qos0.clone(),
        parts.chat_events,
    ));
    let erasures = Eraser::new(
        &partitions,
        &plane,
        &history,
        retained.clone(),
        qos0.clone(),
        Arc::clone(&memberships),
    );
    Features {
        access: plane.access.clone(),
        budget: plane.budget.clone(),
        backups: Backups::new(
            &partitions,
            &plane,
            &sessions,
            erasures.clone(),
            qos0.clone(),
        ),
        clock: partitions.clock.clone(),
        direct,
        disk: plane.disk.clone(),
        erasures,
        formats: plane.formats.clone(),
        health: plane.health.clone(),
        history,
        inspector: Inspector::new(&partitions, sessions.clone(), queued.clone()),
        loads: plane.loads.clone(),
        members: plane.members.clone(),
        qos0,
        outages: partitions.outages().clone(),
        queries: NodeQueries::new(&partitions, &plane),
        queued,
        removal: plane.removal.clone(),
        retained,
        scheduler: Scheduler::new(
            &partitions,
            &plane,
            Arc::clone(&memberships),
            sessions.clone(),
            disk.log.clone(),
        ),
        memberships,
        sessions,
        settings: SettingsStore::new(&partitions, &plane.control),
        shares: Shares::new(&partitions, &plane, feeds.clone()),
        sinks,
        subscriptions: Subscriptions::new(&partitions, &plane, feeds.clone()),
        partitions,
        control: plane.control.clone(),
        control_plane: plane,
        identity: Arc::clone(&disk.identity),
        tls: parts.tls,
        feeds,
        is_formed: watch::Sender::new(false),
        fatal: parts.fatal,
        is_saving_files: watch::Sender::new(false),
        stopped: CancellationToken::new(),
    }
}

fn settle_all_of(qos0: Qos0Buffers) -> magpie_archive::SettleQos0 {
    Arc::new(move || {
        let qos0 = qos0.clone();
        Box::pin(async move { qos0.settle_all().await })
    })
}

/// The open data directory and the stores in it.
struct OnDisk {
    dir: Arc<DataDir>,
    identity_file: IdentityFile,
    log: Log,
    store: Arc<SledStore>,
    stores: Stores,
    identity: Arc<Identity>,
}

/// Makes the data directory of a new node, which may already hold the `expected` entries. Blocks.
///
/// # Errors
/// The directory has other entries, or cannot be written.
pub fn prepare_data_dir(
    config: &Config,
    expected: &[std::ffi::OsString],
) -> Result<(), StartError> {
    check_required_cluster(config)?;
    let prepared = DataDir::prepare(&config.data_dir, expected);
    prepared.map_err(|error| StartError::from_storage(&config.data_dir, &error))
}

async fn open_disk(config: &Arc<Config>) -> Result<OnDisk, StartError> {
    let config = Arc::clone(config);
    let opened = magpie_task::spawn_blocking(move || {
        let in_dir =
            |error: magpie_storage::Error| StartError::from_storage(&config.data_dir, &error);
        check_required_cluster(&config)?;
        let dir = Arc::new(DataDir::open(&config.data_dir, config.newest.0).map_err(in_dir)?);
        let secret = Secret::new(
            config
                .cluster_secret
                .as_deref()
                .unwrap_or_default()
                .as_bytes(),
        );
        check_log(&dir)?;
        let identity_file = IdentityFile::open(Arc::clone(&dir))?;
        let identity = Identity::knowing(
            config.newest,
            identity_file.node(),
            identity_file.incarnation(),
            secret,
        );
        let end = dir.log_end().map_err(in_dir)?;
        let end = (identity_file.format() >= Version::LOG_END).then_some(end);
        let mut options = magpie_storage::Options::default();
        options.cache_bytes = config.buffer_bytes(options.cache_bytes, 1);
        options.queue_bytes = config.buffer_bytes(options.queue_bytes, 1);
        let (log, recovered) =
            Log::open_complete(dir.log_dir(), options, RealDisk, end).map_err(in_dir)?;
        tracing::info!(
            records = recovered.records,
            torn_tail = recovered.torn_tail.is_some(),
            "log recovered"
        );
        let store = Arc::new(SledStore::open(dir.db_dir(), STORE_CACHE_BYTES).map_err(in_dir)?);
        store.share_disk_with(&log).map_err(in_dir)?;
        let stores = Stores {
            rows: Arc::<SledStore>::clone(&store),
            payloads: PayloadDir::new(dir.payload_dir(), RealDisk),
        };
        magpie_raft::erase_remains(&log, &stores, |group| group != CONTROL).map_err(|error| {
            StartError::Disk(format!(
                "cannot remove the data of a former replica: {error}"
            ))
        })?;
        dir.keep_reserve();
        stores.payloads.keep_reserve();
        Ok(OnDisk {
            dir,
            identity_file,
            log,
            store,
            stores,
            identity,
        })
    });
    opened
        .await
        .map_err(|error| StartError::Disk(format!("opening the data directory failed: {error}")))?
}

/// Starts the data path and the tasks of all features.
fn form(cluster: &Features, settings: &Settings) {
    let Features {
        partitions,
        control,
        access,
        ..
    } = cluster;
    for ignored in partitions.config.ignored(settings) {
        tracing::warn!("{ignored}");
    }
    partitions.form(control.format().clone(), cluster.fatal.clone());
    cluster.subscriptions.form(&cluster.control_plane);
    cluster.retained.form(&cluster.disk, &cluster.health);
    cluster.qos0.form();
    cluster.shares.form();
    let wills = Wills {
        access: access.clone(),
        memberships: Arc::clone(&cluster.memberships),
        history: cluster.history.clone(),
        revocation_lists: cluster.scheduler.revocation_lists.clone(),
    };
    cluster.sessions.form(
        access,
        &cluster.queued,
        &cluster.feeds,
        &cluster.subscriptions,
        wills.into_check(),
    );
    cluster.memberships.form();
    cluster.scheduler.form();
    magpie_task::spawn(push::run(
        partitions.clone(),
        control.clone(),
        access.clone(),
        cluster.history.clone(),
    ));
    cluster.queued.start();
    cluster.history.start();
    magpie_task::spawn(cluster.erasures.clone().run());
    cluster.sinks.start();
    partitions
        .groups
        .lead(&partitions.stop, (), clock::keep_time);
    cluster.is_formed.send_replace(true);
}

/// Serves other nodes, starts the data path once the cluster has formed, follows the control state, and shuts down in order.
async fn run(cluster: Cluster, disk: OnDisk, listener: TcpListener, handlers: Arc<Handlers>) {
    let Partitions { groups, stop, .. } = &cluster.partitions;
    let served = magpie_task::spawn(magpie_rpc::serve(
        listener,
        cluster.tls.clone(),
        handlers,
        stop.clone(),
    ));
    let files = OpenFiles {
        dir: Arc::clone(&disk.dir),
        identity_file: disk.identity_file.clone(),
        log: disk.log.clone(),
        store: Arc::clone(&disk.store),
        groups: groups.clone(),
        disk: cluster.disk.clone(),
        fatal: cluster.fatal.clone(),
        is_saving: cluster.is_saving_files.clone(),
    };
    let watched = magpie_task::spawn(files.watch(stop.clone()));
    let membership_files = MembershipFiles {
        groups: groups.clone(),
        store: Arc::clone(&disk.stores.rows),
    };
    let follow = async {
        let mut settings = cluster.control.settings();
        let known = settings.wait_for(Option::is_some).await;
        let Ok(Some(settings)) = known.map(|it| it.clone()) else {
            return;
        };
        cluster.partitions.start_reads(settings.partitions);
        cluster.history.tend_replicas();
        cluster.formats.reach_floor().await;
        form(&cluster, &settings);
        tokio::join!(
            cluster.direct.follow_control(),
            cluster.erasures.spread_erasure_batches(),
            cluster.erasures.erase_expired_messages(),
            membership_files.maintain()
        );
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow => {}
        () = keep_reserves(&disk) => {}
    }
    // The last check needs the groups. It fails only if it panics, which ends the process.
    let _ = watched.await;
    for (_, group) in groups.partitions() {
        group.stop().await;
    }
    if let Some(control) = groups.control() {
        control.stop().await;
    }
    // Aborts calls that are still waiting after the grace period. Their callers retry on another node.
    let abort = served.abort_handle();
    match tokio::time::timeout(SERVED_WITHIN, served).await {
        Ok(Ok(Ok(()))) => {}
        Err(_) => abort.abort(),
        Ok(failed) => cluster.fatal.trip(Fatal::Disk(format!(
            "the listener for other nodes failed: {failed:?}"
        ))),
    }
    drop(disk);
    cluster.stopped.cancel();
}

/// Periodically takes back the disk space that is reserved for small files and for payload files. Never returns.
async fn keep_reserves(disk: &OnDisk) {
    loop {
        tokio::time::sleep(KEEP_RESERVE_EVERY).await;
        let dir = Arc::clone(&disk.dir);
        let payloads = disk.stores.payloads.clone();
        // It fails only if it panics, which ends the process.
        let _ = magpie_task::spawn_blocking(move || {
            dir.keep_reserve();
            payloads.keep_reserve();
        })
        .await;
    }
}
