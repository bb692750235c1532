//! `ctl membership`: the groups of users.

use clap::{ArgGroup, Args, Subcommand};
use magpie_admin::api::chats::{self, Chat};
use magpie_admin::api::memberships::{
    Condition, GroupParams, HistoryAccess, MEMBERSHIPS_MAX, MembersParams, Membership,
    MembershipReport, Options,
};
use magpie_admin::api::page::Page;
use magpie_admin_client::{Answer, NodeHttp};
use magpie_audit::escape;

use super::paged::Paged;
use super::sessions::last_seen;
use super::table::Table;

/// The membership command to run.
#[derive(Args, Debug)]
pub(super) struct MembershipArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add a user to a group, or replace the options of the membership
    Add(AddArgs),
    /// Set or remove the private text that a user keeps on a chat
    Private {
        /// User name
        user: String,
        /// Topic of the chat
        topic: String,
        /// The text, of up to 512 bytes
        #[arg(required_unless_present = "clear")]
        text: Option<String>,
        /// Remove the text
        #[arg(long, conflicts_with = "text")]
        clear: bool,
    },
    /// List the chats of a user with their unread counts, the latest activity first
    Chats {
        /// User name
        user: String,
        /// Only the chats whose topics match this topic filter
        #[arg(long)]
        filter: Option<String>,
        /// The most chats to list
        #[arg(long, value_name = "N", default_value_t = 1000)]
        limit: usize,
        /// Start after this cursor, which the previous list has printed
        #[arg(long, value_name = "TEXT")]
        after: Option<String>,
    },
    /// Remove a user from a group; no device is disconnected
    Remove {
        /// User name
        user: String,
        /// Topic filter of the group
        filter: String,
    },
    /// Count the members of a group
    Count {
        /// Topic filter of the group, exactly as in its memberships
        filter: String,
    },
    /// Remove all members of a group; its history stays
    Close {
        /// Topic filter of the group, exactly as in its memberships
        filter: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List the groups of a user, or the members of a group
    #[command(group(ArgGroup::new("of").required(true)))]
    List {
        /// List the groups of this user
        #[arg(long, value_name = "NAME", group = "of")]
        user: Option<String>,
        /// List the members of the group with exactly this topic filter
        #[arg(long, group = "of")]
        filter: Option<String>,
        /// The most memberships to list
        #[arg(long, value_name = "N", default_value_t = 1000)]
        limit: usize,
        /// Start after this filter or user name
        #[arg(long, value_name = "TEXT")]
        after: Option<String>,
    },
}

#[derive(Args, Debug)]
struct AddArgs {
    /// User name; the user needs no account in the broker
    user: String,
    /// Topic filter of the group
    filter: String,
    /// Also let the user publish to the group's topics
    #[arg(long)]
    publish: bool,
    /// Do not let the user publish; this is the default unless --if is present
    #[arg(long, conflicts_with = "publish")]
    no_publish: bool,
    /// QoS of the subscription [default: 1]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: Option<u8>,
    /// How much history the user may read [default: joined]
    #[arg(long, value_parser = ["joined", "all", "none"])]
    history: Option<String>,
    /// Show the user's read marker to other members with this option, and let the user read theirs
    #[arg(long)]
    receipts: bool,
    /// Do not show receipts; this is the default unless --if is present
    #[arg(long, conflicts_with = "receipts")]
    no_receipts: bool,
    /// Store this text of up to 512 bytes, which appears in the user's chat list
    #[arg(long, value_name = "TEXT")]
    data: Option<String>,
    /// Remove that text; without either flag, it stays as it is
    #[arg(long, conflicts_with = "data")]
    no_data: bool,
    /// Apply the change only if the membership is absent, or present; present keeps the options that are not given
    #[arg(long = "if", value_name = "STATE", value_parser = ["absent", "present"])]
    condition: Option<String>,
}

