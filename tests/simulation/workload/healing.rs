//! Nodes die, return or are removed, and the replication factor changes. After each such event,
//! the cluster must reach the placement that the [`rules`] describe, without an operator.

mod erased;
pub(crate) mod factor;
mod layout;
pub(super) mod outage;
mod presence;
mod rules;
mod scheduled;
mod stops;
mod victims;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::api::Request;
use super::faults::{cut_power, restore_power};
use super::operator;
use super::slowness::sick_node::use_node;
use super::slowness::violates;
use crate::hooks::{TRAP, Trap};
use crate::machine::name_of;
use crate::os::lock;
use crate::plan::{Event, Mishap, Stage, Victims};
use crate::record::Violation;
use crate::story::{count, kind, tell};
use crate::world::World;
use erased::Secret;
use layout::{Layout, Nodes, names};
use outage::Outage;
use rules::Rules;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A copy takes only a fraction of a second, and must be observed too.
const LOOK_AT_REBUILD_EVERY: Duration = Duration::from_millis(80);
/// The default of `cluster.down_after`.
const DOWN_AFTER: Duration = Duration::from_secs(10);
/// The promise: how long deaths may disturb the clients of the other nodes.
const SERVES_AFTER: Duration = Duration::from_secs(15);
/// A rebuild that must not happen would have shown within this time after it was due.
const SHOWS_WITHIN: Duration = Duration::from_secs(4);
const SETTLES_WITHIN: Duration = Duration::from_secs(50);
/// A node learns of a death from pings, and so may promise too much for this long.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);
/// A node that has lost power was last heard up to this long before.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// Enough for a node to serve, and too little for a further replica.
const CRAMPED_FREE_BYTES: u64 = 900 << 20;

/// Returns when all nodes that are still members run again.
pub(super) async fn observe(world: &World, stages: &[Stage]) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    factor::check(world).await?;
    let cluster = Cluster::new(world);
    cluster.settle().await?;
    let secret = Secret::publish(world).await;
    for stage in stages {
        cluster.play(*stage, &secret).await?;
    }
    cluster.erase(&secret).await?;
    if let Some(node) = cluster.cramped.take() {
        world.machines[node].disk.leave_free(None);
    }
    cluster.revive();
    cluster.settle().await?;
    cluster.erase(&secret).await?;
    secret.is_gone(world).await?;
    count("healing: the cluster is whole again");
    Ok(())
}

/// Checks the placement after all faults have ended.
pub(crate) async fn check(world: &World) -> Result<(), Violation> {
    factor::check(world).await?;
    Cluster::new(world).settle().await
}

/// The observer's knowledge of the cluster.
struct Cluster<'a> {
    world: &'a World,
    layout: RefCell<Layout>,
    /// They are not [in use](crate::machine::Machine::is_in_use), as behind a load balancer.
    dead: RefCell<BTreeMap<usize, Death>>,
    cramped: Cell<Option<usize>>,
    /// When a node last died or started.
    disturbed: Cell<Instant>,
    /// Whether a mishap has struck in this stage.
    has_mishap: Cell<bool>,
    /// Since when each node has promised more than is true.
    overstated: RefCell<BTreeMap<usize, Instant>>,
}

struct Death {
    at: Instant,
    is_unplugged: bool,
}

impl<'a> Cluster<'a> {
    fn new(world: &'a World) -> Self {
        Self {
            world,
            layout: Layout::unknown(world).into(),
            dead: RefCell::default(),
            cramped: Cell::default(),
            disturbed: Instant::now().into(),
            has_mishap: Cell::default(),
            overstated: RefCell::default(),
        }
    }

