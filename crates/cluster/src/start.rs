//! Starts and stops a node's cluster subsystems. This module only wires them together; it holds no protocol rules.
//!
//! Storage, the gRPC services and the control plane start first. Streams, tails and read indexes follow once the cluster has formed, because they
//! need the number of partitions.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::TopicFilter;
use magpie_dial::TcpListener;
use magpie_raft::{Registry, Stores};
use magpie_rpc::{Channels, Directory, Guard, Identity, MESSAGE_BYTES_MAX, NodeTls, Secret};
use magpie_state::control::Settings;
use magpie_state::{NodeIncarnation, PartitionId};
use magpie_storage::{DataDir, Log, PayloadDir, RealDisk, SledStore};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes as Services;
use tonic::service::interceptor::InterceptedService;

use crate::api::backup_slot::BackupSlot;
use crate::api::query_handler::QueryHandlerSlot;
use crate::api::{Cluster, DirectFilters, Formed, Subsystems, TailSlot};
use crate::control::identity_file::{IdentityFile, check_log, check_required_cluster};
use crate::control::{ControlParts, ControlPlane};
use crate::direct::forwarder::Forwarder;
use crate::direct::link::Links;
use crate::direct::link::retained_flush::RetainedFlush;
use crate::direct::routes::Routes;
use crate::erasure::Eraser;
use crate::history::HistoryTasks;
use crate::interface::group_ids::CONTROL;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::partitions::clock;
use crate::partitions::groups::Groups;
use crate::partitions::leaders::Leaders;
use crate::partitions::read_index::{self, ReadIndexParts, ReadIndexes};
use crate::proto;
use crate::queued::retention::Retention;
use crate::services::backups::BackupService;
use crate::services::links::LinkService;
use crate::services::operators::serve_operators;
use crate::services::partitions::PartitionService;
use crate::services::sessions::SessionService;
use crate::sessions::denied;
use crate::sessions::outbox::{self, OutboxParts, OutboxProgress};
use crate::sessions::takeover::{Takeover, TakeoverParts};
use crate::sessions::topic_memberships::TopicMemberships;
use crate::sessions::{push, queued_events};
use crate::share::{self, ShareParts};
use crate::sinks::Sinks;
use crate::stream::{Stream, StreamParts};
use crate::tail::barrier::{AdaptiveTimeout, TailBarrier};
use crate::tail::{Feeds, Interest, TailParts};
use crate::topics::retained::expiry;
use crate::topics::retained::settle_calls::SettleCalls;
use crate::topics::retained::write_behind::WriteBehind;
use crate::topics::scheduled::Scheduler;
use crate::{Config, Event, Events, Fatal, StartError};

impl Cluster {
    /// Opens the data directory, starts the local Raft groups, listens for other nodes, and returns. Forming or joining a cluster continues
    /// in the background: wait for [`formed`](Self::formed) before using the data path, and for [`readiness`](Self::readiness) before
    /// accepting clients.
    ///
    /// # Errors
    /// The configuration is invalid, the data directory cannot be opened, or the listen address cannot be bound.
    // Boxed, so that everything it starts is compiled in this crate. Otherwise each crate that awaits it would compile Raft again.
    pub fn start(config: Config) -> BoxFuture<'static, Result<(Self, Events), StartError>> {
        Box::pin(start(config))
    }
}

/// The capacity of the event queue to the broker.
const EVENTS: usize = 256;
/// The page cache size of the state store. sled counts a page by its size on disk, and uses two to three times as much memory.
const STORE_CACHE_BYTES: u64 = 8 << 20;

/// How often the node tries to restore its disk reserves after using them.
const KEEP_RESERVE_EVERY: Duration = Duration::from_secs(60);

/// The grace period for running calls from other nodes at shutdown.
const SERVED_WITHIN: Duration = Duration::from_secs(1);

/// The subsystems that exist before the cluster has formed.
struct Parts {
    config: Arc<Config>,
    local: NodeIncarnation,
    groups: Groups,
    leaders: Leaders,
    channels: Channels,
    feeds: Feeds,
    interest: Interest,
    control: ControlPlane,
    events: mpsc::Sender<Event>,
    sent: OutboxProgress,
    fatal: FatalSwitch,
    stop: CancellationToken,
}

