//! `ctl kick`.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::target::Targets;
use magpie_admin_client::NodeHttp;
use serde_json::json;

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
        let Some(kicked) = node.kick(&self.client, &Targets::ALL).send_if_found()? else {
            bail!("no client \"{}\" is connected to any node", self.client);
        };
        let node = kicked.parse()?.node;
        if json {
            println!("{:#}", json!({ "kicked": self.client, "node": node }));
        } else {
            println!(
                "client {} is disconnected from {node}; it may reconnect at once",
                self.client
            );
        }
        Ok(())
    }
}
