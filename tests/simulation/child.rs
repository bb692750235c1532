//! Runs one plan in a process of its own, because a simulation takes over its process and leaves its threads behind.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::growth::Measurements;
use crate::plan::Plan;
use crate::record::Violation;
use crate::workload::growth::MEASUREMENTS;
use crate::{os, story, world};

/// The CPU time after which a run counts as stuck in a loop.
const CPU_MAX_S: u64 = 600;
/// The real time after which a run counts as deadlocked. A busy machine may starve one for minutes.
const STUCK_AFTER: Duration = Duration::from_secs(45 * 60);
const PREFIX: &str = "magpie-simulation-";
/// The variable that chooses one of the faults in `planted.patch`.
const PLANTED: &str = "PLANTED";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) violations: Vec<Violation>,
    pub(crate) digest: u64,
    pub(crate) simulated: Duration,
    pub(crate) cpu: Duration,
    pub(crate) counts: BTreeMap<String, u64>,
    pub(crate) story: String,
    /// Empty unless the plan measures costs.
    pub(crate) measurements: Measurements,
}

/// `log` is a filter for the nodes' logs, as in the setting `log_level`.
pub(crate) fn run(plan: &Plan, log: &str) -> anyhow::Result<Outcome> {
    let prefix = format!("{PREFIX}{:010}-", std::process::id());
    let dir = tempfile::TempDir::with_prefix_in(prefix, scratch())?;
    fs::write(dir.path().join("plan"), serde_json::to_vec(plan)?)?;
    let mut command = Command::new("/proc/self/exe");
    command
        .env_clear()
        .current_dir(dir.path())
        .env("TMPDIR", os::HOME)
        .env("SSL_CERT_FILE", world::CA_FILE)
        // This hides RDRAND from the cryptography library, which then takes all its random numbers from `getrandom`.
        .env("OPENSSL_ia32cap", "~0x4000000000000000")
        .envs(std::env::var(PLANTED).map(|it| (PLANTED, it)))
        .args(["--log", log, "--child"]);
    os::fix_addresses(&mut command);
    let (mut child, began) = (command.stdin(Stdio::null()).spawn()?, Instant::now());
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if began.elapsed() > STUCK_AFTER => child.kill()?,
            None => thread::sleep(Duration::from_millis(20)),
        }
    };
    let Ok(outcome) = fs::read(dir.path().join("outcome")) else {
        let violations = vec![Violation::new("the run ends", status)];
        return Ok(Outcome {
            violations,
            ..Outcome::default()
        });
    };
    let mut outcome: Outcome = serde_json::from_slice(&outcome).context("the outcome of a run")?;
    if let Some(line) = outcome.story.lines().find(|it| it.contains(PREFIX)) {
        let detail = format_args!("the random name of its directory is in: {line}");
        outcome
            .violations
            .push(Violation::new("a run repeats exactly", detail));
    }
    Ok(outcome)
}

/// Shared memory, unless it is too small for the nodes' preallocated files, as in many containers.
fn scratch() -> PathBuf {
    match rustix::fs::statvfs("/dev/shm") {
        Ok(it) if it.f_blocks * it.f_frsize > 4 << 30 => "/dev/shm".into(),
        _ => std::env::temp_dir(),
    }
}

/// Removes the directories of runners that were interrupted.
pub(crate) fn clean_up() {
    for entry in fs::read_dir(scratch()).into_iter().flatten().flatten() {
        let name = entry.file_name().display().to_string();
        let runner = name
            .strip_prefix(PREFIX)
            .and_then(|it| it.split('-').next()?.parse::<u32>().ok());
        if runner.is_some_and(|it| !Path::new(&format!("/proc/{it}")).exists()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// The child's side of [`run`].
pub(crate) fn serve(log: &str) -> anyhow::Result<()> {
    let plan: Plan = serde_json::from_slice(&fs::read("plan")?)?;
    let limit = Rlimit {
        current: Some(CPU_MAX_S),
        maximum: Some(CPU_MAX_S),
    };
    // This fails only if the limit is lower already.
    let _ = setrlimit(Resource::Cpu, limit);
    story::collect_logs(log);
    // The metrics recorder's clock calibrates itself against real time when it is first read.
    quanta::Instant::now();
    std::panic::set_hook(Box::new(|panic| {
        finish(vec![Violation::new("nothing panics", panic)]);
    }));
    // The main thread's stack address depends on the length of its arguments.
    let driver = thread::Builder::new().stack_size(16 << 20);
    let _ = driver.spawn(move || finish(world::run(plan)))?.join();
    Ok(())
}

fn finish(violations: Vec<Violation>) -> ! {
    // Its own disk may be full.
    os::threads::leave();
    let outcome = Outcome {
        violations,
        digest: story::digest(),
        simulated: os::now(),
        cpu: Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default(),
        counts: story::counts(),
        story: story::text(),
        measurements: os::lock(&MEASUREMENTS).take().unwrap_or_default(),
    };
    let written = serde_json::to_vec(&outcome).map(|it| fs::write("outcome", it));
    std::process::exit(i32::from(!matches!(written, Ok(Ok(())))))
}
