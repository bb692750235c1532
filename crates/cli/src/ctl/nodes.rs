//! `ctl nodes`, `ctl remove`.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::nodes::{Node, RemoveOptions};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::table::Table;
use super::upgrade;

/// The recorded state, or a more exact one: without a quorum, a dead node stays recorded as up.
pub(super) fn shown_state(member: &Node) -> &str {
    match (member.state.as_str(), member.reachable) {
        ("up", _) if member.set_aside => "set aside",
        ("up", _) if member.slow.is_some() => "slow",
        ("up", false) => "unreachable",
        ("up", true) if member.draining => "draining",
        ("up", true) if member.standby.is_some() => "standby",
        (state, _) => state,
    }
}

/// [`shown_state`], followed by the cause if the member is slow.
pub(super) fn state_with_cause(member: &Node) -> String {
    let state = shown_state(member);
    match &member.slow {
        Some(cause) => format!("{state} ({cause})"),
        None => state.to_owned(),
    }
}

/// The members, by name.
pub(super) fn members(node: &NodeHttp) -> anyhow::Result<Vec<Node>> {
    let mut nodes = node.nodes().read()?.nodes;
    nodes.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    Ok(nodes)
}

pub(super) fn nodes(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", node.nodes().send()?);
        return Ok(());
    }
    let mut table = Table::new(&[
        "NAME", "STATE", "VOTER", "MQTT", "HTTP", "CLUSTER", "ID", "VERSION", "ZONE",
    ]);
    for member in members(node)? {
        let name = if member.this {
            format!("{} *", member.name)
        } else {
            member.name.clone()
        };
        let voter = if member.voter { "yes" } else { "no" };
        table.row([
            &name,
            &state_with_cause(&member),
            &voter,
            &member.mqtt_addr,
            &member.http_addr,
            &member.cluster_addr,
            &member.id,
            &member.version.as_deref().unwrap_or("-"),
            &member.zone.as_deref().unwrap_or("-"),
        ]);
    }
    print!("{table}");
    // A node that is not a member yet has no data format to report.
    let upgrade = node.upgrade().read().ok();
    if let Some(upgrade) = upgrade.filter(|upgrade| upgrade.to.is_some()) {
        println!("\n{}", upgrade::summary(&upgrade));
    }
    Ok(())
}

/// The node to remove.
#[derive(Args, Debug)]
pub(super) struct RemoveArgs {
    /// Id of the node, or its name if that is unique
    #[arg(value_name = "NODE")]
    node: String,
    /// Remove it even if it may have the only copy of some history or queued messages, which are then lost
    #[arg(long)]
    force: bool,
    /// Remove it even if some of its replicas fit on no other node
    #[arg(long)]
    without_room: bool,
}

impl RemoveArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let options = RemoveOptions {
            force: self.force,
            without_room: self.without_room,
        };
        let removal = node.remove_node(&self.node, &options);
        if removal.send_if_found()?.is_none() {
            bail!(
                "the cluster has no node \"{}\"; magpie ctl nodes lists them",
                self.node
            );
        }
        super::replication::warn_of_few_members(node);
        if json {
            println!("{:#}", json!({ "removed": self.node }));
        } else {
            println!(
                "node {} is removed; it cannot rejoin with its old data directory",
                self.node
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_node_is_shown_with_its_cause() {
        let member = json!({
            "id": "1", "name": "a", "state": "up", "voter": true, "this": true,
            "cluster_addr": "", "mqtt_addr": "", "http_addr": "", "incarnation": "",
            "reachable": true, "draining": false, "set_aside": false,
        });
        let mut node: Node = serde_json::from_value(member).expect("a valid node");
        assert_eq!(state_with_cause(&node), "up");
        node.status.slow = Some("disk".into());
        assert_eq!(state_with_cause(&node), "slow (disk)");
        node.status.set_aside = true;
        node.status.reachable = false;
        assert_eq!(state_with_cause(&node), "set aside (disk)");
    }
}
