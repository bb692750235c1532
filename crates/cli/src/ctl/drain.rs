//! `ctl drain`, `ctl undrain`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use magpie_admin::api::drain::{DrainOptions, DrainPreview};
use magpie_admin::api::status::Status;
use magpie_admin::api::target::{self, Targets};
use magpie_admin_client::{Call, NodeHttp};
use serde::Deserialize;
use serde_json::json;

use super::paged::warn_missing;
use super::preview::{Care, Preview};
use super::target::Target;

/// The flags of a drain.
#[derive(Args, Debug)]
pub(super) struct DrainArgs {
    #[command(flatten)]
    target: Target,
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
    #[command(flatten)]
    target: Target,
    /// Seconds to wait until the node is ready
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u64,
}

/// The part of a [`DrainPreview`] that a node's status has too.
#[derive(Deserialize)]
struct Progress {
    node: String,
    draining: bool,
    clients: usize,
    leading: usize,
}

impl DrainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        // A load balancer may send each request to another node, and none to a draining one. So all requests name the node.
        let before = node.status(&Targets::default()).read()?;
        let id = self.target.id(&before)?;
        if let Some(member) = before.members.iter().find(|it| it.id == id && it.set_aside) {
            eprintln!(
                "magpie: {} is slow and set aside; a drain keeps it out of service after it recovers",
                member.name
            );
        }
        let effect = node.preview_drain(&named(id)).read();
        let refusal = effect.as_ref().ok().and_then(|it| it.refusal.clone());
        let refusal = refusal.filter(|_| !self.force);
        // The operator is not asked about a drain that is refused. A dry run shows the effect, and then fails as the real run would.
        let is_confirmed = (refusal.is_none() || self.care.dry_run)
            && self
                .care
                .confirms(effect.map(|it| preview(node, &it)), json)?;
        if let Some(refusal) = refusal {
            bail!("{refusal}");
        }
        if !is_confirmed {
            return Ok(());
        }
        let options = DrainOptions {
            node: Some(id.to_owned()),
            force: self.force,
        };
        node.drain(&options).send()?;
        let progress = || {
            let status = node.status(&Targets::default()).read()?;
            if status.node_id != id {
                return node.preview_drain(&named(id)).read_as();
            }
            Ok(Progress {
                node: status.node_name,
                draining: status.draining,
                clients: status.clients,
                leading: status.groups.iter().filter(|group| group.leading).count(),
            })
        };
        let is_drained = |it: &Progress| it.clients == 0 && it.leading == 0;
        let last = wait(self.timeout, progress, |it| !it.draining || is_drained(it))?;
        let name = &last.node;
        if !last.draining {
            bail!("{name} was undrained or restarted before the drain was complete");
        }
        if !is_drained(&last) {
            bail!(
                "{name} still has {} clients and leads {} groups. It keeps a group until another replica is running, has caught up and is no standby: \
                run magpie ctl status. The drain continues until magpie ctl undrain",
                last.clients,
                last.leading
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
        let before = node.status(&Targets::default()).read()?;
        let id = self.target.id(&before)?;
        if self.target.node.is_none() && !before.draining {
            check_others(node, &before)?;
        }
        if node.undrain(&named(id)).send_if_found()?.is_none() {
            bail!("node {id} is no longer a member of the cluster");
        }
        let read_status = || node.status(&Targets::named(id)).read();
        let is_standby = |it: &Status| it.members.iter().any(|it| it.this && it.standby.is_some());
        let status = wait(self.timeout, read_status, |it| {
            it.ready || is_set_aside(it) || is_standby(it)
        })
        .context("the drain has ended, but it is unknown whether the node is ready")?;
        let name = &status.node_name;
        if is_set_aside(&status) {
            bail!(
                "the drain of {name} has ended, but it is slow and set aside; it returns by itself once it recovers. Run magpie ctl alarms for the cause"
            );
        }
        if !status.ready && !is_standby(&status) {
            bail!("{name} is not ready: {}", status.not_ready);
        }
        match json {
            true => println!("{:#}", json!({ "undrained": name })),
            false if is_standby(&status) => {
                println!("the drain of {name} has ended; it remains a standby")
            }
            false => println!("{name} accepts clients again"),
        }
        Ok(())
    }
}

/// Reports the nodes that are draining, when the responding one is not. Through a load balancer
/// that is an error, because the operator did not choose the responding node.
fn check_others(node: &NodeHttp, responding: &Status) -> anyhow::Result<()> {
    let all = node.is_proxied().then(|| node.status(&Targets::ALL));
    let all = all.map(Call::read).transpose()?;
    let status = all.as_ref().unwrap_or(responding);
    status.missing.iter().flatten().for_each(warn_missing);
    for other in status
        .members
        .iter()
        .filter(|it| it.draining && it.state == "up")
    {
        let problem = format!(
            "{} is not draining, but {1} is: run magpie ctl undrain --node {1}",
            responding.node_name, other.name
        );
        if all.is_some() {
            bail!(problem);
        }
        eprintln!("magpie: {problem}");
    }
    Ok(())
}

fn named(id: &str) -> target::Target {
    let node = Some(id.to_owned());
    target::Target { node }
}

fn is_set_aside(status: &Status) -> bool {
    status.members.iter().any(|it| it.this && it.set_aside)
}

/// Whether no other node has a client. A ready node may still refuse them all.
fn has_all_clients(node: &NodeHttp, effect: &DrainPreview) -> bool {
    if effect.clients == 0 || effect.other_nodes_ready == 0 || effect.draining {
        return false;
    }
    node.preview_rebalance().read().is_ok_and(|it| {
        let mut nodes = it.spread.nodes.iter();
        nodes.all(|it| it.node == effect.node || it.clients == 0)
    })
}

fn preview(node: &NodeHttp, effect: &DrainPreview) -> Preview {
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
    if has_all_clients(node, effect) {
        text += "Warning: no other node has a client. If their settings refuse clients, the drain locks out all of them. Connect a client to another node first.\n";
    }
    Preview {
        text,
        json: json!(effect),
        is_harmless: effect.draining,
    }
}

/// Polls until a value satisfies `is_done` or the time is over, and returns the last one.
fn wait<T>(
    timeout_s: u64,
    poll: impl Fn() -> anyhow::Result<T>,
    is_done: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        let value = poll()?;
        if is_done(&value) || started.elapsed().as_secs() >= timeout_s {
            return Ok(value);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
