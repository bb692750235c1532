//! The command line: runs seeds and stored plans in parallel, and reports their failures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{bail, ensure};
use clap::Parser;

use crate::child::{self, Outcome};
use crate::libtest::{self, Summary, full_name};
use crate::os::{children_cpu_time, lock, pin_to_core};
use crate::plan::Plan;
use crate::record::Violation;
use crate::shrink::shrink;
use crate::{coverage, growth, self_test, stored};

/// Without options, runs a fixed seed and a sample of the plans in `regressions/`.
#[derive(Parser)]
struct Args {
    /// Run two fixed seeds and all plans in `regressions/`. A filter selects among those too
    #[arg(long, conflicts_with_all = ["seed", "seeds", "seconds", "plan"])]
    stored: bool,
    /// The first seed
    #[arg(long)]
    seed: Option<u64>,
    /// How many seeds to run
    #[arg(long)]
    seeds: Option<u64>,
    /// Start no further seed after this many seconds
    #[arg(long, conflicts_with = "list")]
    seconds: Option<u64>,
    /// Generate only plans with five to nine nodes, in which replicas move
    #[arg(long, conflicts_with = "plan")]
    large: bool,
    /// Exit at the first failure
    #[arg(long)]
    fail_fast: bool,
    /// Print how often each fault, feature and rare case occurred
    #[arg(long)]
    counts: bool,
    /// Fail unless the runs reach all that `coverage.txt` lists
    #[arg(long)]
    coverage: bool,
    /// Run this plan instead of generated ones. With --seed, --seeds or --seconds, run it once with each seed
    #[arg(long)]
    plan: Option<PathBuf>,
    /// How many seeds a stored plan may try to reach its cases, starting with its own
    #[arg(long, default_value_t = 16, conflicts_with_all = ["seed", "seeds", "seconds"])]
    attempts: u64,
    /// Run each plan twice, and compare the traces
    #[arg(long)]
    twice: bool,
    /// Shrink each failing plan for up to this many seconds
    #[arg(long, default_value_t = 0)]
    shrink: u64,
    /// Also keep the plans and stories of runs that pass
    #[arg(long)]
    keep: bool,
    /// The filter for the nodes' logs in the story, as in the setting `log_level`
    #[arg(long, default_value = "info,openraft=error,turmoil=off")]
    log: String,
    /// Run the generator of costs, which needs the build of `.ci/growth`. The filters select probes
    #[arg(long, conflicts_with_all = ["seed", "seeds", "seconds", "plan", "list"])]
    growth: bool,
    /// Let the generator of costs grow only this dimension; may be repeated
    #[arg(long, requires = "growth", value_name = "NAME")]
    dimension: Vec<String>,
    #[arg(long, hide = true)]
    child: bool,
    #[command(flatten)]
    libtest: libtest::Options,
}

enum Test {
    /// The plan that this seed generates, or that of `--plan` with this seed.
    Seed(u64),
    Plan(PathBuf),
    Regression(PathBuf),
    Runner,
}

impl Test {
    fn name(&self) -> String {
        match self {
            Self::Seed(seed) => format!("seed-{seed}"),
            Self::Plan(file) | Self::Regression(file) => {
                file.file_stem().unwrap_or_default().display().to_string()
            }
            Self::Runner => "runner".into(),
        }
    }
}

#[derive(Default)]
struct Totals {
    summary: Summary,
    simulated: Duration,
    counts: BTreeMap<String, u64>,
}

pub(crate) fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if args.child {
        return child::serve(&args.log).map(|()| ExitCode::FAILURE);
    }
    if args.growth {
        child::clean_up();
        return growth::compare(&args.libtest.filters, &args.dimension, &args.log);
    }
    let began = Instant::now();
    let totals = Mutex::new(Totals::default());
    let goes_on = |_: &_| args.seconds.is_none_or(|it| began.elapsed().as_secs() < it);
    let tests = tests(&args)?.take_while(goes_on).filter(|test| {
        let is_selected = args.libtest.selects(&full_name(&test.name()));
        lock(&totals).summary.filtered_out += u64::from(!is_selected);
        is_selected
    });
    if args.libtest.list {
        tests.for_each(|it| println!("{}: test", full_name(&it.name())));
        return Ok(ExitCode::SUCCESS);
    }
    child::clean_up();
    let tests = Mutex::new(tests);
    let work = |core| {
        pin_to_core(core);
        while let Some(test) = { || lock(&tests).next() }() {
            let name = full_name(&test.name());
            let mut cpu = Duration::ZERO;
            let result = run_test(&args, &test, &totals, &mut cpu);
            // CI runs the simulation at a low priority, where the real time would say little.
            let time = format!("<{:.3}s>", cpu.as_secs_f64());
            if let Err(error) = result {
                println!("test {name} ... FAILED {time}\n  {error:#}");
                lock(&totals).summary.failed += 1;
                if args.fail_fast {
                    // The other runs end with this process. One of them may be stuck in a loop.
                    std::process::exit(1);
                }
            } else {
                if !args.libtest.is_terse() {
                    println!("test {name} ... ok {time}");
                }
                lock(&totals).summary.passed += 1;
            }
        }
    };
    let cores = thread::available_parallelism()?;
    let workers = args.libtest.test_threads.unwrap_or(cores).min(cores);
    thread::scope(|scope| {
        for core in 0..workers.get() {
            scope.spawn(move || work(core));
        }
    });
    let Totals {
        summary,
        simulated,
        counts,
    } = &mut *lock(&totals);
    for (what, count) in counts.iter().filter(|_| args.counts) {
        println!("{count:8} {what}");
    }
    println!(
        "{} simulated seconds in {} real ones, and {:.0} of CPU time",
        simulated.as_secs(),
        began.elapsed().as_secs(),
        children_cpu_time().as_secs_f64()
    );
    let missing = coverage::missing(counts);
    let missing = if args.coverage { &missing[..] } else { &[] };
    missing
        .iter()
        .for_each(|it| println!("no run has reached: {it}"));
    summary.failed += u64::from(!missing.is_empty());
    Ok(summary.report())
}

