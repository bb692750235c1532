//! `ctl upgrade`.

use clap::Args;
use magpie_admin::api::upgrade::Upgrade;
use magpie_admin_client::NodeHttp;

/// Whether to begin or to cancel.
#[derive(Args, Debug)]
pub(super) struct UpgradeArgs {
    /// Cancel an upgrade that is prepared and waits for a node
    #[arg(long)]
    cancel: bool,
}

impl UpgradeArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let answer = if self.cancel {
            node.cancel_upgrade().send()?
        } else {
            node.begin_upgrade().send()?
        };
        if json {
            println!("{answer}");
        } else {
            println!("{}", summary(&answer.parse()?));
        }
        Ok(())
    }
}

pub(super) fn summary(upgrade: &Upgrade) -> String {
    let format = upgrade.format;
    let Some(to) = upgrade.to else {
        return format!("the cluster writes data format {format}, the newest that its nodes know");
    };
    let waits_for = upgrade.waits_for.iter();
    let waits_for: Vec<String> = waits_for
        .map(|node| format!("{} {}", node.name, node.why))
        .collect();
    let waits_for = waits_for.join("; ");
    match (upgrade.prepared, waits_for.is_empty()) {
        (true, true) => format!("the cluster is about to write data format {to}"),
        (true, false) => format!(
            "data format {to} is prepared, and the cluster writes {format} until all nodes have confirmed: {waits_for}. Older releases do not \
                 start any more on nodes that have; `magpie ctl upgrade --cancel` cancels it"
        ),
        (false, true) => format!(
            "the cluster writes data format {format}, and all nodes know {to}: `magpie ctl upgrade` switches to it permanently; the \
                 cluster does so by itself when all nodes have run for a day"
        ),
        (false, false) => {
            format!("the cluster writes data format {format}; {to} has to wait: {waits_for}")
        }
    }
}
