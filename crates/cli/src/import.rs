//! `magpie import`: turns chats in JSON Lines into a backup. `magpie_import` does the work; this
//! module shows its report.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytesize::ByteSize;
use clap::{Args, value_parser};
use magpie_codec::TopicFilter;
use magpie_import::{Error, ID_MAP, Import, Needs, Report, Source};
use magpie_state::PARTITIONS_MAX;
use magpie_state::control::Settings;

use crate::ctl::table::Table;

/// The input, and the new cluster's fixed settings.
#[derive(Args, Debug)]
#[command(after_help = "docs/reference/import-format.md describes the lines.")]
pub(crate) struct ImportArgs {
    /// Rules, messages and memberships as JSON Lines, also with gzip; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The directory for the backup and the id map, which must be missing or empty
    #[arg(long, value_name = "DIRECTORY", required_unless_present = "dry_run")]
    to: Option<PathBuf>,
    /// Check the input and report its needs, but write no backup
    #[arg(long)]
    dry_run: bool,
    /// The number of partitions in the new cluster
    #[arg(long, value_name = "N", default_value_t = Settings::default().partitions)]
    #[arg(value_parser = value_parser!(u16).range(1..=i64::from(PARTITIONS_MAX)))]
    partitions: u16,
    /// The number of replicas of each partition in the new cluster
    #[arg(long, value_name = "N", default_value_t = Settings::default().replication_factor)]
    #[arg(value_parser = value_parser!(u8).range(1..=7))]
    replication_factor: u8,
    /// The new cluster's topic filters of the direct class, separated by commas
    #[arg(long, value_name = "FILTERS", value_delimiter = ',')]
    #[arg(value_parser = |text: &str| TopicFilter::try_from(text))]
    direct_filters: Vec<TopicFilter>,
    /// The place for temporary files [default: DIRECTORY, or in a dry run that of the system]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

impl ImportArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let to = self.to.filter(|_| !self.dry_run);
        let import = Import {
            sources: self
                .files
                .into_iter()
                .map(source)
                .collect::<Result<_, _>>()?,
            to: to.clone(),
            scratch: self.temp_dir,
            settings: Settings {
                partitions: self.partitions,
                replication_factor: self.replication_factor,
                direct_filters: Vec::from_iter(self.direct_filters.iter().map(ToString::to_string)),
            },
        };
        let mut report = import.run().inspect_err(|error| {
            if let Error::Invalid { listed, .. } = error {
                eprintln!("{}", listed.join("\n"));
            }
        })?;
        for (setting, needed, default) in limits(&report.needs) {
            if needed > default {
                let warning = format!("raise {setting} from its default to more than {needed}");
                report.warnings.push(warning);
            }
        }
        if self.json {
            println!("{}", serde_json::to_string_pretty(&report)?);
        } else {
            print_report(&report, to.as_deref());
        }
        for warning in &report.warnings {
            eprintln!("magpie: warning: {warning}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn source(path: PathBuf) -> Result<Source, Error> {
    if path == Path::new("-") {
        return Ok(Source::Stream("stdin", Box::new(std::io::stdin())));
    }
    // A mistyped name should not wait until the files before it are read.
    match path.metadata() {
        Ok(_) => Ok(Source::File(path)),
        Err(error) => Err(Error::Input(path.display().to_string(), error)),
    }
}

/// Each setting with the value that the data needs, and its default.
fn limits(needs: &Needs) -> [(&'static str, u64, u64); 3] {
    let memberships = magpie_cluster::Config::default().membership_limits(1);
    let packet_bytes = magpie_session::Limits::default().packet_bytes_max;
    [
        (
            "cluster.memberships_max",
            needs.memberships_max,
            memberships.partition_max,
        ),
        (
            "cluster.user_memberships_max",
            needs.user_memberships_max,
            memberships.user_max,
        ),
        (
            "session.max_packet_size",
            needs.max_packet_size,
            packet_bytes.into(),
        ),
    ]
}

fn print_report(report: &Report, to: Option<&Path>) {
    for (name, count) in [
        ("messages", report.counts.messages),
        ("  edits", report.counts.edits),
        ("  deletes", report.counts.deletes),
        ("  replies", report.counts.replies),
        ("  reactions", report.counts.reactions),
        ("memberships", report.memberships),
        ("users", report.users),
        ("partitions", report.partitions.into()),
    ] {
        println!("{name:<13}{count}");
    }
    let mut rules = Table::new(&["RULE", "MESSAGES", "SIZE", "BUDGET NEEDED", "BUDGET"]);
    for rule in &report.rules {
        let [size, needed, budget] = [rule.bytes, rule.bytes_needed, rule.bytes_max].map(ByteSize);
        rules.row([&rule.filter, &rule.messages, &size, &needed, &budget]);
    }
    let mut settings = Table::new(&["LIMIT", "NEEDED", "DEFAULT"]);
    for (setting, needed, default) in limits(&report.needs) {
        settings.row([&setting, &needed, &default]);
    }
    println!("\n{rules}\n{settings}");
    match to {
        Some(to) => println!(
            "The new ids are in {}. To make the cluster, run: magpie restore {} --data-dir DIR",
            to.join(ID_MAP).display(),
            to.display()
        ),
        None => println!("The input is valid. This was a dry run, so nothing was written."),
    }
}
