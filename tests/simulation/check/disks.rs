//! What must be gone: erased and expired payloads from all files, and after the teardown every row and file that the run has created.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use magpie_backup::{Contents, Group, Reader};
use tokio::time::{Instant, sleep};

use crate::record::{At, MessageId, Violation};
use crate::story::count;
use crate::workload::api::Request;
use crate::workload::backups::take_backup;
use crate::workload::receiver::rejects;
use crate::world::World;

const NOTHING_IS_LEFT: &str = "nothing is left after everything is deleted";
/// The files of a log that holds nothing: the active segment, one before it, the spares and the reserve.
const LOG_FILES_MAX: usize = 8;
/// The time in which idempotency keys end.
const KEYS_END_WITHIN: Duration = Duration::from_secs(1300);

/// No file holds a payload that was erased or had expired by `before`, or the preview of an erased
/// one. A dead letter expires later by the time that it took to be published.
pub(crate) fn disks(world: &World, before: At) -> Result<(), Violation> {
    let record = world.record.borrow();
    let is_erased = |id: &MessageId| {
        record.erased(*id) < before
            || (record.expired(record.message(*id)) < before && !rejects(&record.plan, *id))
    };
    let has_any = record.all_messages().any(|it| is_erased(&it.0));
    for machine in world.members().filter(|_| has_any) {
        count("check: a disk is searched");
        for file in machine.disk.files() {
            let content = std::fs::read(machine.disk.root.join(&file)).expect("a readable file");
            let previews = MessageId::find_previews(&content);
            let previews = previews.filter(|it| record.erased(*it) < before);
            let payloads = MessageId::find_all(&content).filter(is_erased);
            if let Some(id) = payloads.chain(previews).next() {
                let detail = format_args!("{id} is in {} of {}", file.display(), machine.name);
                return Err(Violation::new(
                    "an erased or expired message is on no disk",
                    detail,
                ));
            }
        }
    }
    Ok(())
}

/// Waits up to `within` until nothing is left. Then stops the nodes, and inspects their directories.
pub(crate) async fn leftovers(world: &World, within: Duration) -> Result<(), Violation> {
    let deadline = Instant::now() + within;
    while let Some(left) = leftover(world, within >= KEYS_END_WITHIN).await? {
        if Instant::now() > deadline {
            return Err(Violation::new(NOTHING_IS_LEFT, left));
        }
        sleep(within / 24).await;
    }
    for machine in world.members() {
        machine.held_down.update(|it| it + 1);
        machine.kill();
    }
    for machine in world.members() {
        let dir = machine.disk.root.clone();
        let inspected = machine
            .run_tool(move || magpie_restore::inspect(&dir))
            .await;
        let inspected = inspected.map_err(|it| Violation::new("a data directory is intact", it))?;
        // The rules that allow were part of the set-up.
        if (Contents {
            acl_rules: 0,
            ..inspected.contents
        }) != Contents::default()
        {
            let detail = format_args!("{} has {:?}", machine.name, inspected.contents);
            return Err(Violation::new(NOTHING_IS_LEFT, detail));
        }
    }
    count("check: nothing is left");
    Ok(())
}

async fn leftover(world: &World, have_keys_ended: bool) -> Result<Option<String>, Violation> {
    let backup = world.within("a backup", take_backup(world)).await?;
    let (nodes, partitions) = (world.machines.len(), world.partitions.get() as usize);
    for ((group, table), rows) in rows(&backup).expect("a verified backup") {
        let most = match (group, table) {
            // The members and former members, the partitions' replicas, and the ACL rules.
            (Group::Control, 'm' | 'v' | 'z') => nodes,
            (Group::Control, 'x') => world.record.borrow().faults.len(),
            (Group::Control, 'p') => partitions,
            (Group::Control, 'a') => usize::MAX,
            // One stream for each outbox, and for each node that has ever been a member.
            (Group::Partition(_), 's') => partitions + nodes + world.record.borrow().faults.len(),
            // The progress of each running node.
            (Group::Partition(_), 'h') => nodes,
            // The sequence number of its outbox to each partition.
            (Group::Partition(_), 'o') => partitions,
            // The cursor of withdrawals. That of push events has a key without a suffix.
            (Group::Partition(_), 'P') => 1,
            // The record of erasures outlasts a run.
            (Group::Partition(_), 'R' | 'B') => usize::MAX,
            (Group::Partition(_), 'i' | 'k') if !have_keys_ended => usize::MAX,
            _ => 0,
        };
        if rows > most {
            return Ok(Some(format!(
                "{rows} rows in the table {table:?} of {group}"
            )));
        }
    }
    for machine in world.members() {
        let status = Request::new("GET", "status")
            .ask(machine.index)
            .await
            .unwrap_or_default();
        if let Some(name) = ["clients", "connections", "filters"]
            .into_iter()
            .find(|it| status[it] != 0)
        {
            return Ok(Some(format!(
                "{} has {} {name}",
                machine.name, status[name]
            )));
        }
        let files = machine.disk.files();
        let within = |dir| files.iter().filter(move |it| it.starts_with(dir));
        // A partition's directory keeps one marker of each kind.
        let is_marker = |it: &&PathBuf| {
            ["/erased-", "/discarded-"]
                .iter()
                .any(|kind| it.to_string_lossy().contains(kind))
        };
        let (markers, others): (Vec<_>, Vec<_>) = within("history").partition(is_marker);
        if !others.is_empty()
            || within("payloads").next().is_some()
            || markers.len() > 2 * partitions
            || within("log").count() > LOG_FILES_MAX
        {
            return Ok(Some(format!("{} has {files:?}", machine.name)));
        }
    }
    Ok(None)
}

/// The number of rows by group and table. A row whose key is only its table holds a setting or a counter, and is left out.
fn rows(backup: &[u8]) -> Result<BTreeMap<(Group, char), usize>, magpie_backup::Error> {
    let (mut reader, mut rows) = (Reader::open(backup)?, BTreeMap::new());
    while let Some(section) = reader.next_section()? {
        while let Some((key, _)) = reader.next_row()? {
            if let [table, _, ..] = key[..] {
                *rows.entry((section.group, table.into())).or_default() += 1;
            }
        }
    }
    Ok(rows)
}
