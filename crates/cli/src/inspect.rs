//! `magpie inspect`: verifies a backup or a stopped node's data directory, and summarizes it.

mod directory;

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use bytesize::ByteSize;
use clap::Args;
use jiff::Timestamp;
use magpie_backup::{Contents, Error, Group, Reader};
use serde::Serialize;

use directory::DirectorySummary;

/// The input, and the form of the summary.
#[derive(Args, Debug)]
pub(crate) struct InspectArgs {
    /// A backup that `magpie ctl backup` wrote (- is standard input), or the data directory of a stopped node
    #[arg(value_name = "FILE|DIR")]
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A verified backup. The field names appear in the JSON output.
#[derive(Serialize)]
struct BackupSummary {
    kind: &'static str,
    cluster_id: String,
    started_ms: u64,
    release: String,
    data_format: u32,
    partitions: u16,
    bytes: u64,
    /// The size of the rows, without history.
    uncompressed_bytes: u64,
    omits_history: bool,
    #[serde(flatten)]
    contents: Contents,
    groups: Vec<GroupSummary>,
}

#[derive(Serialize)]
struct GroupSummary {
    /// `control`, or the number of the partition.
    group: String,
    index: u64,
    term: u64,
    rows: u64,
    uncompressed_bytes: u64,
}

impl InspectArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if self.path.is_dir() {
            let summary = DirectorySummary::read(&self.path)?;
            let code = self.show(&summary, DirectorySummary::print)?;
            summary.check_complete(&self.path)?;
            return Ok(code);
        }
        let name = self.path.display();
        let summary = if self.path == Path::new("-") {
            summarize(io::stdin().lock()).context("standard input is refused")?
        } else {
            let file = File::open(&self.path).with_context(|| format!("{name} cannot be read"))?;
            summarize(BufReader::new(file)).with_context(|| format!("{name} is refused"))?
        };
        self.show(&summary, BackupSummary::print)
    }

    fn show<S: Serialize>(&self, summary: &S, print: fn(&S)) -> anyhow::Result<ExitCode> {
        match self.json {
            true => println!("{}", serde_json::to_string_pretty(summary)?),
            false => print(summary),
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Reads the whole backup.
fn summarize(input: impl Read) -> Result<BackupSummary, Error> {
    let mut reader = Reader::open(input)?;
    let contents = Contents::of_backup(&mut reader)?;
    let (header, bytes) = (reader.header().clone(), reader.offset());
    let sections = reader.finish()?.sections;
    let groups = sections.iter().map(|size| GroupSummary {
        group: group_name(size.section.group),
        index: size.section.index,
        term: size.section.term,
        rows: size.rows,
        uncompressed_bytes: size.bytes,
    });
    Ok(BackupSummary {
        kind: "backup",
        cluster_id: header.cluster.to_string(),
        started_ms: header.started_ms,
        release: header.release,
        data_format: header.data_format.0,
        partitions: header.partitions,
        bytes,
        uncompressed_bytes: sections.iter().map(|size| size.bytes).sum(),
        omits_history: header.omits_history,
        contents,
        groups: groups.collect(),
    })
}

impl BackupSummary {
    fn print(&self) {
        let started = i64::try_from(self.started_ms).ok();
        let started = started.and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let started = started.unwrap_or(Timestamp::MAX);
        println!("The backup is complete and intact.\n");
        println!("cluster            {}", self.cluster_id);
        println!("taken              {started:.0}");
        println!(
            "release            {}, data format {}",
            self.release, self.data_format
        );
        println!("size               {}", ByteSize(self.bytes));
        println!("partitions         {}", self.partitions);
        print_contents(&self.contents);
        if self.omits_history {
            println!("\nMessage history was left out.");
        }
    }
}

fn group_name(group: Group) -> String {
    match group {
        Group::Control => "control".to_owned(),
        Group::Partition(partition) => partition.to_string(),
    }
}

pub(crate) fn print_contents(contents: &Contents) {
    for (name, count) in [
        ("users", contents.users),
        ("ACL rules", contents.acl_rules),
        ("bans", contents.bans),
        ("sessions", contents.sessions),
        ("stored messages", contents.messages),
        ("retained messages", contents.retained_messages),
        ("history rules", contents.history_rules),
        ("history messages", contents.history_messages),
        ("sinks", contents.sinks),
        ("sink backlog", contents.sink_messages),
    ] {
        println!("{name:<19}{count}");
    }
}
