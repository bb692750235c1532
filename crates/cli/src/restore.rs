//! `magpie restore`: makes the data directory of a new cluster's first node. `magpie_restore` does the work; this module shows its plan.

mod memory;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use clap::{Args, value_parser};
use magpie_backup::Group;
use magpie_node::config::MemoryMax;
use magpie_platform::open_files;
use magpie_restore::{Choice, Coverage, Plan, Restore, Restored, Sources};

use crate::ctl::erasure_export;
use crate::ctl::question::confirm;
use crate::ctl::table::Table;
use crate::inspect::print_contents;
use crate::stored_backup::{ChoiceArgs, Purpose, is_data_directory};

/// The sources and the new directory.
#[derive(Args, Debug)]
#[command(after_help = "docs/guides/recovery.md describes the whole procedure.")]
pub(crate) struct RestoreArgs {
    /// A backup that `magpie ctl backup` wrote; - is standard input. Of a directory or s3://BUCKET/PREFIX, the newest backup with its chain
    #[arg(required_unless_present = "from_data_dir")]
    file: Option<PathBuf>,
    /// Data directories of stopped nodes, or copies of them. Each partition is taken from its newest source, which may be FILE
    #[arg(long, value_name = "OLD", num_args = 1..)]
    from_data_dir: Vec<PathBuf>,
    #[command(flatten)]
    choice: ChoiceArgs,
    /// Also apply the erasures in this output of `magpie ctl erasure export`
    #[arg(long, value_name = "FILE")]
    erasures: Option<PathBuf>,
    /// The new data directory, which must be missing or empty. No node starts on it until a restore has succeeded
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The number of partitions in the new cluster, which must be a multiple of the old number [default: the old number]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// The number of replicas of each partition in the new cluster [default: the old number]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=7))]
    replication_factor: Option<u8>,
    /// The memory of the node that will start on the directory. The restore refuses data that does not fit, unless this is off
    #[arg(
        long,
        value_name = "SIZE|auto|off",
        env = "MAGPIE_MEMORY_MAX",
        default_value = "auto"
    )]
    #[arg(value_parser = memory::parse_limit)]
    memory_max: MemoryMax,
    /// Do not ask before restoring from data directories
    #[arg(long)]
    yes: bool,
    /// Answer the first CONNECT of each session with Session Present 1. Use it only if no client was served after the sources were made
    #[arg(long)]
    resume_sessions: bool,
    /// Leave history and the backlogs of sinks in the backup. `magpie ctl restore-history` sends them to the running cluster, each node its share
    #[arg(long)]
    state_only: bool,
}

impl RestoreArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let sources = self.sources().inspect_err(|_| {
            let paths = [&self.from_data_dir, self.file.as_slice()].concat();
            // The first error is the one to report.
            let _ = Restore::refuse(&paths, &self.data_dir);
        })?;
        // A split writes a history file for each child of a partition at once. If the limit stays too low, the restore reports that.
        let _ = open_files::raise_limit();
        let has_directories = !sources.directories.is_empty();
        let mut restore = Restore::prepare(sources, &self.data_dir, self.partitions)?;
        if let Some(factor) = self.replication_factor {
            restore.set_replication_factor(factor);
        }
        print_plan(restore.plan(), has_directories);
        if let Err(refusal) = memory::check(restore.plan().memory, self.memory_max) {
            restore.cancel()?;
            return Err(refusal);
        }
        if !self.yes && has_directories && confirm("Restore?").is_err() {
            restore.cancel()?;
            bail!("nothing was restored; to accept this plan, answer y or pass --yes");
        }
        let restored = restore.run(self.resume_sessions)?;
        self.print_result(&restored);
        Ok(ExitCode::SUCCESS)
    }

    /// `--from-data-dir` takes all words that follow it, so the backup may be among them.
    fn sources(&self) -> anyhow::Result<Sources> {
        let paths = self.from_data_dir.iter().cloned();
        let (directories, mut files): (Vec<_>, Vec<_>) =
            paths.partition(|path| is_data_directory(path));
        if let Some(dir) = self.file.as_ref().filter(|path| is_data_directory(path)) {
            let dir = dir.display();
            bail!(
                "{dir} is a directory without backups. If it is the data directory of a node, use --from-data-dir {dir}"
            );
        }
        files.extend(self.file.clone());
        if let [first, second, ..] = &files[..] {
            let (first, second) = (first.display(), second.display());
            bail!(
                "neither {first} nor {second} is a data directory, and only one source can be a backup"
            );
        }
        if files.is_empty() && self.choice.is_given() {
            bail!(
                "--at, --cluster and --identity apply to a backup, but all sources are data directories"
            );
        }
        if self.state_only && !directories.is_empty() {
            bail!(
                "--state-only needs a backup as the only source, because history cannot be filled in from data directories later"
            );
        }
        Ok(Sources {
            is_state_only: self.state_only,
            directories,
            backup: files
                .pop()
                .map(|it| self.choice.find(&it, Purpose::Restore))
                .transpose()?,
            erasures: self
                .erasures
                .as_deref()
                .map(erasure_export::read)
                .transpose()?,
        })
    }

    fn print_result(&self, restored: &Restored) {
        let Restored {
            cluster,
            contents,
            gaps,
            lost_messages,
            later_erasures,
            awaits_history,
            forgone_history,
            is_clock_wrong,
        } = restored;
        println!("\nRestored as cluster {cluster}.\n");
        print_contents(contents);
        if *later_erasures > 0 {
            println!("{:<19}{later_erasures}", "later erasures");
        }
        for (series, shortfall) in gaps {
            let partitions: Vec<_> = shortfall
                .partitions
                .iter()
                .map(ToString::to_string)
                .collect();
            let remedy = match shortfall.has_outdated_source {
                true => {
                    "An older source was not used for it, because it may have messages that were erased later. Another survivor's directory or a newer backup may have it"
                }
                false => "Another node's directory or a backup may have it",
            };
            eprintln!(
                "magpie: warning: the sources lack a part of {series} in these of the old partitions: {}. {remedy}",
                partitions.join(", ")
            );
        }
        if let Some(earlier) = forgone_history {
            eprintln!(
                "magpie: warning: the old cluster was still awaiting history from a backup of cluster {earlier}. That history cannot be filled into a \
                 partition without a source, or after a backup without history. To keep it instead of the changes since, remove the new directory, and \
                 restore that backup again, with --cluster {earlier}"
            );
        }
        if *lost_messages > 0 {
            eprintln!(
                "magpie: warning: {lost_messages} queued messages are not restored, because their files in payloads/ are damaged or missing. Another \
                 node's directory or a backup may have them"
            );
        }
        if contents.sinks > 0 {
            println!(
                "\nAll sinks are paused, and will repeat what they sent after the sources were made. `magpie ctl sink resume NAME` starts one."
            );
        }
        if *is_clock_wrong {
            eprintln!(
                "magpie: warning: this machine's clock is behind the sources, or implausible. New message ids may repeat those of another \
                 restore. Correct the clock, remove the new directory, and restore again"
            );
        }
        println!(
            "\nStart one node with --data-dir {}, and then the others with empty directories. Give all of them --cluster-id {cluster}",
            self.data_dir.display()
        );
        if *awaits_history {
            println!(
                "History is still in the backup. Once all nodes have joined, run `magpie ctl restore-history SOURCE`, and keep the backup until that has succeeded"
            );
        }
    }
}

