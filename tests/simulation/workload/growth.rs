//! One run of the [generator of costs](crate::growth): it fills the cluster in every dimension, and
//! measures each probe.

mod client;
mod dimensions;
mod probes;

use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::Request;
use crate::growth::{Measured, Measurements};
use crate::os::lock;
use crate::os::meter::{self, Reading};
use crate::plan::Growth;
use crate::record::Violation;
use crate::story::{self, tell};
use crate::world::World;
use probes::Probe;

/// The cluster has three nodes, and round N of a probe uses node N modulo 3.
const NODES: usize = 3;
/// The time for which a probe's consequences count after its answer.
const AFTERMATH: Duration = Duration::from_millis(30);
/// A periodic task may work in steps for some 200 ms. It must not meet all rounds of a probe.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(130);
/// By then the log is trimmed, and the queued messages are in payload files.
const SETTLES_WITHIN: Duration = Duration::from_secs(12);
/// Rarer blocks are left out of a profile.
const PROFILED_COUNT_MIN: u32 = 20;

/// The child process reports these when it ends.
pub(crate) static MEASUREMENTS: Mutex<Option<Measurements>> = Mutex::new(None);

pub(crate) async fn play(world: &Rc<World>, growth: &Growth) -> Result<(), Violation> {
    world.all_ready().await?;
    let violation = |error| Violation::new("every probe succeeds", format_args!("{error:#}"));
    let measurements = measure(growth).await.map_err(violation)?;
    *lock(&MEASUREMENTS) = Some(measurements);
    Ok(())
}

async fn measure(growth: &Growth) -> anyhow::Result<Measurements> {
    let mut probes = probes::all();
    probes.retain(|probe| {
        let mut filters = growth.probes.iter();
        growth.probes.is_empty() || filters.any(|it| probe.name().contains(it))
    });
    ensure!(!probes.is_empty(), "no probe has such a name");
    let rules = ["all", "history"].map(|action| acl_rule("allow", action, "#", "everybody"));
    call(0, "POST", "acl", json!(rules)).await?;
    let rule = json!({"for_s": 86_400, "edit_within_s": 86_400});
    call(0, "PUT", "history-rules/chat%2F%23", rule).await?;
    // The probes' own data is older than that of the others, so their searches have to pass it.
    probes::set_up().await?;
    for probe in &probes {
        probe.prepare().await.with_context(|| probe.name())?;
    }
    dimensions::store(growth).await?;
    sleep(SETTLES_WITHIN).await;
    let mut measurements = Measurements {
        estimated_bytes: estimated_bytes().await,
        heap_bytes: meter::heap_bytes() - story::heap_bytes(),
        ..Measurements::default()
    };
    let _clients = dimensions::connect(growth).await?;
    sleep(SETTLES_WITHIN).await;
    let (long, short): (Vec<_>, Vec<_>) = probes.iter().partition(|it| it.rounds() == 1);
    run_all(&long, &mut measurements).await;
    // Retention would otherwise run during most rounds of the short probes.
    let rarely = json!({"set": {"cluster.log_retain": "1h"}});
    call(0, "POST", "settings", rarely).await?;
    sleep(SETTLES_WITHIN).await;
    run_all(&short, &mut measurements).await;
    Ok(measurements)
}

async fn run_all(probes: &[&Probe], measurements: &mut Measurements) {
    for probe in probes {
        match run(probe).await {
            Ok(measured) => measurements.probes.push(measured),
            Err(error) => measurements
                .failures
                .push(format!("{}: {error:#}", probe.name())),
        }
    }
}

/// Takes the lowest of the rounds, so that no periodic task counts for the probe that it happens to
/// meet. The probes with one long round measure those tasks.
async fn run(probe: &Probe) -> anyhow::Result<Measured> {
    tell("probe", probe.name());
    meter::reset_profile();
    let mut readings = Vec::new();
    for round in 0..probe.rounds() {
        readings.push(probe.run(round).await?);
    }
    let work = readings.iter().map(|it| it.work).min();
    let shortest = readings.into_iter().min_by_key(|it| it.longest_poll);
    let shortest = shortest.unwrap_or_default();
    Ok(Measured {
        name: probe.name(),
        profile: meter::profile(PROFILED_COUNT_MIN).into_iter().collect(),
        work: work.unwrap_or_default(),
        longest_poll: shortest.longest_poll,
        stack: shortest.stack,
    })
}

/// Measures the nodes during an operation.
async fn reading<T>(operation: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<Reading> {
    sleep(BETWEEN_ROUNDS).await;
    meter::reset();
    Box::pin(operation).await?;
    sleep(AFTERMATH).await;
    Ok(meter::read())
}

/// Each node has all the state, and they share their gauges.
async fn estimated_bytes() -> u64 {
    let metrics = Request::new("GET", "/metrics").text(0).await;
    let names = ["magpie_replica_memory_bytes", "magpie_control_memory_bytes"];
    let series = metrics
        .lines()
        .filter(|line| names.iter().any(|it| line.starts_with(it)));
    let values = series.filter_map(|it| it.rsplit_once(' ')?.1.parse::<f64>().ok());
    values.sum::<f64>() as u64 * NODES as u64
}

/// A request that must succeed at once. A `body` of null stands for none.
async fn call(node: usize, method: &'static str, path: &str, body: Value) -> anyhow::Result<Value> {
    let mut request = Request::new(method, path);
    if !body.is_null() {
        request = request.with(body);
    }
    let (status, answer) = request.send(node % NODES).await?;
    ensure!(
        status < 300 && status != 207,
        "{method} {path}: {status} {:.300}",
        String::from_utf8_lossy(&answer)
    );
    Ok(serde_json::from_slice(&answer).unwrap_or_default())
}

fn acl_rule(effect: &str, action: &str, pattern: &str, who: &str) -> Value {
    json!({"effect": effect, "action": action, "pattern": pattern, "who": who})
}
