//! Plans in files, and the cases that they must reach.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::plan::Plan;

/// The stored plans that `cargo test` runs: short ones, which together pass through each subsystem.
const SAMPLE: [&str; 20] = [
    "abandoned-connect-takes-effect",
    "acl-changes-rule-by-rule",
    "batch-applied-twice",
    "bridge-overtakes",
    "clone-fences-the-original",
    "damaged-payload-skipped",
    "direct-packet-id-reused",
    "erased-members-stay",
    "erasure-misses-a-buffered-reading",
    "fence-is-abandoned",
    "late-retained-message-wins",
    "marker-moves-back",
    "outage-becomes-dead-letters",
    "push-cursor-moves-early",
    "replay-ignores-revocation",
    "restore-removes-a-delete",
    "rolled-back-follower-stays-behind",
    "scheduled-message-repeats",
    "trim-ignores-a-session",
    "will-published-twice",
];

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions")
}

/// The files of the [`SAMPLE`].
pub(crate) fn sample() -> Vec<PathBuf> {
    Vec::from(SAMPLE.map(|name| directory().join(format!("{name}.json"))))
}

/// The files in `regressions/`, sorted by name.
pub(crate) fn regressions() -> anyhow::Result<Vec<PathBuf>> {
    let dir = directory();
    let mut files = Vec::new();
    for entry in fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))? {
        files.push(entry?.path());
    }
    files.sort();
    Ok(files)
}

pub(crate) fn read(file: &Path) -> anyhow::Result<Plan> {
    let read = || anyhow::Ok(serde_json::from_slice(&fs::read(file)?)?);
    read().with_context(|| format!("cannot read the plan {}", file.display()))
}

/// Refuses a plan that names no case, because it could pass without testing anything.
pub(crate) fn read_regression(file: &Path) -> anyhow::Result<Plan> {
    let plan = read(file)?;
    ensure!(
        !plan.reaches.is_empty(),
        "the plan names no case in \"reaches\"; see docs/developers/simulation.md"
    );
    Ok(plan)
}

/// Describes each case that a run with these counts has reached less often than its plan demands.
pub(crate) fn missed_cases(plan: &Plan, counts: &BTreeMap<String, u64>) -> Vec<String> {
    let missed = plan.reaches.iter().filter_map(|(case, least)| {
        let count = counts.get(case).copied().unwrap_or(0);
        (count < least.get()).then(|| format!("{case:?} ({count} of {least})"))
    });
    missed.collect()
}