fn print_plan(plan: &Plan, has_directories: bool) {
    println!("Plan to restore cluster {}:\n", plan.cluster);
    let mut table = Table::new(&["GROUP", "SOURCE", "INDEX", "LAST MESSAGE", "MAY BE MISSING"]);
    for (group, choice) in &plan.groups {
        let group = match group {
            Group::Control => String::from("control"),
            Group::Partition(_) => group.to_string(),
        };
        let Some(choice) = choice else {
            table.row([&group, &"none", &"-", &"-", &"EVERYTHING"]);
            continue;
        };
        let last_message = choice
            .last_message_ms
            .map_or_else(|| String::from("-"), time);
        let source = choice.source.display();
        table.row([
            &group,
            &source,
            &choice.index,
            &last_message,
            &missing(choice),
        ]);
    }
    println!("{table}");
    let before = plan.groups.len() - 1;
    if usize::from(plan.partitions) != before {
        println!(
            "The {before} partitions are split into {}.",
            plan.partitions
        );
    }
    println!("The replication factor is {}.", plan.replication_factor);
    if plan.backup_files > 1 {
        println!(
            "The backup is incremental. Its chain has {} files.",
            plan.backup_files
        );
    }
    for backup in &plan.incomplete_backups {
        eprintln!(
            "magpie: warning: parts of {0} are missing or truncated, so `magpie ctl \
             restore-history` cannot restore their history. Put the files {0}.part* beside it",
            backup.display()
        );
    }
    for source in &plan.erasure_sources {
        println!("The erasures in {} are applied.", source.display());
    }
    if let Some(failure) = &plan.erasure_failure {
        eprintln!(
            "magpie: warning: the erasures in a later backup cannot be applied, because {failure}"
        );
    }
    if plan.lacks_erasures {
        eprintln!(
            "magpie: warning: some messages that were erased after this backup may come back, because the later backups no longer record those erasures. \
             Restore a later backup, or pass an export from that time with --erasures"
        );
    }
    if plan.omits_history {
        println!("The backup was taken without message history, so history begins at the restore.");
    }
    let lost = plan.groups.iter().filter(|it| it.1.is_none()).count();
    if lost > 0 {
        println!(
            "Partitions without a source: {lost}. Their sessions, memberships, history, and queued and retained messages are lost, unless you add a backup or \
             another node's directory."
        );
    }
    for path in &plan.forked {
        println!(
            "{} has writes that the other nodes lost in a rollback, and is preferred. Their later \
             writes to its groups are discarded, except for erasures.",
            path.display()
        );
    }
    for (path, why) in &plan.fenced {
        println!(
            "{} is fenced, and may be outdated or wrong: {why}.",
            path.display()
        );
    }
    if has_directories {
        println!("A copy or volume snapshot counts as a node that stopped when it was made.");
    }
    if plan.is_import {
        println!("The backup is an import, so it has no accounts, ACL rules or API keys.");
        return;
    }
    println!(
        "Bans, and revocations of tokens, permissions, memberships and API keys, that are newer than a source are undone: repeat them. So are erasures that no source has."
    );
}

fn missing(choice: &Choice) -> String {
    match choice.coverage {
        Coverage::Complete => String::from("only writes after a node stopped"),
        Coverage::Minority { found, voters } => {
            format!("the last writes ({found} of {voters} replicas found)")
        }
        Coverage::Backup { started_ms } => format!("writes after {}", time(started_ms)),
    }
}

fn time(ms: u64) -> String {
    // The formatter fails after the year 9999.
    let time = UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_000));
    humantime::format_rfc3339_seconds(time).to_string()
}