    async fn play(&self, stage: Stage, secret: &Secret) -> Result<(), Violation> {
        tell("fault", format_args!("{stage:?}"));
        count(format_args!("healing: {}", kind(&stage.event)));
        let before = self.layout();
        self.has_mishap.set(false);
        let playing = async {
            match stage.event {
                Event::Kill(victims) => self.lose(victims, false, stage.mishap.is_none()).await?,
                Event::Unplug(victims) => self.lose(victims, true, stage.mishap.is_none()).await?,
                Event::Return => {
                    self.erase(secret).await?;
                    self.revive();
                }
                Event::Remove => self.remove().await,
                Event::SetFactor(factor) if before.control.is_led => {
                    factor::set(self.world, factor).await;
                }
                Event::SetFactor(_) => {}
                Event::Cramp => self.cramp(),
                Event::Join => self.join(),
            }
            self.settle().await
        };
        let result = tokio::select! {
            biased;
            result = playing => result,
            never = self.strike(stage.mishap) => never,
        };
        // A node that has died in this very tick is not yet known to be dead.
        if let Some(Trap::Sprung(node)) = { lock(&TRAP).take() } {
            self.world.machines[node].kill();
        }
        result?;
        self.alarm_is_raised().await?;
        if matches!(stage.event, Event::SetFactor(_))
            && !self.has_mishap.get()
            && let Some(detail) = self.rules().weakened(&before, &self.layout())
        {
            return Err(Violation::new(
                "a lower factor drops the dead replicas first",
                detail,
            ));
        }
        if !self.has_mishap.get()
            && let Some(detail) = self.rules().displaced(&before, &self.layout())
        {
            return Err(Violation::new(
                "no live replica leaves while a dead one stays",
                detail,
            ));
        }
        match self.rules().misplaced(&before, &self.layout()) {
            Some(detail) => Err(Violation::new(
                "a replica moves only where zones and disks allow",
                detail,
            )),
            None => Ok(()),
        }
    }

    async fn alarm_is_raised(&self) -> Result<(), Violation> {
        let layout = self.layout();
        let unplaced = self.rules().unplaced(&layout);
        if unplaced.is_empty() || !layout.control.is_led {
            return Ok(());
        }
        let node = self.world.any_node();
        let alarms = Request::new("GET", "alarms").text(node).await;
        let report = Request::new("GET", "replication").ask(node).await;
        let report = report.unwrap_or_default();
        let is_named = |partition: &usize| {
            let mut named = report["unplaced"].as_array().into_iter().flatten();
            named.any(|it| it["partition"] == *partition)
        };
        if !unplaced.iter().all(is_named) || !alarms.contains("replicas_unplaced") {
            let detail = format_args!("{unplaced:?} are not in {report} and {alarms}");
            return Err(Violation::new(
                "an alarm names the replicas that fit nowhere",
                detail,
            ));
        }
        count("healing: an alarm names unplaced replicas");
        Ok(())
    }

    /// Waits for the step of a move at which the mishap strikes. It never returns.
    async fn strike(&self, mishap: Option<(u32, Mishap)>) -> Result<(), Violation> {
        if let Some((steps, mishap)) = mishap {
            let kills = mishap != Mishap::Return;
            *lock(&TRAP) = Some(Trap::Set { steps, kills });
            let node = loop {
                sleep(Duration::from_millis(1)).await;
                let sprung = lock(&TRAP).take_if(|it| matches!(it, Trap::Sprung(_)));
                if let Some(Trap::Sprung(node)) = sprung {
                    break node;
                }
            };
            tell(
                "fault",
                format_args!("{mishap:?} at a step of {}", name_of(node)),
            );
            count(format_args!("healing: a mishap, {mishap:?}"));
            self.has_mishap.set(true);
            self.disturbed.set(Instant::now());
            match mishap {
                Mishap::Crash => self.world.machines[node].kill(),
                Mishap::Death => self.kill(node, false),
                Mishap::Return => self.revive(),
            }
        }
        std::future::pending().await
    }

    /// Kills nodes, and watches until their replicas are due. If that costs a partition its
    /// majority, and the stage `is_calm` otherwise, it observes the outage and ends it.
    async fn lose(
        &self,
        victims: Victims,
        is_unplugged: bool,
        is_calm: bool,
    ) -> Result<(), Violation> {
        let (world, before) = (self.world, self.layout());
        let nodes = victims::choose(world, &before, victims);
        let survivors = &self.rules().live - &nodes;
        let has_control = before.control.margin(&survivors) >= 0;
        let mut outage = None;
        if is_calm && has_control {
            outage = Outage::prepare(world, &before, &nodes, &survivors).await?;
        }
        tell("fault", format_args!("{} die", names(&nodes)));
        count(format_args!("healing: {} dies", kind(&victims)));
        nodes.iter().for_each(|it| self.kill(*it, is_unplugged));
        if let Some(outage) = &mut outage {
            outage.begin().await?;
        }
        let (rules, died) = (self.rules(), Instant::now());
        let has_rebuild = rules.has_rebuild(&before);
        let watch_for = async |time: Duration| {
            while died.elapsed() < time && !self.has_mishap.get() {
                self.look().await?;
                if !self.has_mishap.get() {
                    self.none_moves_early(&before, has_rebuild)?;
                }
                let left = time.saturating_sub(died.elapsed());
                sleep(self.pause_between_looks(died).min(left)).await;
            }
            Ok::<_, Violation>(())
        };
        watch_for(SERVES_AFTER).await?;
        if has_control && !self.has_mishap.get() {
            self.survivors_are_ready(&survivors)?;
        }
        if let Some(outage) = &mut outage {
            outage.observe(world, &survivors).await?;
        } else if is_calm && before.margin(&survivors) >= 0 {
            let uses = survivors.iter().map(|it| use_node(world, *it, 0));
            let used = futures::future::try_join_all(uses).await;
            used.map_err(violates("the tolerated failures stop no client"))?;
            count("healing: the survivors serve");
        }
        watch_for(self.due_after()).await?;
        count(match (has_rebuild, rules.are_many_down(&before)) {
            (true, _) => "healing: a rebuild is due",
            (false, true) => "healing: nothing moves with many nodes down",
            (false, false) => "healing: nothing moves without a target",
        });
        if let Some(outage) = outage {
            self.revive();
            self.settle().await?;
            outage.end(world).await?;
        }
        Ok(())
    }