async fn start(config: Config) -> Result<(Cluster, Events), StartError> {
    let problems = config.problems();
    if !problems.is_empty() {
        let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
        return Err(StartError::Config(problems.join("; ")));
    }
    let config = Arc::new(config);
    let stop = CancellationToken::new();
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

    let (groups, leaders, feeds, interest) = <(Groups, Leaders, Feeds, Interest)>::default();
    let tls = match config.tls.clone().map(NodeTls::load).transpose() {
        Ok(tls) => tls,
        Err(error) => return Err(StartError::Config(error.to_string())),
    };
    if let Some(tls) = &tls {
        tls.tell_validity();
    }
    let directory = Directory::default();
    let channels = Channels::with_tls(Arc::clone(&disk.identity), directory, tls.clone());
    let guard = Guard::new(Arc::clone(&disk.identity));
    let secret = |text: &str| Secret::new(text.as_bytes());
    guard.set_secrets(
        secret(config.cluster_secret.as_deref().unwrap_or_default()),
        config.second_cluster_secret.as_deref().map(secret),
    );
    let registry = Registry::default();
    let (events, taken_events) = mpsc::channel(EVENTS);
    let feed_of = {
        let feeds = feeds.clone();
        Arc::new(move |partition: PartitionId| {
            let feed = feeds.restart(partition);
            let hold = feed.hold();
            (
                feed as Arc<dyn magpie_raft::Observer<magpie_state::partition::PartitionState>>,
                hold,
            )
        })
    };
    let control = ControlPlane::start(ControlParts {
        config: Arc::clone(&config),
        identity_file: disk.identity_file.clone(),
        identity: Arc::clone(&disk.identity),
        channels: channels.clone(),
        guard: guard.clone(),
        registry: registry.clone(),
        log: disk.log.clone(),
        stores: disk.stores.clone(),
        groups: groups.clone(),
        leaders: leaders.clone(),
        feed_of,
        events: events.clone(),
        fatal: fatal.clone(),
        stop: stop.clone(),
    })
    .await
    .map_err(|error| match error {
        StartError::Disk(why) if disk.stores.rows.has_found_no_room() => StartError::Full(why),
        error => error,
    })?;
    let parts = Parts {
        config: Arc::clone(&config),
        local,
        groups,
        leaders: leaders.clone(),
        channels: channels.clone(),
        feeds,
        interest: interest.clone(),
        control: control.clone(),
        events,
        sent: OutboxProgress::default(),
        fatal: fatal.clone(),
        stop: stop.clone(),
    };
    let links = Links::new(
        channels.clone(),
        config.queue_bytes,
        config.publish_deadline,
        stop.clone(),
    );
    let cluster = Cluster {
        inner: OpaqueArc::new(Subsystems {
            config: Arc::clone(&config),
            local,
            tls,
            arrivals: RetainedFlush::new(channels.clone(), config.retained_wait(), stop.clone()),
            settle_calls: SettleCalls::new(channels.clone(), config.retained_wait(), stop.clone()),
            retained_wait: config.retained_wait(),
            routes: Routes::start(
                local,
                control.clone(),
                channels,
                config.route_linger,
                stop.clone(),
            ),
            forwarder: Forwarder {
                node: local.node,
                control: control.clone(),
                leaders: leaders.clone(),
                links: links.clone(),
                quorum_lost_after: config.quorum_lost_after,
                redirects: Arc::default(),
            },
            control,
            links,
            identity: Arc::clone(&disk.identity),
            interest,
            feeds: parts.feeds.clone(),
            formed: OnceLock::new(),
            is_formed: watch::Sender::new(false),
            direct: Arc::default(),
            fatal,
            log: disk.log.clone(),
            leaders,
            groups: parts.groups.clone(),
            channels: parts.channels.clone(),
            questions: QueryHandlerSlot::default(),
            recent_erasures: Default::default(),
            backup: BackupSlot {
                spool_dir: config.data_dir.clone(),
                ..BackupSlot::default()
            },
            publish_deadline: config.publish_deadline,
            stop: stop.clone(),
            stopped: CancellationToken::new(),
        }),
    };
    let services = parts.services(&cluster, &guard, &registry);
    magpie_task::spawn(run(cluster.clone(), parts, disk, listener, services));
    Ok((cluster, taken_events))
}

