//! A machine: its disk, the node's process on it, and the supervisor that restarts that process.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use magpie_node::config::{Layers, NodeConfig};
use magpie_node::{Error, Handle, Memory, MemorySample, Metrics, Node, Status, Stop};
use tokio::sync::oneshot;

use crate::certificates;
use crate::network;
use crate::os::disk::Disk;
use crate::os::{Process, lock, meter, threads};
use crate::plan::{DIRECT, LIVE, PAUSE_MAX, Plan};
use crate::record::PREVIEW_BYTES;
use crate::story::{count, tell};

pub(crate) const MQTT_PORT: u16 = 1883;
pub(crate) const HTTP_PORT: u16 = 9883;
pub(crate) const CLUSTER_PORT: u16 = 7883;
/// The limit of a node in a plan that [has one](Plan::has_memory_limit).
pub(crate) const MEMORY_BYTES: u64 = 1 << 20;
/// The settings of the section `cluster` that plans use, and that are not cluster-wide.
const NEEDED_IN_FILES: [&str; 3] = ["cluster.down_after", "cluster.log_hold", PAUSE_MAX.0];
/// The cluster secret, the API token and the secret of tokens.
pub(crate) const SECRET: &str = "the secret of the simulated cluster";

pub(crate) fn name_of(machine: usize) -> String {
    format!("node{}", machine + 1)
}

pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) disk: Arc<Disk>,
    pub(crate) index: usize,
    /// How far its wall clock is ahead. The operator's tools have the true time.
    pub(crate) skew_ms: Arc<AtomicI64>,
    settings: RefCell<BTreeMap<String, String>>,
    metrics: Metrics,
    running: RefCell<Option<Running>>,
    /// The number of faults that keep the supervisor from starting the node.
    pub(crate) held_down: Cell<u32>,
    /// Set until the node has refused to start because a part of its log is missing.
    pub(crate) has_short_log: Cell<bool>,
    /// Whether its node belongs to the cluster, or is joining it.
    pub(crate) is_in_use: Cell<bool>,
    /// Whether its node is a standby. It is then a member, although it is not in use.
    pub(crate) is_standby: bool,
    /// The memory that its node measures, if the plan [has a limit](Plan::has_memory_limit).
    pub(crate) used_bytes: Option<Arc<AtomicU64>>,
    pub(crate) is_mounted: Cell<bool>,
    /// While the node is expected to stop for a rollback, how often it has.
    pub(crate) fenced_starts: Cell<Option<u32>>,
    /// Whether it runs a clone of another node, until that is refused.
    pub(crate) is_clone: Cell<bool>,
}

struct Running {
    process: Arc<Process>,
    reports: Arc<Mutex<Reports>>,
    is_stopping: bool,
}

/// The reports of the node's first thread.
#[derive(Default)]
struct Reports {
    handle: Option<Handle>,
    exit: Option<Result<(), Error>>,
}