impl MembershipArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add(args) => args.run(node, json),
            Command::Private {
                user, topic, text, ..
            } => {
                let change = chats::MarkerChange {
                    private: Some(text.clone()),
                    ..chats::MarkerChange::default()
                };
                let response = node.mark_chat(user, topic, &change).send()?;
                if json {
                    println!("{response}");
                } else {
                    let verb = if text.is_some() { "set" } else { "removed" };
                    println!(
                        "{verb} the private text of {} in {}",
                        escape(user),
                        escape(topic)
                    );
                }
                Ok(())
            }
            Command::Chats {
                user,
                filter,
                limit,
                after,
            } => {
                let request = |page: Page<MEMBERSHIPS_MAX>| {
                    let query = chats::Params {
                        limit: page.limit.map(|it| it as u32),
                        after: page.after,
                        filter: filter.clone(),
                        ..chats::Params::default()
                    };
                    node.chats(user, &query)
                };
                let list = Paged::read("chats", *limit, after.as_deref(), request)?;
                list.print(json, chats_table);
                Ok(())
            }
            Command::Remove { user, filter } => {
                let response = node.remove_membership(user, filter).send()?;
                let outcomes = ["is no longer", "was not"]
                    .map(|verb| format!("{verb} a member of {}", escape(filter)));
                print(response, json, user, outcomes)
            }
            Command::Count { filter } => {
                let filter = filter.clone();
                let response = node.count_members(&GroupParams { filter }).send()?;
                if json {
                    println!("{response}");
                } else {
                    println!("{}", response.parse()?.members);
                }
                Ok(())
            }
            Command::Close { filter, yes } => close(node, filter, *yes, json),
            Command::List {
                user,
                filter,
                limit,
                after,
            } => {
                let request = |page| match user {
                    Some(user) => node.memberships(user, &page),
                    None => node.members(&MembersParams {
                        filter: filter.clone().unwrap_or_default(),
                        limit: page.limit,
                        after: page.after,
                    }),
                };
                let list = Paged::read("memberships", *limit, after.as_deref(), request)?;
                list.print(json, table);
                Ok(())
            }
        }
    }
}

impl AddArgs {
    fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let options = Options {
            publish: (self.publish || self.no_publish).then_some(self.publish),
            qos: self.qos,
            history: serde_json::from_value(self.history.as_deref().into())?,
            receipts: (self.receipts || self.no_receipts).then_some(self.receipts),
            data: (self.data.is_some() || self.no_data).then(|| self.data.clone()),
            condition: serde_json::from_value(self.condition.as_deref().into())?,
        };
        let group = escape(&self.filter);
        let outcomes = match options.condition {
            Some(Condition::Present) => [
                format!("now has these options in {group}"),
                format!(
                    "is not a member of {group}, or already has these options; nothing has changed"
                ),
            ],
            _ => [
                format!("is now a member of {group}"),
                format!("was already a member of {group}"),
            ],
        };
        let response = node
            .add_membership(&self.user, &self.filter, &options)
            .send()?;
        print(response, json, &self.user, outcomes)
    }
}

/// Repeats the request until all memberships have ended.
fn close(node: &NodeHttp, filter: &str, yes: bool, json: bool) -> anyhow::Result<()> {
    let name = escape(filter);
    let filter = filter.to_owned();
    let group = GroupParams { filter };
    let members = node.count_members(&group).send()?.parse()?.members;
    if !yes && members > 0 {
        super::question::accept_risk(&format!("this removes all {members} members of {name}"))?;
    }
    while !node.close_group(&group).send()?.parse()?.complete {}
    if json {
        println!(
            "{}",
            serde_json::json!({ "members": members, "complete": true })
        );
    } else {
        println!("removed {members} members of {name}");
    }
    Ok(())
}

/// The end of the year 9999. Clients mute a chat for ever with a larger time.
const LAST_MS: u64 = 253_402_300_799_000;

fn chats_table(chats: &[Chat]) -> Table {
    let mut table = Table::new(&["CHAT", "UNREAD", "NEWEST", "SENDER", "READ", "MUTED UNTIL"]);
    for it in chats {
        let unread = format!(
            "{}{}",
            it.unread,
            if it.more || it.incomplete { "+" } else { "" }
        );
        let newest = last_seen(it.newest.as_ref().map(|it| it.published_ms));
        let sender = it.newest.as_ref().and_then(|it| it.sender.as_deref());
        let muted = last_seen(it.marked.muted_until_ms.map(|it| it.min(LAST_MS)));
        table.row([
            &it.marked.topic,
            &unread,
            &newest,
            &sender.unwrap_or("-"),
            &it.marked.read,
            &muted,
        ]);
    }
    table
}

pub(super) fn table(memberships: &[Membership]) -> Table {
    let mut table = Table::new(&["USER", "FILTER", "PUBLISH", "QOS", "HISTORY"]);
    for it in memberships {
        let history = match it.history {
            HistoryAccess::Joined => "joined",
            HistoryAccess::All => "all",
            HistoryAccess::None => "none",
        };
        let publish = if it.publish { "yes" } else { "no" };
        table.row([&it.user, &it.filter, &publish, &it.qos, &history]);
    }
    table
}

fn print(
    response: Answer<MembershipReport>,
    json: bool,
    user: &str,
    [changed, unchanged]: [String; 2],
) -> anyhow::Result<()> {
    if json {
        println!("{response}");
        return Ok(());
    }
    let report = response.parse()?;
    let outcome = if report.changed > 0 {
        changed
    } else {
        unchanged
    };
    println!("{} {outcome}", escape(user));
    if let Some(warning) = report.warning {
        eprintln!("magpie: warning: {}", escape(&warning));
    }
    Ok(())
}