/// The open data directory and the stores in it.
struct OnDisk {
    dir: Arc<DataDir>,
    identity_file: IdentityFile,
    log: Log,
    stores: Stores,
    identity: Arc<Identity>,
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
        let (log, recovered) =
            Log::open(dir.log_dir(), Default::default(), RealDisk).map_err(in_dir)?;
        tracing::info!(
            records = recovered.records,
            torn_tail = recovered.torn_tail.is_some(),
            "log recovered"
        );
        let stores = Stores {
            rows: Arc::new(SledStore::open(dir.db_dir(), STORE_CACHE_BYTES).map_err(in_dir)?),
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
            stores,
            identity,
        })
    });
    opened
        .await
        .map_err(|error| StartError::Disk(format!("opening the data directory failed: {error}")))?
}

impl Parts {
    fn services(&self, cluster: &Cluster, guard: &Guard, registry: &Registry) -> Services {
        let partitions = PartitionService {
            groups: self.groups.clone(),
            feeds: self.feeds.clone(),
            control: self.control.clone(),
            stop: self.stop.clone(),
        };
        let links = LinkService::new(
            self.local.node,
            self.control.clone(),
            self.events.clone(),
            cluster.clone(),
            self.stop.clone(),
        );
        let sessions = SessionService {
            cluster: cluster.clone(),
        };
        let partitions = proto::partitions_server::PartitionsServer::new(partitions)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let links = proto::links_server::LinksServer::new(links)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let sessions = proto::sessions_server::SessionsServer::new(sessions);
        let backups = proto::backups_server::BackupsServer::new(BackupService(cluster.clone()));
        let operators = serve_operators(cluster.clone());
        let guarded = Services::new(registry.service(guard))
            .add_service(InterceptedService::new(partitions, guard.members()))
            .add_service(InterceptedService::new(links, guard.members()))
            .add_service(InterceptedService::new(sessions, guard.members()))
            .add_service(InterceptedService::new(backups, guard.members()))
            .add_service(InterceptedService::new(operators, guard.members()));
        let (formation, members) = self.control.services();
        guarded.add_service(formation).add_service(members)
    }

    /// Starts the streams, tails and read indexes, once the number of partitions is known.
    fn form(&self, settings: &Settings, log: &Log) -> Formed {
        let ended: Arc<dyn Fn() + Send + Sync> = {
            let fatal = self.fatal.clone();
            Arc::new(move || {
                fatal.trip(Fatal::Down(
                    "a partition declared this incarnation of the node down".to_owned(),
                ))
            })
        };
        let streams = StreamParts {
            local: self.local,
            groups: self.groups.clone(),
            leaders: self.leaders.clone(),
            channels: self.channels.clone(),
            format: self.control.format().clone(),
            queue_bytes: self.config.queue_bytes,
            deadline: self.config.publish_deadline,
            ended,
            stop: self.stop.clone(),
        };
        let reads = ReadIndexParts {
            node: self.local.node,
            groups: self.groups.clone(),
            leaders: self.leaders.clone(),
            channels: self.channels.clone(),
            deadline: self.config.publish_deadline,
            stop: self.stop.clone(),
        };
        let partitions = || (0..settings.partitions).map(PartitionId);
        let streams: Vec<Stream> = partitions()
            .map(|partition| Stream::start(partition, streams.clone()))
            .collect();
        self.control.lead_through(streams.clone());
        let read_indexes: Vec<_> = partitions()
            .map(|partition| ReadIndexes::start(partition, reads.clone()))
            .collect();
        magpie_task::spawn(read_index::judge_replicas(
            self.groups.clone(),
            read_indexes.clone(),
            self.stop.clone(),
        ));
        let topic_memberships = Arc::new(TopicMemberships {
            control: self.control.clone(),
            groups: self.groups.clone(),
            channels: self.channels.clone(),
            streams: streams.clone(),
            read_indexes: read_indexes.clone(),
            events: self.events.clone(),
            sent: self.sent.clone(),
            partitions: settings.partitions,
            limits: self.config.membership_limits(settings.partitions),
            deadline: self.config.publish_deadline,
            is_enabled_everywhere: false.into(),
            notices: Default::default(),
            stop: self.stop.clone(),
        });
        let (groups, stop) = (&self.groups, &self.stop);
        groups.lead(stop, Arc::clone(&topic_memberships), TopicMemberships::lead);
        let context = (self.control.clone(), streams.clone().into());
        groups.lead(stop, context, denied::lead);
        let newest = streams.iter().zip(&read_indexes);
        let tails: Vec<_> = partitions().map(|partition| self.tail(partition)).collect();
        Formed {
            newest: newest
                .map(|(stream, index)| WriteBehind::new(stream.clone(), index.clone(), log.clone()))
                .collect(),
            read_indexes,
            barrier: TailBarrier {
                control: self.control.clone(),
                channels: self.channels.clone(),
                passed: tails.iter().map(|tail| tail.passed.clone()).collect(),
                timeout: AdaptiveTimeout::default(),
            },
            tails,
            topic_memberships,
            takeover: Takeover::new(TakeoverParts {
                local: self.local,
                streams: streams.clone(),
                control: self.control.clone(),
                groups: self.groups.clone(),
                leaders: self.leaders.clone(),
                channels: self.channels.clone(),
                events: self.events.clone(),
                sent: self.sent.clone(),
                deadline: self.config.publish_deadline,
                user_sessions_max: self.config.user_sessions_max,
                stop: self.stop.clone(),
            }),
            streams,
        }
    }

