//! The command line: runs seeds and stored plans in parallel, and reports their failures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Context as _;
use clap::Parser;

use crate::child::{self, Outcome};
use crate::coverage;
use crate::os::{children_cpu_time, lock, pin_to_core};
use crate::plan::Plan;
use crate::record::Violation;
use crate::shrink::shrink;

/// Without options, runs two fixed seeds and the plans in `regressions/`.
#[derive(Parser)]
struct Args {
    /// The first seed
    #[arg(long)]
    seed: Option<u64>,
    /// How many seeds to run
    #[arg(long)]
    seeds: Option<u64>,
    /// Start no further seed after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Exit at the first failure
    #[arg(long)]
    fail_fast: bool,
    /// Print how often each fault, feature and rare case occurred
    #[arg(long)]
    counts: bool,
    /// Fail unless the runs reach all that `coverage.txt` lists
    #[arg(long)]
    coverage: bool,
    /// Run this stored plan instead of seeds
    #[arg(long)]
    plan: Option<PathBuf>,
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
    #[arg(long, hide = true)]
    child: bool,
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
    counts: BTreeMap<String, u64>,
}

pub(crate) fn main() -> anyhow::Result<ExitCode> {
    let args = match Args::try_parse() {
        Ok(args) => args,
        // `cargo test --workspace` passes a filter, or an option of libtest, to every test binary.
        Err(error) if error.kind() == clap::error::ErrorKind::UnknownArgument => {
            println!(
                "the simulation is skipped: {}",
                error.to_string().lines().next().unwrap_or_default()
            );
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) => error.exit(),
    };
    if args.child {
        return child::serve(&args.log).map(|()| ExitCode::FAILURE);
    }
    child::clean_up();
    let (began, totals) = (Instant::now(), Mutex::new(Totals::default()));
    let goes_on = |_: &_| args.seconds.is_none_or(|it| began.elapsed().as_secs() < it);
    let plans = Mutex::new(plans(&args)?.take_while(goes_on));
    let work = |core| {
        pin_to_core(core);
        while let Some((name, plan)) = { || lock(&plans).next() }() {
            let outcome = run(&args, &name, plan)?;
            let mut totals = lock(&totals);
            match outcome.violations.is_empty() {
                true => totals.passed += 1,
                // The other runs end with this process. One of them may be stuck in a loop.
                false if args.fail_fast => std::process::exit(1),
                false => totals.failed += 1,
            }
            totals.simulated += outcome.simulated;
            for (what, count) in outcome.counts {
                *totals.counts.entry(what).or_default() += count;
            }
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism()?.get();
        let workers: Vec<_> = (0..cores).map(|it| scope.spawn(move || work(it))).collect();
        workers
            .into_iter()
            .try_for_each(|it| it.join().expect("no panic"))
    })?;
    let Totals {
        passed,
        failed,
        simulated,
        counts,
    } = &*lock(&totals);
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
    let failed = failed + u64::from(!missing.is_empty());
    let result = if failed == 0 { "ok" } else { "FAILED" };
    println!("test result: {result}. {passed} passed; {failed} failed;");
    Ok(ExitCode::from(u8::from(failed > 0)))
}

fn plans(args: &Args) -> anyhow::Result<impl Iterator<Item = (String, Plan)> + Send> {
    let mut files: Vec<_> = args.plan.iter().cloned().collect();
    let seeds = match (args.seeds, args.seconds, args.seed) {
        _ if args.plan.is_some() => 0,
        (Some(seeds), ..) => seeds,
        (_, Some(_), _) => u64::MAX,
        (.., Some(_)) => 1,
        _ => {
            let stored = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions"));
            files.extend(stored.into_iter().flatten().flatten().map(|it| it.path()));
            2
        }
    };
    let mut stored = Vec::new();
    for file in files {
        let name = file.file_stem().unwrap_or_default().display().to_string();
        let read = || anyhow::Ok(serde_json::from_slice(&fs::read(&file)?)?);
        stored.push((
            name,
            read().with_context(|| format!("cannot read the plan {}", file.display()))?,
        ));
    }
    let first = args.seed.unwrap_or(1);
    let generated = (first..first.saturating_add(seeds))
        .map(|seed| (format!("seed-{seed}"), Plan::generate(seed)));
    Ok(stored.into_iter().chain(generated))
}

fn run(args: &Args, name: &str, mut plan: Plan) -> anyhow::Result<Outcome> {
    let mut outcome = child::run(&plan, &args.log)?;
    if args.twice {
        let again = child::run(&plan, &args.log)?;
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
                "{name}: passed; see {}.txt",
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
fn save(name: &str, plan: &Plan, outcome: &Outcome) -> anyhow::Result<PathBuf> {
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
