//! One run: forms the cluster, follows the plan, lets everything settle, and checks the record.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use magpie_node::Metrics;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use crate::check;
use crate::machine::{Machine, SECRET, name_of};
use crate::network::{self, Links, Stacks};
use crate::os::{self, threads};
use crate::plan::{Action, CHATS, Leave, Plan, Profile, SHARED, Step, TOPICS};
use crate::record::{Record, Violation};
use crate::story::tell;
use crate::workload::device::Device;
use crate::workload::{backend, faults, receiver};

/// The host of all devices, backends and the sink's receiver.
pub(crate) const CLIENTS: &str = "clients";
/// The step of simulated time.
const TICK: Duration = Duration::from_millis(5);
/// How long the cluster may take for anything once the faults have ended.
pub(crate) const SETTLES_WITHIN: Duration = Duration::from_secs(90);
/// How long the run goes on after all that must happen has happened, to see what must not.
const AFTERMATH: Duration = Duration::from_secs(4);

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) machines: Vec<Machine>,
    pub(crate) links: Links,
    pub(crate) record: RefCell<Record>,
    /// The number of faults that make the sink's receiver fail.
    pub(crate) receiver_faults: Cell<u32>,
    /// Held shared by each fault, and exclusively by one that the cluster survives only alone.
    pub(crate) fault_turn: tokio::sync::RwLock<()>,
}

/// Runs a plan on the calling thread, which becomes the simulation's driver. A process can do this once.
pub(crate) fn run(plan: Plan, dir: &Path) -> Vec<Violation> {
    std::fs::write(dir.join("secret"), SECRET).expect("a writable directory");
    threads::run(plan.seed);
    let metrics = Metrics::install().expect("the only recorder");
    magpie_dial::simulated::install(&Stacks);
    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::MAX)
        .max_message_latency(Duration::from_millis(plan.latency_max_ms))
        .tcp_capacity(4096)
        .build();
    let machines = (0..plan.nodes).map(|index| {
        network::add_machine(&mut sim, &name_of(index));
        Machine::new(index, &plan, dir, metrics.clone())
    });
    let world = Rc::new(World {
        machines: machines.collect(),
        plan,
        links: Links::default(),
        record: RefCell::default(),
        receiver_faults: Cell::default(),
        fault_turn: tokio::sync::RwLock::default(),
    });
    let directed = Rc::clone(&world);
    sim.client(CLIENTS, async move {
        let result = tokio::select! {
            result = direct(&directed) => result,
            violation = supervise(&directed) => Err(violation),
        };
        directed.record.borrow_mut().violations.extend(result.err());
        Ok(())
    });
    while !sim.step().expect("no host fails") {
        os::advance(TICK);
        threads::run_others();
    }
    // Its destructors would close connections, and the record is complete.
    std::mem::forget(sim);
    let record = world.record.borrow();
    let mut violations = check::safety(&record, &world.plan);
    violations.extend(record.violations.iter().cloned());
    violations
}

async fn supervise(world: &World) -> Violation {
    loop {
        for machine in &world.machines {
            if let Err(error) = machine.supervise() {
                let detail = format_args!("{}: {error}", machine.name);
                return Violation::new("a node recovers without an operator", detail);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn direct(world: &Rc<World>) -> Result<(), Violation> {
    let plan = &world.plan;
    spawn_local(receiver::serve(Rc::clone(world)));
    world.all_ready().await?;
    within("the set-up", backend::set_up(world)).await?;
    let start = |(index, profile): (usize, &Profile)| Device::start(world, index, profile.clone());
    let devices: Vec<_> = plan.devices.iter().enumerate().map(start).collect();
    let auditor = observe(world, devices.len(), "#");
    for (device, _) in devices
        .iter()
        .zip(&plan.devices)
        .filter(|it| it.1.is_worker)
    {
        let filter = SHARED.to_owned();
        device.act(Action::Subscribe { filter, qos: 1 });
    }
    let all_idle = || devices.iter().chain([&auditor]).all(Device::is_idle);
    until("devices connect", all_idle).await?;

    let (began, mut faults, mut calls) = (Instant::now(), JoinSet::new(), JoinSet::new());
    for (at_ms, step) in plan.steps.iter().cloned() {
        sleep_until(began + Duration::from_millis(at_ms)).await;
        let world = Rc::clone(world);
        match step {
            Step::Device(device, action) => devices[device].act(action),
            Step::Backend(call) => drop(calls.spawn_local(backend::call(world, call))),
            Step::Fault(fault, ms) => drop(faults.spawn_local(faults::inject(world, fault, ms))),
        }
    }
    faults.join_all().await;
    tell("operator", "all faults have ended");
    world.all_ready().await?;
    within("calls to the API", calls.join_all()).await?;
    until("devices finish their work", all_idle).await?;

    // A session that is lost while its device is connected shows only at the next CONNECT.
    for (device, _) in devices
        .iter()
        .zip(&plan.devices)
        .filter(|it| it.1.is_persistent)
    {
        device.act(Action::Leave {
            how: Leave::Disconnect,
            ms: 0,
            clean_start: false,
        });
    }
    let latecomer = observe(world, devices.len() + 1, "+/+");
    until("devices reconnect", || all_idle() && latecomer.is_idle()).await?;
    for topic in TOPICS
        .iter()
        .filter(|it| plan.has_history && check::matches(CHATS, it))
    {
        within(
            "a read of history",
            backend::read_history(world, topic, 1000),
        )
        .await?;
    }
    let missing = || {
        check::liveness(&world.record.borrow(), plan)
            .into_iter()
            .next()
    };
    if until("", || missing().is_none()).await.is_err() {
        return Err(missing().expect("still missing"));
    }
    within(
        "an erasure leaves the disks",
        backend::finish_erasures(world),
    )
    .await?;
    sleep(AFTERMATH).await;
    check::disks(world)
}

/// Starts a device that only subscribes.
fn observe(world: &Rc<World>, index: usize, filter: &str) -> Device {
    let profile = Profile {
        is_v5: true,
        is_persistent: true,
        has_will: false,
        receive_maximum: 100,
        is_worker: false,
    };
    let (device, filter) = (Device::start(world, index, profile), filter.to_owned());
    device.act(Action::Subscribe { filter, qos: 2 });
    device
}

impl World {
    pub(crate) async fn all_ready(&self) -> Result<(), Violation> {
        let are_ready = || self.machines.iter().all(Machine::is_ready);
        until("all nodes become ready", are_ready).await
    }
}

async fn until(what: &str, is_done: impl Fn() -> bool) -> Result<(), Violation> {
    let polling = async {
        while !is_done() {
            sleep(Duration::from_millis(250)).await;
        }
    };
    within(what, polling).await
}

pub(crate) async fn within<T>(what: &str, work: impl Future<Output = T>) -> Result<T, Violation> {
    let late = |_| {
        Violation::new(
            &format!("in time: {what}"),
            format_args!("not within {SETTLES_WITHIN:?}"),
        )
    };
    tokio::time::timeout(SETTLES_WITHIN, work)
        .await
        .map_err(late)
}
