//! `ctl ban`: the clients, users, addresses and keys that may not connect.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use magpie_access::{BanTarget, KeyHash};
use magpie_admin::api::bans::{Ban, NewBan};
use magpie_admin::api::disconnects::DisconnectPreview;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::paged::{Paged, check_quorum};
use super::preview::{Care, Preview};
use super::table::Table;
use super::unseen::visible;

/// The fields of a preview that are warnings, which `--json` adds to its output.
const WARNINGS: [&str; 2] = ["proxied_listeners", "existing"];

/// The subcommands for bans.
#[derive(Args, Debug)]
pub(super) struct BanArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add a ban, and close the connections that match it
    ///
    /// First shows the clients that it disconnects and the ban that it replaces, and asks for confirmation on a terminal.
    Add {
        #[command(flatten)]
        target: Target,
        /// Duration, such as 30m, 1h or 7d; permanent by default
        #[arg(long = "for", value_name = "TIME", value_parser = parse_period)]
        period: Option<Duration>,
        /// A note for operators; clients do not see it. By default, an existing ban keeps its note
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        care: Care,
    },
    /// Remove a ban
    Remove {
        #[command(flatten)]
        target: Target,
    },
    /// List the bans
    List {
        /// Maximum number of entries
        #[arg(long, default_value_t = 1000, value_name = "N")]
        limit: usize,
        /// Only targets after this one
        #[arg(long, value_name = "TARGET")]
        after: Option<String>,
    },
}

/// The target of a ban, by its text or by a certificate.
#[derive(Args, Debug)]
#[group(skip)]
struct Target {
    /// client:ID, user:NAME, address:IP, network:IP/BITS or key:SHA256
    #[arg(value_name = "TARGET", required_unless_present = "certificate")]
    target: Option<String>,
    /// Instead of TARGET, the public key of the client certificate in this PEM file
    #[arg(long, value_name = "FILE", conflicts_with = "target")]
    certificate: Option<PathBuf>,
}

impl Target {
    fn text(&self) -> anyhow::Result<String> {
        match &self.certificate {
            Some(path) => Ok(BanTarget::Key(key_of(path)?).to_string()),
            None => self
                .target
                .clone()
                .context("give a TARGET or --certificate"),
        }
    }
}

/// The key of the only client certificate in a file, which may also have the certificates of CAs.
fn key_of(path: &Path) -> anyhow::Result<KeyHash> {
    let file = path.display();
    let mut certificates = magpie_tls::certificates(path)?;
    certificates.retain(|it| !magpie_tls::is_ca(it));
    ensure!(
        certificates.len() <= 1,
        "{file} has several client certificates: give a file with one of them"
    );
    let certificate = certificates.first().with_context(|| {
        format!("{file} has only certificates of CAs, and a ban of their keys would stop no client: give the client's certificate")
    })?;
    let details = magpie_tls::names(certificate).details;
    let details = details.with_context(|| format!("{file} has a damaged certificate"))?;
    Ok(KeyHash(details.key_sha256))
}

impl BanArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add {
                target,
                period,
                reason,
                care,
            } => {
                let target = &target.text()?;
                let effect = node.preview_ban(target).read();
                let details = effect.as_ref().map(|it| json!(it)).unwrap_or_default();
                let known = effect.as_ref().ok().and_then(|it| it.existing.as_ref());
                let reason = reason.as_ref().or_else(|| Some(&known?.reason));
                let ban = NewBan {
                    reason: reason.cloned().unwrap_or_default(),
                    for_s: period.map(|period| period.as_secs().max(1)),
                    until_ms: None,
                };
                if !care.confirms(effect.map(|it| preview(it, target, &ban)), json)? {
                    return Ok(());
                }
                let mut added = node.add_ban(target, &ban).send()?;
                if json {
                    for field in WARNINGS.into_iter().filter(|it| !details[it].is_null()) {
                        added.json[field] = details[field].clone();
                    }
                    println!("{added}");
                } else {
                    println!("{} is banned", visible(target));
                }
                Ok(())
            }
            Command::Remove { target } => {
                let target = &target.text()?;
                if node.remove_ban(target).send_if_found()?.is_none() {
                    bail!("there is no ban of \"{target}\"");
                }
                match json {
                    true => println!("{:#}", json!({ "removed": target })),
                    false => println!("{target} is not banned any more"),
                }
                Ok(())
            }
            Command::List { limit, after } => list(node, *limit, after.as_deref(), json),
        }
    }
}

fn parse_period(text: &str) -> anyhow::Result<Duration> {
    let period = humantime::parse_duration(text)?;
    if period.is_zero() {
        bail!(
            "the ban would expire at once: omit --for for a permanent ban, or lift a ban with `magpie ctl ban remove`"
        );
    }
    Ok(period)
}

fn preview(effect: DisconnectPreview, target: &str, new: &NewBan) -> Preview {
    let stored = effect.target.clone();
    let is_changed = |it: &&Ban| it.until_ms.or(new.for_s).is_some() || it.reason != new.reason;
    let replaced = effect.existing.as_ref().filter(is_changed).map(|it| {
        let end = it.until_ms.map(|ms| format!("for another {}", left(ms)));
        let end = end.as_deref().unwrap_or("permanently");
        format!("Warning: {stored} is already banned {end}, with the reason {:?}. The new ban replaces that one", it.reason)
    });
    let mut preview = Preview::from(effect);
    // An address with bits beyond the prefix suggests a mistyped prefix, even if none of that network's clients is connected now.
    if stored.starts_with("network:") && !stored.eq_ignore_ascii_case(target) {
        preview.warn(&format!("{target} bans all of {stored}"));
    }
    if let Some(replaced) = replaced {
        preview.warn(&replaced);
    }
    preview.check_names([target]);
    preview
}

fn list(node: &NodeHttp, limit: usize, after: Option<&str>, json: bool) -> anyhow::Result<()> {
    let bans = Paged::<Ban>::read("bans", limit, after, |page| node.bans(&page))?;
    bans.print(json, |bans| {
        let mut table = Table::new(&["TARGET", "LEFT", "REASON"]);
        for ban in bans {
            let left = ban.until_ms.map_or_else(|| String::from("permanent"), left);
            table.row([&ban.target, &left, &ban.reason]);
        }
        table
    });
    check_quorum(node, bans.rows().is_empty())
}

/// How long until then, by this machine's clock.
fn left(until_ms: u64) -> String {
    let until = UNIX_EPOCH + Duration::from_millis(until_ms);
    let left = until
        .duration_since(magpie_failpoint::wall_clock())
        .unwrap_or_default();
    magpie_config::format_duration(Duration::from_secs(left.as_secs()))
}