impl Machine {
    /// `dir` must hold the file `secret`.
    pub(crate) fn new(index: usize, plan: &Plan, dir: &Path, metrics: Metrics) -> Self {
        let name = name_of(index);
        let disk = Disk::new(dir.join(&name), plan);
        let address = |machine| format!("{}:{CLUSTER_PORT}", name_of(machine));
        let seeds: Vec<_> = (0..plan.nodes).map(address).collect();
        let secret = dir.join("secret").display().to_string();
        let fixed = [
            ("node_name", name.clone()),
            ("seeds", seeds.join(",")),
            ("cluster_advertise", address(index)),
            ("cluster_listen", format!("0.0.0.0:{CLUSTER_PORT}")),
            ("mqtt_listen", format!("0.0.0.0:{MQTT_PORT}")),
            ("http_listen", format!("0.0.0.0:{HTTP_PORT}")),
            ("cluster_secret_file", secret.clone()),
            ("api_token_file", secret.clone()),
            ("auth.jwt_secret_file", secret),
            ("auth.jwt_superuser_claim", "root".into()),
            ("allow_anonymous", "true".into()),
            ("direct_filters", format!("{LIVE},{DIRECT}")),
            ("cluster.push_interval", "1s".into()),
            ("cluster.push_payload_bytes", format!("{PREVIEW_BYTES}B")),
            ("cluster.route_linger", "2s".into()),
            ("cluster.membership_routes_max", "1".into()),
        ];
        let mut settings = plan.settings.clone();
        // Unless its plan says otherwise, a node that was absent gets snapshots.
        let hold = settings.entry("cluster.log_hold".into());
        hold.or_insert_with(|| "0s".into());
        settings.extend(fixed.map(|(key, value)| (key.to_owned(), value)));
        if let Some(zone) = plan.zones.get(index) {
            settings.insert("zone".into(), format!("zone{zone}"));
        }
        if plan.has_certificates() {
            settings
                .extend(certificates::settings(dir).map(|(key, value)| (key.to_owned(), value)));
        }
        if index == plan.nodes {
            // A node that joins gets these from its cluster.
            settings
                .retain(|key, _| !key.starts_with("cluster.") || NEEDED_IN_FILES.contains(&&**key));
            // It is only valid together with `cluster.erase_within`.
            settings.remove("history.erase_old_within");
        }
        // The manual asks for this on a node that is far away on purpose.
        if (0..plan.nodes).any(|it| plan.distance_ms(it) < plan.distance_ms(index)) {
            let slow_after = format!("{}ms", 2 * (plan.round_trip_ms() + plan.latency_max_ms));
            settings.insert("cluster.slow_after".into(), slow_after);
        }
        let is_standby = plan.has_standby && index == plan.nodes;
        if is_standby {
            settings.insert("standby".into(), "true".into());
        }
        let wrong_clock = plan.wrong_clock.filter(|it| it.0 == index);
        Self {
            skew_ms: Arc::new(wrong_clock.map_or(0, |it| it.1).into()),
            settings: settings.into(),
            name,
            disk,
            index,
            metrics,
            running: RefCell::default(),
            held_down: Cell::new(plan.is_imported.into()),
            has_short_log: Cell::default(),
            is_in_use: Cell::new(index < plan.nodes),
            is_standby,
            used_bytes: plan.has_memory_limit.then(Arc::default),
            is_mounted: Cell::new(true),
            fenced_starts: Cell::default(),
            is_clone: Cell::default(),
        }
    }

    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        Some(Arc::clone(&self.running.borrow().as_ref()?.process))
    }

    fn handle(&self) -> Option<Handle> {
        lock(&self.running.borrow().as_ref()?.reports)
            .handle
            .clone()
    }

    pub(crate) const fn is_member(&self) -> bool {
        self.is_in_use.get() || self.is_standby
    }

    /// Whether its node runs, and has not been asked to stop.
    pub(crate) fn is_up(&self) -> bool {
        (self.running.borrow().as_ref()).is_some_and(|it| !it.is_stopping)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.handle()
            .is_some_and(|it| *it.status().borrow() == Status::Ready)
    }

    pub(crate) fn is_set_aside(&self) -> bool {
        self.has_in_status("set aside")
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.has_in_status("draining")
    }

    fn has_in_status(&self, words: &str) -> bool {
        self.handle()
            .is_some_and(|it| it.status().borrow().to_string().contains(words))
    }

    /// Sets `cluster_id` for the next start.
    pub(crate) fn pin_cluster(&self, id: &str) {
        self.settings
            .borrow_mut()
            .insert("cluster_id".into(), id.into());
    }

    pub(crate) async fn keep_down(&self, time: Duration) {
        self.held_down.update(|it| it + 1);
        tokio::time::sleep(time).await;
        self.held_down.update(|it| it - 1);
    }

    /// As SIGTERM.
    pub(crate) fn stop(&self) {
        if let (Some(handle), Some(running)) = (self.handle(), &mut *self.running.borrow_mut()) {
            handle.stop(Stop::Drain);
            running.is_stopping = true;
        }
    }

    /// As SIGKILL.
    pub(crate) fn kill(&self) {
        self.disk.kill_in_sync(None);
        if let Some(running) = self.running.take() {
            running.process.is_dead.store(true, Relaxed);
            self.disk.close_files().expect("a list of open files");
            network::close_all(self.index);
        }
    }

    /// Does what systemd would do now. Returns the error of a node that has exited for good.
    pub(crate) fn supervise(&self) -> Result<(), Error> {
        let reports = self.running.borrow().as_ref().map(|it| it.reports.clone());
        match reports.map(|it| lock(&it).exit.take()) {
            None if self.held_down.get() == 0 && self.is_member() => self.start(),
            None if self.is_clone.get() => self.start(),
            None | Some(None) => {}
            Some(Some(exit)) => {
                tell(&self.name, format_args!("exits: {exit:?}"));
                self.kill();
                match exit {
                    Err(Error::Fenced(why)) if why.contains("a clone") && self.is_clone.take() => {
                        count("node: a clone is refused");
                    }
                    Err(Error::Fenced(why))
                        if why.contains("log")
                            && why.contains("missing")
                            && self.has_short_log.take() => {}
                    Err(Error::DeclaredDown(_)) => count("node: declared down"),
                    Err(Error::DiskFull(_)) => count("node: stopped for a full disk"),
                    Err(Error::Fenced(why))
                        if self.fenced_starts.get().is_some() && why.contains("is intact") =>
                    {
                        self.fenced_starts.update(|it| it.map(|it| it + 1));
                    }
                    other => return other,
                }
            }
        }
        Ok(())
    }

    fn start(&self) {
        tell(&self.name, "starts");
        let dir = match self.is_mounted.get() {
            true => self.disk.root.clone(),
            false => self.disk.unmounted(),
        };
        let layers = Layers::default().with("data_dir", &dir.display().to_string());
        let layers = self
            .settings
            .borrow()
            .iter()
            .fold(layers, |all, (key, value)| all.with(key, value));
        let mut config = NodeConfig::load(&layers).expect("valid settings");
        let used_bytes = self.used_bytes.clone();
        let process = Process::new(
            self.index,
            Arc::clone(&self.disk),
            Arc::clone(&self.skew_ms),
        );
        let reports = Arc::<Mutex<Reports>>::default();
        self.running.replace(Some(Running {
            process: Arc::clone(&process),
            reports: Arc::clone(&reports),
            is_stopping: false,
        }));
        let metrics = self.metrics.clone();
        spawn(process, move || {
            if let Some(used_bytes) = used_bytes {
                let measure = move || {
                    Some(MemorySample {
                        used_bytes: used_bytes.load(Relaxed),
                        kernel_bytes: 0,
                    })
                };
                config.cluster.memory_max = Some(MEMORY_BYTES);
                config.http.memory = Memory::start(MEMORY_BYTES, measure).expect("a thread");
            }
            let mut builder = tokio::runtime::Builder::new_current_thread();
            if meter::is_instrumented() {
                builder.event_interval(1);
                meter::watch_polls();
            }
            let runtime = builder
                .enable_time()
                // A simulated thread keeps its stack when it ends.
                .thread_keep_alive(Duration::from_secs(3600))
                .build()
                .expect("a runtime");
            let exit = runtime.block_on(Box::pin(async {
                let (node, handle) = Node::bind(config, metrics).await?;
                lock(&reports).handle = Some(handle);
                node.run().await
            }));
            lock(&reports).exit = Some(exit);
            std::mem::forget(runtime);
        });
    }

    /// Runs a command of the operator in a process of its own.
    pub(crate) async fn run_tool<T: Send + 'static>(
        &self,
        tool: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let result = self.run_remote_tool(tool).await;
        self.disk.close_files().expect("a list of open files");
        result
    }

    /// Runs a command that uses no file, so the node may be running.
    pub(crate) async fn run_remote_tool<T: Send + 'static>(
        &self,
        tool: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (process, (done, result)) = (
            Process::new(self.index, Arc::clone(&self.disk), Arc::default()),
            oneshot::channel(),
        );
        spawn(Arc::clone(&process), move || drop(done.send(tool())));
        let result = result.await.expect("no panic");
        process.is_dead.store(true, Relaxed);
        result
    }
}

fn spawn(process: Arc<Process>, main: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    let main = move || {
        threads::enter(Some(process));
        // The process may be dead already.
        std::thread::yield_now();
        main();
    };
    thread.spawn(main).expect("a thread");
}
