//! The generator of costs: it runs the same probes beside little and beside ten times as much data
//! of others, and fails if the work or the longest poll of a probe triples.
//!
//! [`workload::growth`](crate::workload::growth) is the side that runs in the simulation.

mod culprits;
mod exemptions;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::thread;

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use crate::child::{self, Outcome};
use crate::libtest::{Summary, full_name};
use crate::os::{meter, pin_to_core};
use crate::plan::{Growth, Plan};
use crate::runner::save;
use culprits::Functions;
use exemptions::Exemptions;

/// The number of items in each dimension, in the two runs.
const SIZES: [usize; 2] = [300, 3000];
/// A cost that follows a dimension grows tenfold, and one that follows its logarithm by 40 %.
const RATIO_MAX: u64 = 3;
/// The work and the longest poll of an idle cluster, in the time of a short probe. A lower cost
/// counts as this, because the probe's larger run may meet what its smaller one has missed.
const IDLE_WORK: u64 = 250_000;
const IDLE_POLL: u64 = 25_000;
/// The heap may grow this many times as much as the nodes' estimates. It also has the clients'
/// data, the store's cache and the indexes of history.
const HEAP_RATIO_MAX: u64 = 3;

/// The results of one run.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Measurements {
    pub(crate) probes: Vec<Measured>,
    /// The probes that have not got their answer, each with its error.
    pub(crate) failures: Vec<String>,
    pub(crate) heap_bytes: u64,
    /// The sum of all nodes' estimates of their replicated state.
    pub(crate) estimated_bytes: u64,
}

/// The cost of one probe, in basic blocks.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) name: String,
    pub(crate) work: u64,
    pub(crate) longest_poll: u64,
    /// See [`meter::Reading::stack`].
    pub(crate) stack: Vec<usize>,
    /// See [`meter::profile`].
    pub(crate) profile: BTreeMap<usize, u32>,
}

/// Runs the probes whose names contain one of `filters`, or all, beside the dimensions that are
/// named, or all.
pub(crate) fn compare(
    filters: &[String],
    dimensions: &[String],
    log: &str,
) -> anyhow::Result<ExitCode> {
    ensure!(
        meter::is_instrumented(),
        "this build counts no basic blocks; run .ci/growth"
    );
    let mut exemptions = Exemptions::read()?;
    let functions = Functions::read()?;
    let [small, large] = thread::scope(|scope| {
        let runs = [0, 1].map(|core| {
            let growth = Growth {
                size: SIZES[core],
                dimensions: dimensions.to_vec(),
                probes: filters.to_vec(),
            };
            scope.spawn(move || {
                pin_to_core(core);
                measure(growth, log)
            })
        });
        runs.map(|it| it.join().expect("no panic"))
    });
    let (small, large) = (small?, large?);
    let mut summary = Summary::default();
    for failure in small.failures.iter().chain(&large.failures) {
        report(&mut summary, "every probe succeeds", false, failure);
    }
    for small in &small.probes {
        let Some(large) = large.probes.iter().find(|it| it.name == small.name) else {
            continue;
        };
        let costs = [
            ("work", small.work.max(IDLE_WORK), large.work),
            (
                "poll",
                small.longest_poll.max(IDLE_POLL),
                large.longest_poll,
            ),
        ];
        let mut figures = Vec::new();
        let mut passes = true;
        for (measure, before, after) in costs {
            let is_exempt = exemptions.take(measure, &small.name);
            passes &= is_exempt || after < before * RATIO_MAX;
            let ratio = after as f64 / before as f64;
            let mark = if is_exempt { ", exempt" } else { "" };
            figures.push(format!("{measure} {before} x {ratio:.1}{mark}"));
        }
        report(&mut summary, &small.name, passes, &figures.join("; "));
        if !passes || !filters.is_empty() {
            functions.print_grown(small, large);
            functions.print_stack(large);
        }
    }
    if filters.is_empty() && dimensions.is_empty() {
        let heap = large.heap_bytes.saturating_sub(small.heap_bytes);
        let estimated = large.estimated_bytes.saturating_sub(small.estimated_bytes);
        let passes = heap <= estimated * HEAP_RATIO_MAX;
        let figures = format!("it grows by {heap} bytes, and the estimates by {estimated}");
        report(&mut summary, "heap", passes, &figures);
        exemptions.check_all_are_taken()?;
    }
    Ok(summary.report())
}

fn measure(growth: Growth, log: &str) -> anyhow::Result<Measurements> {
    let name = format!("growth-{}", growth.size);
    let plan = Plan::with_growth(growth);
    let outcome = child::run(&plan, log)?;
    let story = save(&name, &plan, &outcome)?;
    let Outcome {
        violations, cpu, ..
    } = &outcome;
    println!("{name}: {:.0} s of CPU time", cpu.as_secs_f64());
    if let Some(violation) = violations.first() {
        bail!(
            "{name} violates \"{}\": {}; see {}.txt",
            violation.guarantee,
            violation.detail,
            story.display()
        );
    }
    Ok(outcome.measurements)
}

fn report(summary: &mut Summary, name: &str, passes: bool, figures: &str) {
    let result = if passes { "ok" } else { "FAILED" };
    println!("test {} ... {result} ({figures})", full_name(name));
    summary.passed += u64::from(passes);
    summary.failed += u64::from(!passes);
}
