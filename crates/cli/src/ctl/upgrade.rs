//! `ctl upgrade`.

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use crate::node_http::{Method, NodeHttp};

/// Whether to begin or to take back.
#[derive(Args, Debug)]
pub(super) struct UpgradeArgs {
    /// Take back a step that is prepared and waits for a node
    #[arg(long)]
    cancel: bool,
}

/// Where the cluster stands.
#[derive(Deserialize)]
pub(super) struct Upgrade {
    format: u32,
    to: Option<u32>,
    prepared: bool,
    waits_for: Vec<Waits>,
}

#[derive(Deserialize)]
struct Waits {
    name: String,
    why: String,
}

impl UpgradeArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let answer = if self.cancel {
            node.delete_told("/upgrade")?.unwrap_or_default()
        } else {
            node.send(Method::Post, "/upgrade", &Value::Null)?
        };
        if json {
            println!("{answer:#}");
        } else {
            println!("{}", Upgrade::deserialize(answer)?.sentence());
        }
        Ok(())
    }
}

impl Upgrade {
    /// Whether there is more to say than which format is written.
    pub(super) const fn is_open(&self) -> bool {
        self.to.is_some()
    }

    pub(super) fn sentence(&self) -> String {
        let Self { format, .. } = self;
        let Some(to) = self.to else {
            return format!(
                "the cluster writes data format {format}, the newest that its nodes know"
            );
        };
        let waits_for = self.waits_for.iter();
        let waits_for: Vec<String> = waits_for
            .map(|Waits { name, why }| format!("{name} {why}"))
            .collect();
        let waits_for = waits_for.join("; ");
        match (self.prepared, waits_for.is_empty()) {
            (true, true) => format!("the cluster is about to write data format {to}"),
            (true, false) => format!(
                "data format {to} is prepared, and the cluster writes {format} until all nodes have confirmed: {waits_for}. Older releases do not \
                 start any more on nodes that have; `magpie ctl upgrade --cancel` takes it back"
            ),
            (false, true) => format!(
                "the cluster writes data format {format}, and all nodes know {to}: `magpie ctl upgrade` switches it on, for good; by itself the \
                 cluster does so when all nodes have run for a day"
            ),
            (false, false) => {
                format!("the cluster writes data format {format}; {to} has to wait: {waits_for}")
            }
        }
    }
}
