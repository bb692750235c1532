//! `ctl kick`.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::target::Targets;
use magpie_admin_client::{Answer, NodeHttp};
use serde_json::json;

use super::nodes::members;

/// The client to disconnect.
#[derive(Args, Debug)]
pub(super) struct KickArgs {
    /// Client Identifier
    #[arg(value_name = "CLIENT")]
    client: String,
}

impl KickArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        // The node asks the others: they may be on machines where only they reach their API.
        let kicked = node.kick(&self.client, &Targets::ALL).send_if_found()?;
        if let Some(Ok(kicked)) = kicked.as_ref().map(Answer::parse) {
            self.print(&kicked.node, json);
            return Ok(());
        }
        // A node of 0.1.0 looks among its own clients, and does not say its name.
        let own = members(node)?.into_iter().find(|member| member.this);
        match (kicked, own) {
            (Some(_), Some(own)) => self.print(&own.name, json),
            (None, Some(own)) if own.version.is_none() => bail!(
                "client \"{}\" is not connected to {}, which is of an older version and cannot ask the other nodes: ask them with --http",
                self.client,
                own.name
            ),
            _ => bail!("no client \"{}\" is connected to any node", self.client),
        }
        Ok(())
    }

    fn print(&self, node: &str, json: bool) {
        match json {
            true => println!("{:#}", json!({ "kicked": self.client, "node": node })),
            false => println!(
                "client {} is disconnected from {node}; it may reconnect at once",
                self.client
            ),
        }
    }
}
