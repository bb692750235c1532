//! `--node` and `--all-nodes`. A load balancer may send each request to another node, so a command
//! with several requests finds its node once, and names it by its id from then on.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::status::Status;
use magpie_admin::api::target::{self, Nodes};

/// The node that a command is about.
#[derive(Args, Debug)]
pub(super) struct Target {
    /// Name or id of the node; by default the one that responds
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<String>,
}

/// One node, or all.
#[derive(Args, Debug)]
pub(super) struct Targets {
    #[command(flatten)]
    one: Target,
    /// All nodes of the cluster
    #[arg(long, conflicts_with = "node")]
    all_nodes: bool,
}

impl Target {
    /// The id of the node, given the status of the responding one.
    pub(super) fn id<'a>(&self, status: &'a Status) -> anyhow::Result<&'a str> {
        let Some(name) = &self.node else {
            return Ok(&status.node_id);
        };
        let mut named = status
            .members
            .iter()
            .filter(|it| it.id == *name || it.name == *name);
        match (named.next(), named.next()) {
            (Some(member), None) => Ok(&member.id),
            (Some(_), Some(_)) => bail!("several nodes are called \"{name}\"; use the id"),
            (None, _) => bail!("the cluster has no node \"{name}\"; magpie ctl nodes lists them"),
        }
    }
}

impl Targets {
    pub(super) fn query(&self) -> target::Targets {
        target::Targets {
            node: self.one.node.clone(),
            nodes: self.all_nodes.then_some(Nodes::All),
        }
    }
}
