//! A machine: its disk, the node's process on it, and the supervisor that restarts that process.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use magpie_node::config::{Layers, NodeConfig};
use magpie_node::{Error, Handle, Metrics, Node, Status, Stop};

use crate::network;
use crate::os::disk::Disk;
use crate::os::{Process, lock, threads};
use crate::plan::Plan;
use crate::story::{count, tell};

pub(crate) const MQTT_PORT: u16 = 1883;
pub(crate) const HTTP_PORT: u16 = 9883;
const CLUSTER_PORT: u16 = 7883;
/// The cluster secret and the API token.
pub(crate) const SECRET: &str = "the secret of the simulated cluster";

pub(crate) fn name_of(machine: usize) -> String {
    format!("node{}", machine + 1)
}

pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) disk: Arc<Disk>,
    index: usize,
    layers: Layers,
    metrics: Metrics,
    running: RefCell<Option<Running>>,
    /// The number of faults that keep the supervisor from starting the node.
    pub(crate) held_down: Cell<u32>,
}

struct Running {
    process: Arc<Process>,
    reports: Arc<Mutex<Reports>>,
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
        let disk = Disk::new(dir.join(&name));
        let address = |machine| format!("{}:{CLUSTER_PORT}", name_of(machine));
        let seeds: Vec<_> = (0..plan.nodes).map(address).collect();
        let secret = dir.join("secret").display().to_string();
        let layers = Layers::default()
            .with("node_name", &name)
            .with("data_dir", &disk.root.display().to_string())
            .with("seeds", &seeds.join(","))
            .with("cluster_advertise", &address(index))
            .with("cluster_listen", &format!("0.0.0.0:{CLUSTER_PORT}"))
            .with("mqtt_listen", &format!("0.0.0.0:{MQTT_PORT}"))
            .with("http_listen", &format!("0.0.0.0:{HTTP_PORT}"))
            .with("cluster_secret_file", &secret)
            .with("api_token_file", &secret)
            .with("allow_anonymous", "true");
        let settings = plan.settings.iter();
        Self {
            layers: settings.fold(layers, |layers, (key, value)| layers.with(key, value)),
            name,
            disk,
            index,
            metrics,
            running: RefCell::default(),
            held_down: Cell::default(),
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

    pub(crate) fn is_ready(&self) -> bool {
        self.handle()
            .is_some_and(|it| *it.status().borrow() == Status::Ready)
    }

    /// As SIGTERM.
    pub(crate) fn stop(&self) {
        self.handle().inspect(|it| it.stop(Stop::Drain));
    }

    /// As SIGKILL.
    pub(crate) fn kill(&self) {
        if let Some(running) = self.running.take() {
            running.process.is_dead.store(true, Relaxed);
            self.disk.kill_in_sync(None);
            self.disk.close_files().expect("a list of open files");
            network::close_all(self.index);
        }
    }

    /// Does what systemd would do now. Returns the error of a node that has exited for good.
    pub(crate) fn supervise(&self) -> Result<(), Error> {
        let reports = self.running.borrow().as_ref().map(|it| it.reports.clone());
        match reports.map(|it| lock(&it).exit.take()) {
            None if self.held_down.get() == 0 => self.start(),
            None | Some(None) => {}
            Some(Some(exit)) => {
                tell(&self.name, format_args!("exits: {exit:?}"));
                self.kill();
                match exit {
                    Err(Error::DeclaredDown(_)) => count("node: declared down"),
                    other => return other,
                }
            }
        }
        Ok(())
    }

    fn start(&self) {
        tell(&self.name, "starts");
        let config = NodeConfig::load(&self.layers).expect("valid settings");
        let process = Process::new(self.index, Arc::clone(&self.disk));
        let reports = Arc::<Mutex<Reports>>::default();
        self.running.replace(Some(Running {
            process: Arc::clone(&process),
            reports: Arc::clone(&reports),
        }));
        let metrics = self.metrics.clone();
        let main = move || {
            threads::enter(Some(process));
            let runtime = tokio::runtime::Builder::new_current_thread()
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
        };
        let thread = std::thread::Builder::new().stack_size(16 << 20);
        thread.spawn(main).expect("a thread");
    }
}
