//! `ctl reload`.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use magpie_admin::api::reload::Reloaded;

use crate::node_http::HttpArgs;
use crate::start::reload_socket;

/// A reload may wait for the URL of the key set, and for an earlier reload.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How the node is reached.
#[derive(Args, Debug)]
pub(super) struct ReloadArgs {
    /// Reach the node by its process id instead of the HTTP API. This needs no API token, but the node's user or root (Linux only)
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,
}

impl ReloadArgs {
    pub(super) fn run(&self, http: &HttpArgs, json: bool) -> anyhow::Result<()> {
        let result: Reloaded = match self.pid {
            Some(pid) => reload_socket::request(pid, TIMEOUT)?,
            None => http.node()?.within(TIMEOUT).reload()?,
        };
        if json {
            println!("{:#}", serde_json::to_value(&result)?);
        } else {
            print!("{}", summary(&result));
        }
        for warning in &result.warnings {
            eprintln!("magpie: warning: {}: {}", warning.setting, warning.message);
        }
        match result.error() {
            Some(error) => bail!(error),
            None => Ok(()),
        }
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