    fn shares(&self, partitions: u16) -> ShareParts {
        ShareParts {
            groups: self.groups.clone(),
            feeds: self.feeds.clone(),
            control: self.control.clone(),
            window: self.config.share_window,
            partitions,
        }
    }

    fn outbox(&self, cluster: &Cluster) -> OutboxParts {
        OutboxParts {
            node: self.local.node,
            groups: self.groups.clone(),
            leaders: self.leaders.clone(),
            channels: self.channels.clone(),
            sent: self.sent.clone(),
            pause: cluster.inner.backup.pause.clone(),
            forwarder: cluster.inner.forwarder.clone(),
            barrier: cluster.parts().barrier.clone(),
            events: self.events.clone(),
            stop: self.stop.clone(),
        }
    }

    fn tail(&self, partition: PartitionId) -> TailSlot {
        let (sender, passed) = watch::channel(0);
        let parts = TailParts {
            partition,
            local: self.local,
            groups: self.groups.clone(),
            leaders: self.leaders.clone(),
            channels: self.channels.clone(),
            feeds: self.feeds.clone(),
            interest: self.interest.clone(),
            stop: self.stop.clone(),
        };
        TailSlot {
            parts: Mutex::new(Some((parts, sender))),
            passed,
        }
    }
}

/// Serves other nodes, starts the data path once the cluster has formed, follows the control state, and shuts down in order.
async fn run(
    cluster: Cluster,
    parts: Parts,
    disk: OnDisk,
    listener: TcpListener,
    services: Services,
) {
    let stop = parts.stop.clone();
    let served = magpie_task::spawn(magpie_rpc::serve(
        listener,
        cluster.inner.tls.clone(),
        services,
        stop.clone().cancelled_owned(),
    ));
    let retention = Retention {
        config: Arc::clone(&parts.config),
        groups: parts.groups.clone(),
        control: parts.control.clone(),
        trims: Arc::default(),
    };
    magpie_task::spawn(retention.run(stop.clone()));
    let history = HistoryTasks {
        config: Arc::clone(&parts.config),
        groups: parts.groups.clone(),
        control: parts.control.clone(),
        rewrites: Arc::new(tokio::sync::Semaphore::new(1)),
        clock: Arc::default(),
    };
    let eraser = Eraser {
        config: Arc::clone(&parts.config),
        groups: parts.groups.clone(),
        control: parts.control.clone(),
        rewrites: Arc::clone(&history.rewrites),
    };
    magpie_task::spawn(history.run(stop.clone()));
    magpie_task::spawn(eraser.run(stop.clone()));
    let (groups, control) = (&parts.groups, &parts.control);
    magpie_task::spawn(Sinks::run(groups.clone(), control.clone(), stop.clone()));
    groups.lead(&stop, control.clone(), expiry::lead);
    groups.lead(&stop, (), clock::keep_time);
    let follow = async {
        let mut settings = parts.control.settings();
        if let Ok(known) = settings.wait_for(Option::is_some).await
            && let Some(known) = &*known
        {
            for ignored in parts.config.ignored(known) {
                tracing::warn!("{ignored}");
            }
            let shares = Arc::new(parts.shares(known.partitions));
            groups.lead(&stop, Arc::clone(&shares), share::lead);
            groups.lead(&stop, Arc::clone(&shares), queued_events::lead);
            magpie_task::spawn(push::run(shares, Arc::clone(&parts.config), stop.clone()));
            // Cannot fail: this is the only place that sets it.
            let _ = cluster
                .inner
                .formed
                .set(parts.form(known, &cluster.inner.log));
            let outbox = Arc::new(parts.outbox(&cluster));
            groups.lead(&stop, Arc::clone(&outbox), outbox::lead);
            let scheduler = Scheduler {
                control: control.clone(),
                streams: cluster.parts().streams.clone(),
                memberships: Arc::clone(&cluster.parts().topic_memberships),
                outbox,
                log: cluster.inner.log.clone(),
            };
            groups.lead(&stop, Arc::new(scheduler), Scheduler::lead);
            cluster.inner.is_formed.send_replace(true);
        }
        tokio::join!(
            follow_control(&cluster, &parts),
            cluster.spread_erasure_batches(),
            cluster.erase_expired_messages()
        );
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow => {}
        () = keep_reserves(&disk) => {}
    }
    for (_, group) in parts.groups.partitions() {
        group.stop().await;
    }
    if let Some(control) = parts.groups.control() {
        control.stop().await;
    }
    // Aborts calls that are still waiting after the grace period. Their callers retry on another node.
    let abort = served.abort_handle();
    match tokio::time::timeout(SERVED_WITHIN, served).await {
        Ok(Ok(Ok(()))) => {}
        Err(_) => abort.abort(),
        Ok(failed) => parts.fatal.trip(Fatal::Disk(format!(
            "the listener for other nodes failed: {failed:?}"
        ))),
    }
    drop(parts);
    drop(disk);
    cluster.inner.stopped.cancel();
}

