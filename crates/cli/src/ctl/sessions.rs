//! `ctl sessions`: the sessions of the cluster, and their queues.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use clap::{Args, Subcommand};
use magpie_admin::api::sessions::Session;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::paged::{Paged, require_all};
use super::table::{Table, or_dash};

/// Session Expiry Interval of a session that never expires.
const NEVER: u32 = u32::MAX;

/// The subcommands for sessions.
#[derive(Args, Debug)]
pub(super) struct SessionsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the cluster's sessions by client id
    List {
        /// Maximum number of entries
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
        /// Only ids after this one
        #[arg(long, value_name = "CLIENT")]
        after: Option<String>,
    },
    /// Show a session: its subscriptions, delivery progress and queued messages
    Show {
        /// Client Identifier
        #[arg(value_name = "CLIENT")]
        client: String,
    },
    /// Delete a session, and close its connection
    Delete {
        /// Client Identifier
        #[arg(value_name = "CLIENT")]
        client: String,
    },
}

impl SessionsArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::List { limit, after } => list(node, *limit, after.as_deref(), json),
            Command::Show { client } => show(node, client, json),
            Command::Delete { client } => delete(node, client, json),
        }
    }
}

fn list(node: &NodeHttp, limit: usize, after: Option<&str>, json: bool) -> anyhow::Result<()> {
    let sessions = Paged::<Session>::read("sessions", limit, after, |page| node.sessions(&page))?;
    sessions.print(json, |sessions| {
        let mut table = Table::new(&[
            "CLIENT",
            "CONNECTED TO",
            "EXPIRES AFTER",
            "SUBSCRIPTIONS",
            "LAST SEEN",
        ]);
        for session in sessions {
            table.row([
                &session.client,
                &session.node.as_deref().unwrap_or("-"),
                &expiry(session.expiry_s),
                &session.subscriptions,
                &last_seen(session.last_seen_ms),
            ]);
        }
        table
    });
    sessions.require_all()
}

fn show(node: &NodeHttp, client: &str, json: bool) -> anyhow::Result<()> {
    let response = node.session(client).send()?;
    let session = response.parse()?;
    if json {
        println!("{response}");
        return require_all(&session.missing);
    }
    let mut table = Table::new(&[
        "CLIENT",
        "CONNECTED TO",
        "EXPIRES AFTER",
        "QUEUED",
        "BYTES",
        "LOST",
        "LAST SEEN",
    ]);
    let or_more = if session.waiting_complete { "" } else { "+" };
    table.row([
        &session.client,
        &session.node.as_deref().unwrap_or("-"),
        &expiry(session.expiry_s),
        &format!("{}{or_more}", session.waiting_messages),
        &format!("{}{or_more}", session.waiting_bytes),
        &session.lost_messages,
        &last_seen(session.last_seen_ms),
    ]);
    println!("{table}");
    if session.messages_lost {
        println!("This session has lost queued messages. Its next connection reports that.\n");
    }
    let mut table = Table::new(&["FILTER", "QOS", "ID", "STATE"]);
    for it in &session.subscriptions {
        table.row([&it.filter, &it.qos, &or_dash(it.id), &state(it.resting)]);
    }
    if session.missing.is_empty() {
        println!("{table}");
    }
    let mut table = Table::new(&["PARTITION", "DONE UP TO", "DONE ABOVE"]);
    for cursor in &session.cursors {
        let floor = cursor.floor_id.as_ref().unwrap_or(&cursor.floor);
        table.row([&cursor.partition, floor, &cursor.done]);
    }
    println!("{table}");
    if !session.inflight.is_empty() {
        let mut table = Table::new(&["PACKET ID", "QOS", "STAGE", "PARTITION", "MESSAGE"]);
        for it in &session.inflight {
            table.row([
                &it.packet_id,
                &it.qos,
                &it.stage,
                &it.partition,
                it.message_id.as_ref().unwrap_or(&it.position),
            ]);
        }
        println!("{table}");
    }
    require_all(&session.missing)
}

fn delete(node: &NodeHttp, client: &str, json: bool) -> anyhow::Result<()> {
    if node.delete_session(client).send_if_found()?.is_none() {
        bail!("client \"{client}\" has no session");
    }
    if json {
        println!("{:#}", json!({ "deleted": client }));
    } else {
        println!("the session of client {client} is deleted");
    }
    Ok(())
}

/// The state of a subscription.
pub(super) const fn state(resting: bool) -> &'static str {
    if resting { "suspended" } else { "-" }
}

/// A Unix time in milliseconds, as a UTC timestamp.
pub(super) fn last_seen(ms: Option<u64>) -> String {
    // `humantime` cannot format the year 10000.
    let time = ms.filter(|ms| *ms < 253_402_300_800_000);
    let time = time.map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
    or_dash(time.map(humantime::format_rfc3339_seconds))
}

fn expiry(seconds: u32) -> String {
    match seconds {
        0 => "disconnect".to_owned(),
        NEVER => "never".to_owned(),
        seconds => format!("{seconds} s"),
    }
}
