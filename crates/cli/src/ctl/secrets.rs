//! `ctl secrets`: the check that must pass before a rotation removes the old cluster secret.

use std::time::{Duration, Instant};

use anyhow::bail;
use magpie_admin::api::nodes::Node;
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use magpie_cluster::SecretMatch;
use serde_json::json;

use super::nodes::members;
use super::table::Table;

/// After a reload, a node compares the secrets again with each member's next ping.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_millis(100);

pub(super) fn secrets(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    let started = Instant::now();
    let nodes = loop {
        let nodes = members(node)?;
        if !nodes
            .iter()
            .any(|it| it.this && it.cluster_secret.is_some())
        {
            bail!("this node cannot compare secrets: ask a member of the cluster");
        }
        let is_pending = |it: &Node| it.state == "up" && it.cluster_secret.is_none();
        if !nodes.iter().any(is_pending) || started.elapsed() > COMPARED_WITHIN {
            break nodes;
        }
        std::thread::sleep(ASK_EVERY);
    };
    let others = nodes
        .iter()
        .filter(|it| it.cluster_secret != Some(SecretMatch::Same));
    let others: Vec<_> = others.map(|it| escape(&it.name)).collect();
    if json {
        let row = |it: &Node| json!({ "name": it.name, "cluster_secret": it.cluster_secret, "has_second_secret": it.has_second_secret });
        let nodes: Vec<_> = nodes.iter().map(row).collect();
        println!(
            "{:#}",
            json!({ "agree": others.is_empty(), "nodes": nodes })
        );
    } else {
        print!("{}", table(&nodes));
    }
    if !others.is_empty() {
        bail!(
            "not known to have this node's first cluster secret: {}. Start all nodes, give them the same secret and reload them before you remove an old one",
            others.join(", ")
        );
    }
    Ok(())
}

fn table(nodes: &[Node]) -> Table {
    let mut table = Table::new(&["NAME", "FIRST SECRET", "SECOND SECRET"]);
    for member in nodes {
        let first = match member.cluster_secret {
            Some(SecretMatch::Same) => "same",
            Some(SecretMatch::Different) => "DIFFERENT",
            Some(SecretMatch::Refused) => "REFUSED",
            None => "unknown",
        };
        let second = match member.has_second_secret {
            Some(true) => "yes",
            Some(false) => "no",
            None => "unknown",
        };
        let name = format!("{}{}", member.name, if member.this { " *" } else { "" });
        table.row([&name, &first, &second]);
    }
    table
}
