//! `ctl drain`, `ctl undrain`.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use magpie_admin::api::drain::DrainPreview;
use magpie_admin::api::status::Status;
use serde_json::json;

use super::preview::{Care, Preview};
use crate::node_http::NodeHttp;

/// The flags of a drain.
#[derive(Args, Debug)]
pub(super) struct DrainArgs {
    /// Seconds to wait until the node is drained
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u64,
    /// Drain even if another node is down, draining or not ready
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    care: Care,
}

/// The flags of an undrain.
#[derive(Args, Debug)]
pub(super) struct UndrainArgs {
    /// Seconds to wait until the node is ready
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u64,
}

impl DrainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let effect = node.get::<DrainPreview>("/drain");
        let refusal = effect.as_ref().ok().and_then(|it| it.refusal.clone());
        let refusal = refusal.filter(|_| !self.force);
        // A node of an older release has no preview, refuses no drain, and rejects the parameter.
        let path = match self.force && effect.is_ok() {
            true => "/drain?force=true",
            false => "/drain",
        };
        // The operator is not asked about a drain that is refused. A dry run shows the effect, and then fails as the real run would.
        let is_confirmed = (refusal.is_none() || self.care.dry_run)
            && self.care.confirms(effect.map(|it| preview(&it)), json)?;
        if let Some(refusal) = refusal {
            bail!("{refusal}");
        }
        if !is_confirmed {
            return Ok(());
        }
        node.post(path)?;
        let leads = |status: &Status| status.groups.iter().filter(|group| group.leading).count();
        let is_drained = |status: &Status| status.clients == 0 && leads(status) == 0;
        let status = wait(node, self.timeout, |it| !it.draining || is_drained(it))?;
        let name = &status.node_name;
        if !status.draining {
            bail!("{name} was undrained or restarted before the drain was complete");
        }
        if !is_drained(&status) {
            bail!(
                "{name} still has {} clients and leads {} groups",
                status.clients,
                leads(&status)
            );
        }
        match json {
            true => println!("{:#}", json!({ "drained": name })),
            false => println!(
                "{name} is drained and accepts no clients; stop it now, or run magpie ctl undrain"
            ),
        }
        Ok(())
    }
}

impl UndrainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let version = node.get::<Status>("/status")?.version;
        if matches!(version.as_str(), "0.1.0" | "0.2.0") {
            bail!("the node runs release {version}, which cannot end a drain; restart it");
        }
        node.delete("/drain")?;
        let status = wait(node, self.timeout, |status| status.ready)?;
        let name = &status.node_name;
        if !status.ready {
            bail!("{name} is not ready: {}", status.not_ready);
        }
        match json {
            true => println!("{:#}", json!({ "undrained": name })),
            false => println!("{name} accepts clients again"),
        }
        Ok(())
    }
}

fn preview(effect: &DrainPreview) -> Preview {
    let mut text = format!(
        "{} disconnects {} clients and transfers the leadership of {} Raft groups.\n",
        effect.node, effect.clients, effect.leading
    );
    text += &match effect.other_nodes_ready {
        0 => {
            String::from("No other node accepts clients: the cluster is unavailable after this.\n")
        }
        1 => String::from("1 other node accepts clients.\n"),
        ready => format!("{ready} other nodes accept clients.\n"),
    };
    Preview {
        text,
        json: json!(effect),
        is_harmless: effect.draining,
    }
}

/// Polls the node's status until it satisfies `is_done` or the time is over, and returns the last one.
fn wait(
    node: &NodeHttp,
    timeout_s: u64,
    is_done: impl Fn(&Status) -> bool,
) -> anyhow::Result<Status> {
    let started = Instant::now();
    loop {
        let status = node.get("/status")?;
        if is_done(&status) || started.elapsed().as_secs() >= timeout_s {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
