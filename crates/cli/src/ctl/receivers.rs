//! `ctl receivers`.

use clap::Args;
use magpie_admin::api::page::Page;
use magpie_admin::api::receivers::{LIMIT_MAX, Params, Receiver};
use magpie_admin_client::NodeHttp;

use super::paged::Paged;
use super::table::Table;

/// The topic, and the page.
#[derive(Args, Debug)]
pub(super) struct ReceiversArgs {
    /// Topic Name
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Maximum number of entries
    #[arg(long, default_value_t = 100, value_name = "N")]
    limit: usize,
    /// Continue at this cursor: the `next` of `--json`
    #[arg(long, value_name = "PLACE")]
    after: Option<String>,
}

impl ReceiversArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let request = |page: Page<LIMIT_MAX>| {
            node.receivers(&Params {
                topic: self.topic.clone(),
                limit: page.limit,
                after: page.after,
            })
        };
        let after = self.after.as_deref();
        let receivers = Paged::<Receiver>::read("receivers", self.limit, after, request)?;
        receivers.print(json, |receivers| {
            let mut table = Table::new(&["CLIENT", "CONNECTED TO", "FILTER", "QOS"]);
            for it in receivers {
                let node = it.node.as_deref().unwrap_or("-");
                table.row([&it.client, &node, &it.filter, &it.qos]);
            }
            table
        });
        receivers.require_all()
    }
}
