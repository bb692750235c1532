//! The simulated world: its machines, network and record, and the loop that advances its time.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use magpie_node::Metrics;
use tokio::sync::{Mutex, Notify, RwLock};
use tokio::time::{sleep, timeout};

use crate::certificates::Ca;
use crate::machine::{Machine, SECRET, name_of};
use crate::network::{self, Links, Stacks};
use crate::os::{self, threads};
use crate::plan::Plan;
use crate::record::{At, Record, Violation};
use crate::story::count;
use crate::workload::backups::Backups;
use crate::workload::changes::Denials;
use crate::workload::growth;
use crate::workload::healing::factor::Factor;
use crate::workload::settings::Configured;
use crate::{check, hooks, scenario};

/// The host of all devices, backends and the sink's receiver.
pub(crate) const CLIENTS: &str = "clients";
/// Replaces the CA certificates of the real machine, which each node would read when it starts.
pub(crate) const CA_FILE: &str = "ca.pem";
/// The step of simulated time.
const TICK: Duration = Duration::from_millis(5);
/// How long the cluster may take for anything.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
/// How often that time starts again, because slow devices are still receiving messages, or stages are passing.
const EXTENSIONS_MAX: usize = 4;
/// The restarts that make a crash loop, and the longest time that the node then stays aside.
const CRASHES_MIN: usize = 3;
const SET_ASIDE_MAX_S: u32 = 120;

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) machines: Vec<Machine>,
    pub(crate) links: Links,
    pub(crate) record: RefCell<Record>,
    pub(crate) partitions: Cell<u32>,
    pub(crate) factor: Factor,
    /// How often the cluster has settled after a [`Stage`](crate::plan::Stage). That counts as progress.
    pub(crate) stages: Cell<usize>,
    /// Apart from the nodes' randomness, so that a stored plan keeps more of its meaning when their code changes. Each device has its own too.
    rng: RefCell<Rng>,
    /// The number of faults that make the sink's receiver fail.
    pub(crate) receiver_faults: Cell<u32>,
    /// The reports of a rollback that a fault accounts for.
    pub(crate) rollbacks: Cell<u64>,
    /// Notified when a device receives the acknowledgement of a message.
    pub(crate) acknowledged: Notify,
    /// Held shared by each fault, and exclusively by one that the cluster survives only alone.
    pub(crate) fault_turn: RwLock<()>,
    /// Held by each [`Change`](crate::plan::Change).
    pub(crate) change_turn: Mutex<Denials>,
    pub(crate) configured: Configured,
    /// Held shared while the devices with a cache must be offline.
    pub(crate) cache_pause: RwLock<()>,
    pub(crate) backups: RefCell<Backups>,
    /// Held while a backup is added to them.
    pub(crate) backup_turn: Mutex<()>,
    /// Exists if the plan [has certificates](Plan::has_certificates).
    pub(crate) ca: Option<Ca>,
}

/// Runs a plan on the calling thread, which becomes the simulation's driver. A process can do this once.
pub(crate) fn run(plan: Plan) -> Vec<Violation> {
    let dir = Path::new(os::HOME);
    std::fs::write(dir.join("secret"), SECRET).expect("a writable directory");
    threads::run(plan.seed);
    let ca = rcgen::generate_simple_self_signed([]).expect("a certificate");
    std::fs::write(CA_FILE, ca.cert.pem()).expect("a writable directory");
    let metrics = Metrics::install().expect("the only recorder");
    magpie_dial::simulated::install(&Stacks);
    count(format_args!("cluster: {} nodes", plan.nodes));
    hooks::install(&plan);
    let latency_max = Duration::from_millis(plan.latency_max_ms);
    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::MAX)
        .max_message_latency(latency_max)
        .tcp_capacity(4096)
        .build();
    let machines = (0..=plan.nodes).map(|index| {
        network::add_machine(&mut sim, &name_of(index));
        Machine::new(index, &plan, dir, metrics.clone())
    });
    let world = Rc::new(World {
        machines: machines.collect(),
        links: Links::new(&plan),
        rng: Rng::with_seed(plan.seed).into(),
        record: Record::new(plan.clone()).into(),
        partitions: Cell::new(plan.settings["partitions"].parse().expect("a number")),
        factor: Factor::new(&plan),
        stages: Cell::default(),
        receiver_faults: Cell::default(),
        rollbacks: Cell::default(),
        acknowledged: Notify::new(),
        fault_turn: RwLock::default(),
        change_turn: Mutex::default(),
        configured: Configured::default(),
        cache_pause: RwLock::default(),
        backups: RefCell::default(),
        backup_turn: Mutex::default(),
        ca: plan
            .has_certificates()
            .then(|| Ca::create(dir).expect("a CA")),
        plan,
    });
    let directed = Rc::clone(&world);
    sim.client(CLIENTS, async move {
        let playing = async {
            match &directed.plan.growth {
                Some(growth) => Box::pin(growth::play(&directed, growth)).await,
                None => scenario::play(&directed).await,
            }
        };
        let result = tokio::select! {
            result = playing => result,
            result = directed.supervise() => result,
        };
        directed.record.borrow_mut().violations.extend(result.err());
        Ok(())
    });
    while !sim.step().expect("no host fails") {
        world.links.apply_delays(&sim, latency_max);
        os::advance(TICK);
        threads::run_others();
    }
    // Its destructors would close connections, and the record is complete.
    std::mem::forget(sim);
    let record = world.record.borrow();
    let mut violations = check::safety(&record);
    violations.extend(record.violations.iter().cloned());
    violations
}

