//! The order in which a node starts and stops.
//!
//! The HTTP server starts first, so that health checks see a node that is starting. The cluster follows, then the broker once the cluster has
//! formed, then the MQTT listeners once the node is ready. A stop drains the node, closes the remaining clients, and stops the HTTP server and the
//! cluster. Each stage of a stop has a deadline, except the saving of deleted files.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use magpie_admin::{Metrics, Server};
use magpie_audit::Audit;
use magpie_broker::Node as Broker;
use magpie_cluster::{Cluster, Events, Readiness, StartError};
use magpie_task::Backoff;
use magpie_transport::{Https, Stream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, error, info, warn};

use crate::config::NodeConfig;
use crate::handle::Channels;
use crate::reload::{self, Reloader, Started};
use crate::settings::{FileSettings, SettingsFollower};
use crate::{Addresses, Error, Handle, Status, Stop};

/// Time for transferring leaderships. Together with [`CLIENTS_DEADLINE`] and the clients' last packets, it stays below the ten seconds after which
/// container runtimes kill a process.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(3);
/// The longest time over which a drain spreads the disconnects.
const CLIENTS_DEADLINE: Duration = Duration::from_secs(4);
/// The rate of disconnects during a drain, if the deadline allows: the other nodes must accept these clients.
const CLIENTS_PER_SECOND: f64 = 2000.0;
/// Time for committing the sessions of disconnected clients, so that other nodes resume them from their latest state.
const DETACH_DEADLINE: Duration = Duration::from_secs(5);
/// Time for the commit that spares the others from waiting until this node is declared down.
const WITHDRAW_DEADLINE: Duration = Duration::from_millis(500);
/// Time for each stage of the shutdown after a fatal error: a failed disk may block for ever.
const FATAL_DEADLINE: Duration = Duration::from_secs(2);
/// Time for a clean stop of the cluster's groups and log.
const STOP_DEADLINE: Duration = Duration::from_secs(5);
/// Time for writing the last lines of the audit log.
const AUDIT_DEADLINE: Duration = Duration::from_secs(1);
/// The pause between attempts to start on a full disk. Each attempt reads the log.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(5);

/// One node. After [`bind`](Self::bind) it answers health checks; [`run`](Self::run) does everything else.
pub struct Node {
    config: NodeConfig,
    server: Server,
    /// Gives the reloader the cluster and the broker.
    started: watch::Sender<Started>,
    file: watch::Receiver<FileSettings>,
    audit: Audit,
    channels: Channels,
    /// Aborted when the node is dropped.
    tasks: JoinSet<()>,
}

impl Node {
    /// Opens the audit log and starts the HTTP server. Several nodes in one process share `metrics`.
    ///
    /// # Errors
    /// [`Error::Start`] if the audit log cannot be opened, or an HTTP or MQTT address cannot be bound.
    pub async fn bind(config: NodeConfig, metrics: Metrics) -> Result<(Self, Handle), Error> {
        crate::own_files::prepare(&config)?;
        let audit = Audit::start(&config.cluster.node_name, config.audit_log.as_deref());
        let audit = audit.map_err(Error::start)?;
        let https = Https::load(&config.broker.listener)
            .map_err(|problems| Error::Start(reload::in_one_line(&problems)))?;
        let reloader = Reloader::new(&config, &audit, https.as_ref()).await;
        let server = Server::bind(config.http.clone(), https, metrics, audit.clone()).await;
        let server = server.map_err(Error::start)?;
        for endpoint in config.broker.endpoints() {
            check_can_bind(endpoint.address)?;
        }
        let file = reloader.file.settings.subscribe();
        let (channels, reloads, handle) = Channels::new(reloader.file.log_level.subscribe());
        server.attach_reloads(handle.reloads.clone());
        let (started, mut tasks) = (watch::Sender::default(), JoinSet::new());
        tasks.spawn(reloader.run(reloads, started.subscribe()));
        let node = Self {
            config,
            server,
            started,
            file,
            audit,
            channels,
            tasks,
        };
        Ok((node, handle))
    }

    /// Joins the cluster and serves clients until [`Handle::stop`] or a fatal error. Dropping the future does not stop the node cleanly.
    ///
    /// # Errors
    /// Why the node could not start or continue.
    pub async fn run(mut self) -> Result<(), Error> {
        let result = Box::pin(self.run_cluster()).await;
        // An error that asks for a restart gives way to a request to stop.
        let stops = &mut self.channels.stops;
        let is_stopped = match result {
            Err(Error::DeclaredDown(_)) => stops.any_within(Duration::ZERO).await,
            // Without the pause, a disk that stays full would cause a tight restart loop.
            Err(Error::DiskFull(_)) => stops.any_within(DISK_FULL_PAUSE).await,
            _ => false,
        };
        self.server.stop();
        let audit = self.audit.clone();
        // Fails only while the runtime shuts down.
        let _ = tokio::task::spawn_blocking(move || audit.flush(AUDIT_DEADLINE)).await;
        if is_stopped { Ok(()) } else { result }
    }