    fn pause_between_looks(&self, died: Instant) -> Duration {
        let is_due = died.elapsed() + LOOK_EVERY + SHOWS_WITHIN >= self.due_after();
        if is_due && self.rules().has_rebuild(&self.layout.borrow()) {
            LOOK_AT_REBUILD_EVERY
        } else {
            LOOK_EVERY
        }
    }

    fn survivors_are_ready(&self, survivors: &Nodes) -> Result<(), Violation> {
        let mut machines = survivors.iter().map(|it| &self.world.machines[*it]);
        machines.find(|it| !it.is_ready()).map_or(Ok(()), |it| {
            let guarantee = "nodes are ready while the control group has its majority";
            Err(Violation::new(guarantee, &it.name))
        })
    }

    /// The placement was settled `before` the last deaths, so only a rebuild may change it.
    fn none_moves_early(&self, before: &Layout, has_rebuild: bool) -> Result<(), Violation> {
        let layout = self.layout.borrow();
        let (old, new) = (before.voters(), layout.voters());
        if !has_rebuild && old != new {
            let detail = format_args!("the voters went from {old:?} to {new:?}");
            return Err(Violation::new("no replica moves without a cause", detail));
        }
        let rebuild_after = self.world.plan.rebuild_after().unwrap_or_default();
        for (node, death) in self.dead.borrow().iter() {
            let is_early = death.at.elapsed() + HEARD_WITHIN < DOWN_AFTER + rebuild_after;
            if is_early && layout.load(*node) < before.load(*node) {
                let guarantee = "a rebuild waits for cluster.rebuild_after";
                return Err(Violation::new(guarantee, name_of(*node)));
            }
        }
        Ok(())
    }

