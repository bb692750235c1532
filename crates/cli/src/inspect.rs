//! `magpie inspect`: verifies a backup or a stopped node's data directory, and summarizes it.

mod directory;

use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow};
use bytesize::ByteSize;
use clap::Args;
use jiff::Timestamp;
use magpie_backup::{Chain, Contents, Error, Group, Header, Link, Parts, Reader, Repository};
use magpie_restore::BackupSource;
use serde::Serialize;

use crate::stored_backup::{ChoiceArgs, Purpose, is_data_directory};
use directory::DirectorySummary;

/// The input, and the form of the summary.
#[derive(Args, Debug)]
pub(crate) struct InspectArgs {
    /// A backup that `magpie ctl backup` wrote (- is standard input), or the data directory of a stopped node. Of a directory of
    /// backups or s3://BUCKET/PREFIX, the newest backup with its chain
    #[arg(value_name = "FILE|DIR")]
    path: PathBuf,
    #[command(flatten)]
    choice: ChoiceArgs,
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
    /// The files that a restore reads, oldest first. `bytes` and the history messages are their sums.
    files: Vec<String>,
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
        if is_data_directory(&self.path) {
            let summary = DirectorySummary::read(&self.path)?;
            let code = self.show(&summary, DirectorySummary::print)?;
            summary.check_complete(&self.path)?;
            return Ok(code);
        }
        let summary = match self.choice.find(&self.path, Purpose::Inspect)? {
            BackupSource::Stored(repository, name) => summarize_chain(&*repository, &name)?,
            BackupSource::Stream(input, path) => {
                let name = path.display().to_string();
                summarize_stream(input, name.clone())
                    .with_context(|| format!("{name} is refused"))?
            }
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

/// Reads all files of a chain.
fn summarize_chain(repository: &dyn Repository, name: &str) -> anyhow::Result<BackupSummary> {
    let mut contents: Option<Contents> = None;
    let chain = Chain::verify(
        repository,
        name,
        Parts::Verify,
        &mut |reader| match &mut contents {
            Some(contents) => contents.add_pieces(reader),
            None => Contents::of_backup(reader).map(|it| contents = Some(it)),
        },
    );
    let chain = chain.map_err(|error| anyhow!("{} is refused: {error}", error.path.display()))?;
    Ok(summarize(&chain.links, contents.unwrap_or_default()))
}

fn summarize_stream(input: impl Read, name: String) -> Result<BackupSummary, Error> {
    let mut reader = Reader::open(input)?;
    match reader.header() {
        Header {
            part: Some(partition),
            ..
        } => return Err(Error::IsPart(*partition)),
        Header {
            per_partition: true,
            ..
        } => return Err(Error::Unnamed),
        _ => {}
    }
    let contents = Contents::of_backup(&mut reader)?;
    let link = Link {
        name,
        manifest: reader.finish()?,
        header: reader.header().clone(),
        bytes: reader.offset(),
    };
    if let Some(base) = &link.header.base {
        eprintln!(
            "magpie: warning: this is an incremental backup, and a restore also needs {}. To verify the chain, name its directory",
            base.name
        );
    }
    Ok(summarize(&[link], contents))
}

/// `links` are newest first.
fn summarize(links: &[Link], contents: Contents) -> BackupSummary {
    let (header, sections) = (&links[0].header, &links[0].manifest.sections);
    let groups = sections.iter().map(|size| GroupSummary {
        group: group_name(size.section.group),
        index: size.section.index,
        term: size.section.term,
        rows: size.rows,
        uncompressed_bytes: size.bytes,
    });
    BackupSummary {
        kind: "backup",
        cluster_id: header.cluster.to_string(),
        started_ms: header.started_ms,
        release: header.release.clone(),
        data_format: header.data_format.0,
        partitions: header.partitions,
        bytes: links.iter().map(|it| it.bytes).sum(),
        uncompressed_bytes: sections.iter().map(|size| size.bytes).sum(),
        omits_history: header.omits_history,
        files: links.iter().rev().map(|it| it.name.clone()).collect(),
        contents,
        groups: groups.collect(),
    }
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
        if let [full, .., newest] = &self.files[..] {
            println!(
                "chain              {} files, from {full} to {newest}",
                self.files.len()
            );
        }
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
        ("memberships", contents.memberships),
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
