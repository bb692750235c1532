//! `ctl user devices`, `ctl user erase`: a user's clients and data.

use clap::Args;
use magpie_admin::api::devices::Device;
use magpie_admin::api::erase::Params;
use magpie_admin_client::NodeHttp;

use crate::ctl::erasure::{ERASE_WITHIN, outcome};
use crate::ctl::paged::{Paged, require_all};
use crate::ctl::question::{can_be_asked, confirm};
use crate::ctl::sessions::last_seen;
use crate::ctl::table::{Table, or_dash};

#[derive(Args, Debug)]
pub(super) struct EraseArgs {
    /// User name
    #[arg(value_name = "NAME")]
    name: String,
    /// Also erase all messages that the user sent, from history and from the queues of other users
    #[arg(long)]
    messages: bool,
    /// Remove the messages and the other data from all disks now, and wait for that
    #[arg(long, requires = "messages")]
    wait: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn list(
    node: &NodeHttp,
    name: &str,
    limit: usize,
    after: Option<&str>,
    json: bool,
) -> anyhow::Result<()> {
    let devices = Paged::<Device>::read("devices", limit, after, |it| node.devices(name, &it))?;
    devices.print(json, |devices| {
        let mut table = Table::new(&[
            "CLIENT",
            "CONNECTED TO",
            "REMOTE",
            "SUBSCRIPTIONS",
            "QUEUED",
            "BYTES",
            "LAST SEEN",
        ]);
        for it in devices {
            let at_least = match it.waiting_complete {
                Some(false) => "at least ",
                _ => "",
            };
            table.row([
                &it.client,
                &it.node.as_deref().unwrap_or("-"),
                &it.remote.as_deref().unwrap_or("-"),
                &or_dash(it.subscriptions),
                &format!("{at_least}{}", or_dash(it.waiting_messages)),
                &format!("{at_least}{}", or_dash(it.waiting_bytes)),
                &last_seen(it.last_seen_ms),
            ]);
        }
        table
    });
    devices.require_all()
}

pub(super) fn erase(node: &NodeHttp, args: &EraseArgs, json: bool) -> anyhow::Result<()> {
    let name = &args.name;
    let which = if args.messages {
        "messages"
    } else {
        "retained messages"
    };
    if !args.yes && can_be_asked() {
        confirm(&format!(
            "This deletes all sessions of {name} with their queued messages, and all {which} that {name} has published. Continue?"
        ))?;
    }
    let query = Params {
        messages: args.messages,
        wait: args.wait,
    };
    let response = node.within(ERASE_WITHIN).erase_user(name, &query).send()?;
    let erased = response.parse()?;
    if json {
        println!("{response}");
        return require_all(&erased.missing);
    }
    println!(
        "{} sessions of {name} are deleted, and {} connections closed",
        erased.sessions, erased.connections
    );
    if erased.memberships > 0 {
        println!("{} memberships are removed", erased.memberships);
    }
    println!("{} retained messages are removed", erased.retained);
    if let Some(messages) = &erased.messages {
        println!("the messages that {name} sent are {}", outcome(messages));
    }
    require_all(&erased.missing)
}
