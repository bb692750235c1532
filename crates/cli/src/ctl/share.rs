//! `ctl share`: the backlogs and the members of shared subscriptions.

use clap::{Args, Subcommand};
use magpie_admin::api::page::Page;
use magpie_admin::api::share_groups::{LIMIT_MAX, Params, ShareGroup};
use magpie_admin_client::NodeHttp;

use super::paged::Paged;
use super::table::Table;

/// The command for shared subscriptions to run.
#[derive(Args, Debug)]
pub(super) struct ShareArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the shared subscriptions with their backlogs, members and dead letters
    List {
        /// Only this subscription, or those with exactly this topic filter
        #[arg(long, value_name = "FILTER")]
        filter: Option<String>,
        /// The most subscriptions to list
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
        /// Begin after this subscription
        #[arg(long, value_name = "SUBSCRIPTION")]
        after: Option<String>,
    },
}

impl ShareArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let Command::List {
            filter,
            limit,
            after,
        } = &self.command;
        let request = |Page::<LIMIT_MAX> { limit, after }| {
            let filter = filter.clone();
            node.share_groups(&Params {
                filter,
                limit,
                after,
            })
        };
        let groups = Paged::<ShareGroup>::read("groups", *limit, after.as_deref(), request)?;
        groups.print(json, table);
        groups.require_all()
    }
}

fn table(groups: &[ShareGroup]) -> Table {
    let mut table = Table::new(&[
        "SUBSCRIPTION",
        "BACKLOG",
        "IN FLIGHT",
        "OLDEST SECONDS",
        "MEMBERS",
        "ONLINE",
        "DEAD LETTERS",
    ]);
    for group in groups {
        let at_least = if group.complete { "" } else { "at least " };
        table.row([
            &group.subscription,
            &format!("{at_least}{}", group.backlog),
            &group.in_flight,
            &(group.oldest_ms / 1000),
            &group.members,
            &group.online,
            &group.dead_letters,
        ]);
    }
    table
}
