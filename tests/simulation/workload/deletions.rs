//! Deletes files of running and of stopped nodes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request};
use super::operator::await_redundancy;
use crate::machine::Machine;
use crate::plan::{Fault, Step};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// It leaves time for a second attempt.
const SAVED_WITHIN: Duration = Duration::from_secs(9);
const RECORDED_WITHIN: Duration = Duration::from_secs(4);
const REFUSED_WITHIN: Duration = Duration::from_secs(10);
const DELETED: &str = "magpie_files_deleted_total";
const UNSAVED: &str = "magpie_files_unsaved_total";

/// The supervisor reports a node that cannot start afterwards, and the checks report a loss.
pub(super) async fn delete_open_files(
    world: &World,
    directories: &[String],
    stops: bool,
) -> Result<(), Violation> {
    await_redundancy(world).await;
    let before = counter(world, DELETED).await;
    for machine in world.nodes() {
        for directory in directories {
            let files = files_in(machine, directory);
            files.iter().try_for_each(fs::remove_file).expect("a file");
        }
        if stops {
            machine.stop();
        }
    }
    sleep(SAVED_WITHIN).await;
    for machine in world.nodes().filter(|_| !stops) {
        machine.kill();
        machine.disk.lose_power().expect("a readable directory");
    }
    await_redundancy(world).await;
    if counter(world, DELETED).await == before {
        return Err(Violation::new("a deleted file raises an alarm", DELETED));
    }
    count("check: deleted files are saved");
    Ok(())
}

/// Gives a killed node an older copy of its log, or one without its newest segments. The node gets
/// its own log back once it has refused to start.
pub(super) async fn shorten_log(
    world: &World,
    node: usize,
    is_older: bool,
) -> Result<(), Violation> {
    let machine = &world.machines[node];
    if !machine.is_in_use.get() {
        return Ok(());
    }
    await_redundancy(world).await;
    let root = &machine.disk.root;
    let log = root.join("log");
    let copy = root.with_extension("short");
    let intact = root.with_extension("intact");
    copy_log(machine, &copy, is_older).expect("a readable log");
    if is_older {
        sleep(RECORDED_WITHIN).await;
    }
    machine.held_down.update(|it| it + 1);
    machine.kill();
    let swapped = fs::rename(&log, &intact).and_then(|()| fs::rename(&copy, &log));
    swapped.expect("a movable log");
    let dir = root.clone();
    let inspected = machine
        .run_tool(move || magpie_restore::inspect(&dir))
        .await;
    machine.has_short_log.set(true);
    machine.held_down.update(|it| it - 1);
    let deadline = Instant::now() + REFUSED_WITHIN;
    while machine.has_short_log.get() && Instant::now() < deadline {
        sleep(Duration::from_millis(10)).await;
    }
    let report = inspected.err().map(|it| it.to_string()).unwrap_or_default();
    if machine.has_short_log.get() || !report.contains("missing") {
        let detail = format_args!("{}; inspect reports {report:?}", machine.name);
        return Err(Violation::new("a log without its end is refused", detail));
    }
    for part in ["newest segments", "newest writes"] {
        if report.contains(part) {
            count(format_args!("check: a log lacks its {part}"));
        }
    }
    let returned = fs::remove_dir_all(&log).and_then(|()| fs::rename(&intact, &log));
    returned.expect("a movable log");
    Ok(())
}

/// Copies all segments, or those before the one that the node has recorded as its last.
fn copy_log(machine: &Machine, to: &Path, is_whole: bool) -> io::Result<()> {
    let end = fs::read(machine.disk.root.join("LOG_END")).unwrap_or_default();
    let number = end
        .as_chunks()
        .0
        .get(1)
        .copied()
        .map_or(0, u32::from_le_bytes);
    let last = format!("{number:010}");
    fs::create_dir(to)?;
    for file in files_in(machine, "log") {
        let name = file.file_name().expect("a file");
        if is_whole || *name < *last {
            fs::copy(&file, to.join(name))?;
        }
    }
    Ok(())
}

/// No crash, power loss or full disk is taken for a deletion.
pub(crate) async fn check_alarms(world: &World) -> Result<(), Violation> {
    let deletes = |step: &Step| {
        matches!(
            step,
            Step::Fault(Fault::DeleteFiles { .. } | Fault::MoveFilesAway(_), _)
        )
    };
    if world.plan.steps.iter().any(|it| deletes(&it.1)) {
        return Ok(());
    }
    for name in [DELETED, UNSAVED] {
        if counter(world, name).await > 0 {
            return Err(Violation::new("only a deletion raises its alarm", name));
        }
    }
    Ok(())
}

fn files_in(machine: &Machine, directory: &str) -> Vec<PathBuf> {
    let mut files = machine.disk.files();
    files.retain(|it| it.parent() == Some(Path::new(directory)));
    files.iter().map(|it| machine.disk.root.join(it)).collect()
}

/// The nodes share one recorder, which outlasts their restarts.
async fn counter(world: &World, name: &str) -> u64 {
    loop {
        let metrics = Request::new("GET", "/metrics").text(world.any_node()).await;
        let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
        if let Some(value) = metrics.lines().find_map(value) {
            return value;
        }
        sleep(RETRY_AFTER).await;
    }
}