    /// Starts the cluster, runs the broker on it, and stops the cluster.
    async fn run_cluster(&mut self) -> Result<(), Error> {
        let Channels { stops, status, .. } = &mut self.channels;
        let (cluster, events) = tokio::select! {
            started = start_cluster(&self.config.cluster, &self.server, status) => started?,
            _ = stops.next() => return Ok(()),
        };
        self.server
            .measure_resources(self.config.cluster.data_dir.clone());
        self.log_start(&cluster);
        self.server.attach_cluster(cluster.clone());
        self.started
            .send_modify(|it| it.cluster = Some(cluster.clone()));
        let status = self.channels.status.clone();
        self.tasks
            .spawn(report_readiness(cluster.health.readiness(), status));

        let result = tokio::select! {
            () = cluster.formed() => self.run_broker(&cluster, events).await,
            fatal = cluster.fatal() => Err(fatal.into()),
            _ = self.channels.stops.next() => Ok(()),
        };

        self.server.stop();
        let deadline = match result {
            Ok(()) | Err(Error::Start(_)) => STOP_DEADLINE,
            Err(_) => FATAL_DEADLINE,
        };
        let stopping = async {
            let _ = timeout(deadline, cluster.stop()).await;
            cluster.files_saved().await;
        };
        tokio::select! {
            () = stopping => {}
            _ = self.channels.stops.next() => {}
        }
        result
    }

    /// Starts the broker, serves clients, and disconnects them.
    async fn run_broker(&mut self, cluster: &Cluster, events: Events) -> Result<(), Error> {
        let (config, audit) = (self.config.broker.clone(), self.audit.clone());
        let memory = self.config.http.memory.clone();
        let broker = Broker::start(config, cluster.clone(), events, audit, memory);
        let broker = broker.map_err(Error::start)?;
        let settings = SettingsFollower::new(&self.config, &broker, &self.audit, self.file.clone());
        self.tasks.spawn(Arc::clone(&settings).run());
        self.server.attach_settings(settings.clone());
        self.server.attach_node(broker.clone());
        self.started.send_modify(|it| {
            it.broker = Some(broker.clone());
            it.settings = Some(settings);
        });

        let (server, channels) = (&self.server, &mut self.channels);
        let result = tokio::select! {
            error = serve(&broker, cluster, server, &channels.addresses) => Err(error),
            never = accept_in_memory(&broker, &mut channels.streams) => match never {},
            fatal = cluster.fatal() => Err(fatal.into()),
            stop = channels.stops.next() => {
                if stop == Stop::Drain {
                    info!("stopping; once more to stop at once");
                    server.begin_stop();
                    let leaving = async {
                        drain(&broker, cluster).await;
                        let _ = timeout(WITHDRAW_DEADLINE, cluster.withdraw()).await;
                        // The HTTP API has accepted messages until now.
                        timeout(WITHDRAW_DEADLINE, cluster.qos0.flush()).await
                    };
                    tokio::select! {
                        _ = leaving => {}
                        fatal = cluster.fatal() => return Err(fatal.into()),
                        _ = channels.stops.next() => {}
                    }
                }
                Ok(())
            }
        };
        // The remaining clients get a DISCONNECT if that is possible at once.
        let _ = timeout(FATAL_DEADLINE, broker.shutdown(Duration::ZERO)).await;
        result
    }

    fn log_start(&self, cluster: &Cluster) {
        let config = &self.config.cluster;
        info!(
            version = env!("CARGO_PKG_VERSION"),
            node_id = %cluster.node_id(),
            node_name = config.node_name,
            mqtt = config.mqtt_addr,
            http = %self.server.address(),
            https = self.server.https_address().map(tracing::field::display),
            cluster = config.cluster_listen,
            advertised = config.cluster_advertise,
            data_dir = config.data_dir.display().to_string(),
            memory_max = config.memory_max,
            "magpie starts"
        );
        let warnings = self.config.secret_warnings.iter();
        for (key, what) in warnings.chain(&self.config.seed_warnings) {
            warn!("{key}: {what}");
        }
        if config.seeds.len() == 2 {
            warn!(
                "a cluster of two needs both nodes: while one is down, the other serves no clients; use one or three nodes"
            );
        }
    }
}

/// The MQTT listeners open only when the node is ready, but a port that is in use should fail the start at once.
fn check_can_bind(address: SocketAddr) -> Result<(), Error> {
    magpie_transport::check_can_bind(address)
        .map_err(|error| Error::Start(format!("cannot listen for MQTT on {address}: {error}")))
}

