//! `ctl reload`.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use magpie_admin::api::reload::{ReloadReport, Reloaded};
use magpie_admin_client::HttpArgs;

use super::target::Targets;
use crate::start::reload_socket;

/// A reload may wait for the URL of the key set, and for an earlier reload.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How the node is reached.
#[derive(Args, Debug)]
pub(super) struct ReloadArgs {
    /// Reach the node by its process id instead of the HTTP API. This needs no API token, but the node's user or root (Linux only)
    #[arg(long, value_name = "PID", conflicts_with_all = ["node", "all_nodes"])]
    pid: Option<u32>,
    #[command(flatten)]
    targets: Targets,
}

impl ReloadArgs {
    pub(super) fn run(&self, http: &HttpArgs, json: bool) -> anyhow::Result<()> {
        let report = match self.pid {
            Some(pid) => reload_socket::request(pid, TIMEOUT)?.into(),
            None => self.request(http)?,
        };
        if json {
            println!("{:#}", serde_json::to_value(&report)?);
        }
        if report.nodes.is_empty() {
            print_result("", &report.result, json);
        }
        for it in &report.nodes {
            print_result(&format!("{}: ", it.node), &it.result, json);
        }
        match report.error() {
            Some(error) => bail!(error),
            None => Ok(()),
        }
    }

    fn request(&self, http: &HttpArgs) -> anyhow::Result<ReloadReport> {
        let node = http.node()?;
        let query = self.targets.query();
        if query.is_default() && node.is_proxied() {
            eprintln!(
                "magpie: warning: only one node behind this address reloads; use --all-nodes"
            );
        }
        node.within(TIMEOUT).reload(&query).report()
    }
}

/// Prints each line after `prefix`; with `json`, only the warnings.
fn print_result(prefix: &str, result: &Reloaded, json: bool) {
    if !json {
        for line in summary(result).lines() {
            println!("{prefix}{line}");
        }
    }
    for it in &result.warnings {
        eprintln!("magpie: warning: {prefix}{}: {}", it.setting, it.message);
    }
}

fn summary(result: &Reloaded) -> String {
    let line = |title: &str, settings: &[String]| match settings.is_empty() {
        true => String::new(),
        false => format!("{title} {}\n", settings.join(", ")),
    };
    let text = line("reloaded", &result.reloaded)
        + &line("the node is starting, and will reload", &result.pending);
    let text = match text.is_empty() && result.failed.is_empty() {
        true => "the node has no certificate or secret in a file\n".to_owned(),
        false => text,
    };
    text + &line(
        "changed, but in effect only after a restart:",
        &result.needs_restart,
    )
}