/// Periodically takes back the disk space that is reserved for small files and for payload files. Never returns.
async fn keep_reserves(disk: &OnDisk) {
    loop {
        tokio::time::sleep(KEEP_RESERVE_EVERY).await;
        let (dir, payloads) = (Arc::clone(&disk.dir), disk.stores.payloads.clone());
        // It fails only if it panics, which ends the process.
        let _ = magpie_task::spawn_blocking(move || {
            dir.keep_reserve();
            payloads.keep_reserve();
        })
        .await;
    }
}

/// Follows the control state: updates the direct filters, and drops the links to nodes that are down or removed.
async fn follow_control(cluster: &Cluster, parts: &Parts) {
    let mut applied = parts.control.applied();
    loop {
        applied.mark_unchanged();
        let (direct, gone) = parts.control.state(|state| {
            let linked: Vec<_> = cluster
                .inner
                .links
                .depths()
                .into_iter()
                .map(|(node, _)| node)
                .collect();
            let gone = linked.into_iter().filter(|node| {
                state
                    .members()
                    .get(node)
                    .is_none_or(|member| member.state == magpie_state::control::MemberState::Down)
            });
            (
                state.settings().direct_filters.clone(),
                gone.collect::<Vec<_>>(),
            )
        });
        cluster.inner.direct.lock().follow(direct);
        gone.into_iter()
            .for_each(|node| cluster.inner.links.forget(node));
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl DirectFilters {
    fn follow(&mut self, texts: Vec<String>) {
        if texts == self.texts {
            return;
        }
        let mut filters = magpie_router::FilterMap::new();
        for filter in texts
            .iter()
            .filter_map(|text| TopicFilter::try_from(text.as_str()).ok())
        {
            // The list is short, and was validated when it was set.
            let _ = filters.insert(&filter, ());
        }
        *self = Self { texts, filters };
    }
}
