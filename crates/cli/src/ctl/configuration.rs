//! `ctl export`, `diff` and `apply`: the cluster's configuration as one TOML file.
//!
//! A node checks, compares and applies it. These commands only translate between the file and the
//! JSON of `/configuration`.

mod read;
mod units;
mod write;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use magpie_admin::api::configuration::{APPLY_TIMEOUT, Comparison, DifferenceAction, Params};
use magpie_admin_client::{Call, NodeHttp};
use magpie_audit::escape;
use serde_json::json;

use self::read::File;
use super::preview::Care;
use super::question::{can_be_asked, confirm};

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The file to compare.
#[derive(Args, Debug)]
pub(super) struct DiffArgs {
    /// The configuration; `-` is standard input
    file: PathBuf,
}

/// The file to apply, and how.
#[derive(Args, Debug)]
pub(super) struct ApplyArgs {
    /// The configuration; `-` is standard input
    file: PathBuf,
    /// Also remove what the file's sections lack; users only if `apply` created them
    #[arg(long)]
    prune: bool,
    /// Retry for this long while the cluster is unavailable, such as 3m
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    care: Care,
}

pub(super) fn export(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    let export = node.configuration().read()?;
    if json {
        println!("{:#}", json!(export));
        return Ok(());
    }
    print!("{}", write::file(&export.configuration));
    if export.other_users > 0 {
        eprintln!(
            "users that are left out, because they are not service users: {}",
            export.other_users
        );
    }
    Ok(())
}

impl DiffArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<ExitCode> {
        let file = File::read(&self.file)?;
        let node = node.within(APPLY_TIMEOUT);
        let preview = || node.preview_configuration(&Params::default());
        let mut comparison = submit(preview, &file, Duration::ZERO)?;
        // A cluster matches its own export, although `apply` would take over its files' values.
        comparison.differences.retain(|it| {
            it.section != "settings" || it.fields.iter().all(|it| it.field != "source")
        });
        show(&comparison, json);
        Ok(ExitCode::from(u8::from(!comparison.differences.is_empty())))
    }
}

impl ApplyArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let file = File::read(&self.file)?;
        let node = node.within(APPLY_TIMEOUT);
        let mut query = Params {
            prune: self.prune,
            confirm: false,
        };
        let preview = || node.preview_configuration(&query);
        if self.care.dry_run {
            show(&submit(preview, &file, self.wait)?, json);
            return Ok(());
        }
        let mut is_confirmed = self.care.yes;
        let is_asked = !is_confirmed && can_be_asked();
        if is_asked {
            let planned = submit(preview, &file, self.wait)?;
            if changes(&planned) == 0 {
                show(&planned, json);
                return Ok(());
            }
            eprint!("{}", write::differences(&planned.differences));
            warn(&planned);
            confirm("Apply these changes?")?;
            is_confirmed = planned.differences.iter().any(|it| it.risk.is_some());
        }
        query.confirm = is_confirmed;
        let applied = submit(|| node.apply_configuration(&query), &file, self.wait)?;
        if is_asked && !json {
            warn(&applied);
        } else {
            show(&applied, json);
        }
        if !json {
            match changes(&applied) {
                0 => println!("nothing was changed"),
                1 => println!("1 change is applied"),
                count => println!("{count} changes are applied"),
            }
        }
        Ok(())
    }
}

fn submit(
    call: impl Fn() -> Call<Comparison>,
    file: &File,
    wait: Duration,
) -> anyhow::Result<Comparison> {
    let began = Instant::now();
    loop {
        match call().submit(&file.json) {
            Ok(outcome) => return outcome.map_err(|objection| file.locate(&objection)),
            Err((_, true)) if began.elapsed() < wait => std::thread::sleep(RETRY_AFTER),
            Err((error, _)) => return Err(error),
        }
    }
}

fn changes(comparison: &Comparison) -> usize {
    let all = comparison.differences.iter();
    all.filter(|it| it.action != DifferenceAction::Keep).count()
}

fn show(comparison: &Comparison, json: bool) {
    if json {
        println!("{:#}", json!(comparison));
        return;
    }
    if comparison.differences.is_empty() {
        println!("the cluster matches the file");
    }
    print!("{}", write::differences(&comparison.differences));
    warn(comparison);
}

fn warn(comparison: &Comparison) {
    for warning in &comparison.warnings {
        eprintln!("magpie: warning: {}", escape(warning));
    }
}