    /// Waits until two looks in a row find the same placement, and nothing left to do.
    async fn settle(&self) -> Result<(), Violation> {
        let (mut began, mut settled) = (Instant::now(), None);
        loop {
            self.look().await?;
            let pending = self.pending();
            let now = pending.is_none().then(|| self.layout.borrow().voters());
            if now.is_some() && now == settled {
                self.world.stages.update(|it| it + 1);
                return Ok(());
            }
            settled = now;
            // A probation has a time of its own.
            if self.world.nodes().any(|it| it.is_set_aside()) {
                began = Instant::now();
            }
            let waited = began.max(self.disturbed.get()).elapsed();
            if let Some(what) = pending.filter(|_| waited > SETTLES_WITHIN) {
                return Err(Violation::new("the cluster heals itself", what));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn pending(&self) -> Option<String> {
        let (layout, rules) = (self.layout.borrow(), self.rules());
        let margin = layout.margin(&rules.live);
        let is_declared = |it: &Death| it.at.elapsed() >= self.due_after();
        if !self.dead.borrow().values().all(is_declared) {
            return Some("a death is recent".into());
        }
        let has_control = layout.control.margin(&rules.live) >= 0;
        rules.pending(&layout).or_else(|| {
            let mut nodes = self.world.nodes().filter(|_| has_control);
            nodes.find_map(|it| match layout.promises.get(&it.index) {
                _ if !it.is_ready() => Some(format!("{} is not ready", it.name)),
                Some(promise) if *promise.max(&0) == margin.max(0) => None,
                other => Some(format!("{} tolerates {other:?}, not {margin}", it.name)),
            })
        })
    }

    /// Updates the layout. Checks the margin that the nodes report, and which of them may stop.
    async fn look(&self) -> Result<(), Violation> {
        let began = Instant::now();
        let mut layout = self.layout();
        let answers = stops::ask(&layout, &self.rules().live).await;
        layout.update(self.world).await;
        if self.disturbed.get() + NOTICED_WITHIN < began {
            stops::check(&answers, &self.layout.borrow(), &layout, &self.rules())?;
        }
        let margin = layout.margin(&self.rules().live).max(0);
        let mut overstated = self.overstated.borrow_mut();
        overstated.retain(|node, _| layout.promises.get(node).is_some_and(|it| *it > margin));
        for (node, promise) in layout.promises.iter().filter(|it| *it.1 > margin) {
            if overstated
                .entry(*node)
                .or_insert_with(Instant::now)
                .elapsed()
                > NOTICED_WITHIN
            {
                let detail = format_args!("{} says {promise}, not {margin}", name_of(*node));
                return Err(Violation::new("the reported margin is true", detail));
            }
        }
        self.layout.replace(layout);
        Ok(())
    }

    /// An erasure needs all partitions, and otherwise has to wait for a later call.
    async fn erase(&self, secret: &Secret) -> Result<(), Violation> {
        if self.layout().groups().all(|it| it.is_led) {
            secret.erase(self.world, &self.dead()).await?;
        }
        Ok(())
    }

    fn kill(&self, node: usize, is_unplugged: bool) {
        let machine = &self.world.machines[node];
        machine.is_in_use.set(false);
        if is_unplugged {
            cut_power(self.world, machine);
        } else {
            machine.kill();
        }
        let at = Instant::now();
        let death = Death { at, is_unplugged };
        self.dead.borrow_mut().insert(node, death);
        self.disturbed.set(at);
    }

    fn revive(&self) {
        let empty = self.emptied();
        for node in self.dead() {
            if empty.contains(&node) {
                count("healing: a node returns without replicas");
            }
            self.plug_in(node);
            self.world.machines[node].is_in_use.set(true);
            self.disturbed.set(Instant::now());
        }
    }

    async fn remove(&self) {
        let layout = self.layout();
        if layout.groups().all(|it| it.is_led) && self.world.nodes().count() >= operator::NODES_MIN
        {
            for node in self.emptied() {
                operator::remove_member(self.world, &self.world.machines[node]).await;
                self.plug_in(node);
                count("healing: a node is dead for good");
            }
        }
    }

    /// Forgets a death.
    fn plug_in(&self, node: usize) {
        let death = self.dead.borrow_mut().remove(&node);
        if death.is_some_and(|it| it.is_unplugged) {
            restore_power(self.world, &self.world.machines[node]);
        }
    }

    fn join(&self) {
        let spare = &self.world.machines[self.world.plan.nodes];
        if !self.dead().contains(&spare.index) && !spare.is_in_use.replace(true) {
            self.disturbed.set(Instant::now());
            if !self.dead().is_empty() {
                count("healing: a node joins beside a dead one");
            }
        }
    }

    fn cramp(&self) {
        let layout = self.layout.borrow();
        let emptiest = self.world.nodes().min_by_key(|it| layout.load(it.index));
        if let Some(machine) = emptiest.filter(|_| self.cramped.get().is_none()) {
            machine.disk.leave_free(Some(CRAMPED_FREE_BYTES));
            self.cramped.set(Some(machine.index));
        }
    }

    /// The time after a death by which all nodes know of it, and its rebuild has begun.
    fn due_after(&self) -> Duration {
        DOWN_AFTER + self.world.plan.rebuild_after().unwrap_or_default() + SHOWS_WITHIN
    }

    fn layout(&self) -> Layout {
        self.layout.borrow().clone()
    }

    fn dead(&self) -> Nodes {
        self.dead.borrow().keys().copied().collect()
    }

    /// The dead nodes that vote in no partition.
    fn emptied(&self) -> Nodes {
        let mut nodes = self.dead();
        nodes.retain(|it| self.layout.borrow().load(*it) == 0);
        nodes
    }

    fn rules(&self) -> Rules<'a> {
        Rules {
            plan: &self.world.plan,
            live: self.world.nodes().map(|it| it.index).collect(),
            dead: self.dead(),
            cramped: self.cramped.get(),
            factor: self.world.factor.current(),
        }
    }
}