fn tests(args: &Args) -> anyhow::Result<impl Iterator<Item = Test> + Send> {
    let mut tests = Vec::new();
    let seeds = match (args.seeds, args.seconds, args.seed, &args.plan) {
        (Some(seeds), ..) => seeds,
        (_, Some(_), ..) => u64::MAX,
        (.., Some(_), _) => 1,
        (.., Some(file)) => {
            tests.push(Test::Plan(file.clone()));
            0
        }
        _ if args.stored || !args.libtest.filters.is_empty() => {
            tests.push(Test::Runner);
            tests.extend(stored::regressions()?.into_iter().map(Test::Regression));
            2
        }
        _ => {
            tests.push(Test::Runner);
            tests.extend(stored::sample().into_iter().map(Test::Regression));
            1
        }
    };
    let first = args.seed.unwrap_or(1);
    let seeds = (first..first.saturating_add(seeds)).map(Test::Seed);
    Ok(tests.into_iter().chain(seeds))
}

/// Any change of the code can shift a run's timing, so a stored plan that misses its cases tries the
/// next seed. A violation is never retried. Adds the CPU time of all attempts to `cpu`.
fn run_test(
    args: &Args,
    test: &Test,
    totals: &Mutex<Totals>,
    cpu: &mut Duration,
) -> anyhow::Result<()> {
    let (mut plan, attempts) = match (test, &args.plan) {
        (Test::Runner, _) => return self_test::run(),
        (Test::Regression(file), _) => (stored::read_regression(file)?, args.attempts),
        (Test::Plan(file), _) => (stored::read(file)?, args.attempts),
        (&Test::Seed(seed), None) if args.large => (Plan::generate_large(seed), 1),
        (&Test::Seed(seed), None) => (Plan::generate(seed), 1),
        (&Test::Seed(seed), Some(file)) => (
            Plan {
                seed,
                ..stored::read(file)?
            },
            1,
        ),
    };
    let name = test.name();
    for _ in 0..attempts {
        let outcome = run(args, &name, plan.clone())?;
        *cpu += outcome.cpu;
        let missed = stored::missed_cases(&plan, &outcome.counts);
        let mut totals = lock(totals);
        totals.simulated += outcome.simulated;
        for (what, count) in outcome.counts {
            *totals.counts.entry(what).or_default() += count;
        }
        ensure!(outcome.violations.is_empty(), "a guarantee is violated");
        if missed.is_empty() {
            return Ok(());
        }
        println!("{name}: seed {} misses {}", plan.seed, missed.join(", "));
        plan.seed = plan.seed.wrapping_add(1);
    }
    bail!("no seed reaches its cases ({attempts} tried); see docs/developers/simulation.md")
}

fn run(args: &Args, name: &str, mut plan: Plan) -> anyhow::Result<Outcome> {
    let mut outcome = child::run(&plan, &args.log)?;
    if args.twice {
        let again = child::run(&plan, &args.log)?;
        outcome.cpu += again.cpu;
        if again.digest != outcome.digest {
            let file = save(&format!("{name}-again"), &plan, &again)?;
            let detail = format_args!("the second story is {}.txt", file.display());
            outcome
                .violations
                .insert(0, Violation::new("a run repeats exactly", detail));
        }
    }
    let Some(Violation { guarantee, detail }) = outcome.violations.first() else {
        if args.keep {
            println!(
                "{name}: no violation; see {}.txt",
                save(name, &plan, &outcome)?.display()
            );
        }
        return Ok(outcome);
    };
    println!("{name} violates \"{guarantee}\": {detail}");
    if args.shrink > 0 {
        (plan, outcome) = shrink(plan, outcome, &args.log, Duration::from_secs(args.shrink))?;
    }
    let file = save(name, &plan, &outcome)?;
    println!(
        "  {} steps in {1}.json, the story in {1}.txt",
        plan.steps.len(),
        file.display()
    );
    Ok(outcome)
}

/// Writes the plan and the story, and returns their path without an extension.
pub(crate) fn save(name: &str, plan: &Plan, outcome: &Outcome) -> anyhow::Result<PathBuf> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("simulation");
    fs::create_dir_all(&dir)?;
    let mut story = outcome.story.clone();
    story.extend(
        outcome
            .violations
            .iter()
            .map(|it| format!("VIOLATED {}: {}\n", it.guarantee, it.detail)),
    );
    fs::write(dir.join(format!("{name}.txt")), story)?;
    // One step per line.
    let plan = serde_json::to_string(plan)?
        .replace("],[", "],\n[")
        .replace("\"steps\":[", "\n\"steps\":[\n");
    fs::write(dir.join(format!("{name}.json")), plan + "\n")?;
    Ok(dir.join(name))
}