impl World {
    /// The machines that are in use.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|it| it.is_in_use.get())
    }

    /// The machines that are in use, and the standby.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|it| it.is_member())
    }

    /// As a load balancer without health checks would choose.
    pub(crate) fn any_node(&self) -> usize {
        self.choose_node(&mut self.rng.borrow_mut())
    }

    pub(crate) fn below(&self, end: usize) -> usize {
        self.rng.borrow_mut().usize(..end)
    }

    pub(crate) fn choose_node(&self, rng: &mut Rng) -> usize {
        let chosen = rng.usize(..self.nodes().count());
        self.nodes().nth(chosen).expect("counted").index
    }

    /// Restarts nodes, until an observer has found a violation.
    async fn supervise(&self) -> Result<(), Violation> {
        while self.record.borrow().violations.is_empty() {
            for machine in &self.machines {
                let note = || {
                    let is_running = machine.process().is_some();
                    self.record
                        .borrow_mut()
                        .note_life(machine.index, is_running);
                };
                note();
                machine.supervise().map_err(|error| {
                    let detail = format_args!("{}: {error}", machine.name);
                    Violation::new("a node recovers without an operator", detail)
                })?;
                note();
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    pub(crate) async fn all_ready(&self) -> Result<(), Violation> {
        self.until("all nodes become ready", || {
            self.nodes().all(Machine::is_ready)
        })
        .await
    }

    pub(crate) async fn until(
        &self,
        what: &str,
        is_done: impl Fn() -> bool,
    ) -> Result<(), Violation> {
        let polling = async {
            while !is_done() {
                sleep(Duration::from_millis(500)).await;
            }
        };
        self.within(what, polling).await
    }

    /// Whether a node may have been set aside for a crash loop, for which an operator has to wait.
    fn has_crashed_often_since(&self, since: At) -> bool {
        let lives = &self.record.borrow().lives;
        self.machines.iter().any(|machine| {
            let own = lives.iter().filter(|(node, _)| *node == machine.index);
            own.skip(CRASHES_MIN)
                .any(|(_, life)| since < life.sent.plus_s(SET_ASIDE_MAX_S))
        })
    }

    pub(crate) async fn within<T>(
        &self,
        what: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, Violation> {
        let progress = || {
            self.record
                .borrow()
                .sessions
                .iter()
                .map(|it| it.deliveries.len())
                .sum::<usize>()
                + self.stages.get()
        };
        let mut work = Box::pin(work);
        for _ in 0..EXTENSIONS_MAX {
            let (before, began) = (progress(), At::now());
            match timeout(SETTLES_WITHIN, &mut work).await {
                Ok(result) => return Ok(result),
                Err(_) if progress() == before && !self.has_crashed_often_since(began) => break,
                Err(_) => {}
            }
        }
        let detail = format_args!("not within {SETTLES_WITHIN:?}");
        Err(Violation::new(&format!("in time: {what}"), detail))
    }
}