/// Starts the cluster, and retries for as long as the disk is too full.
async fn start_cluster(
    config: &magpie_cluster::Config,
    server: &Server,
    status: &watch::Sender<Status>,
) -> Result<(Cluster, Events), StartError> {
    loop {
        let why = match Cluster::start(config.clone()).await {
            Err(StartError::NoRoom(why)) => why,
            started => return started,
        };
        if *status.borrow() == Status::Starting {
            warn!(why, "the node will start when there is enough disk space");
        }
        let waiting = Status::WaitingForDisk(why);
        server.set_waiting(waiting.to_string());
        status.send_replace(waiting);
        tokio::time::sleep(DISK_FULL_PAUSE).await;
    }
}

/// Serves clients, unless the node is a standby, drained or set aside. Returns only if the listeners cannot be opened for the first time.
async fn serve(
    broker: &Broker,
    cluster: &Cluster,
    server: &Server,
    addresses: &watch::Sender<Option<Addresses>>,
) -> Error {
    if cluster.health.standby_readiness().is_some() {
        // The control plane keeps it withdrawn.
        return std::future::pending().await;
    }
    loop {
        tokio::select! {
            biased;
            () = server.drain_asked() => info!("the operator drains this node"),
            () = cluster.health.taken_out() => warn!("this node is set aside because it is slow or keeps crashing"),
            error = listen_when_ready(broker, cluster, server, addresses) => return error,
        }
        let undrained = async {
            server.undrain_asked().await;
            !cluster.health.is_out()
        };
        tokio::select! {
            () = drain(broker, cluster) => {
                info!("drained");
                stay_out(cluster, server).await;
            }
            // The remaining clients may stay, unless they can have missed a change.
            true = undrained => cluster.health.undrain(),
        }
        info!("the drain of this node has ended");
    }
}

/// Keeps a drained node out of service until both the operator and the cluster allow its return.
async fn stay_out(cluster: &Cluster, server: &Server) {
    let allowed = || async {
        cluster.health.cleared().await;
        server.undrain_asked().await;
    };
    tokio::select! {
        () = cluster.withdraw() => allowed().await,
        () = allowed() => {}
    }
    cluster.rejoin().await;
}

async fn accept_in_memory(broker: &Broker, streams: &mut mpsc::Receiver<Stream>) -> Infallible {
    while let Some(stream) = streams.recv().await {
        broker.accept_in_memory(stream);
    }
    std::future::pending().await
}

/// Opens the MQTT listeners once the node is ready, so that a load balancer that only probes the port agrees with one that asks `/readyz`.
/// Returns only if that fails at the start. After a drain it retries, because the cluster still needs this node's replicas.
async fn listen_when_ready(
    broker: &Broker,
    cluster: &Cluster,
    server: &Server,
    addresses: &watch::Sender<Option<Addresses>>,
) -> Error {
    let mut readiness = cluster.health.readiness();
    while readiness
        .wait_for(|it| *it == Readiness::Ready)
        .await
        .is_ok()
    {
        match broker.listen() {
            Ok(clients) => {
                let http = server.address();
                addresses.send_replace(Some(Addresses { clients, http }));
                break;
            }
            Err(error) if addresses.borrow().is_none() => return Error::start(error),
            Err(error) => error!("{error}; retrying"),
        }
        Backoff::Slow.pause().await;
    }
    std::future::pending().await
}

/// Fails the readiness check, transfers all leaderships and disconnects all clients, so that the node can stop without an outage.
async fn drain(broker: &Broker, cluster: &Cluster) {
    cluster.health.hand_over(HAND_OVER_DEADLINE).await;
    let clients = u32::try_from(broker.totals().clients).unwrap_or(u32::MAX);
    let paced = Duration::from_secs_f64(f64::from(clients) / CLIENTS_PER_SECOND);
    broker.drain(paced.min(CLIENTS_DEADLINE)).await;
    let (detached, flushed) = tokio::join!(
        timeout(DETACH_DEADLINE, cluster.sessions.detached()),
        timeout(DETACH_DEADLINE, cluster.qos0.flush()),
    );
    if flushed.is_err() {
        warn!("some QoS 0 messages were not stored in time; history and sinks may lack them");
    }
    if detached.is_err() {
        warn!(
            "some sessions were not handed over in time; they resume from their state of a second earlier"
        );
    }
}

/// Logs and publishes each change of readiness. Before the first readiness, "not ready" is normal and its reason changes many times a second, so
/// it is not a warning.
async fn report_readiness(
    mut readiness: watch::Receiver<Readiness>,
    status: watch::Sender<Status>,
) {
    let mut was_ready = false;
    loop {
        let current = match &*readiness.borrow_and_update() {
            Readiness::Ready => {
                info!("ready");
                was_ready = true;
                Status::Ready
            }
            Readiness::NotReady(why) => {
                if was_ready {
                    warn!(why, "not ready");
                } else {
                    debug!(why, "not ready yet");
                }
                Status::NotReady(why.to_owned())
            }
        };
        status.send_replace(current);
        if readiness.changed().await.is_err() {
            return;
        }
    }
}
