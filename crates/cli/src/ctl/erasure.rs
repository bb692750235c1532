//! `ctl erasure`: erases messages, and follows their removal from the disks.

use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use magpie_admin::api::erasures::{ErasedMessages, ErasureStatus, Params};
use magpie_admin_client::{Call, NodeHttp};

use super::question::{can_be_asked, confirm};
use super::sessions::last_seen;
use super::table::Table;

/// The node gives up a little earlier, and says so.
pub(super) const ERASE_WITHIN: Duration = Duration::from_secs(615);

/// The arguments of `ctl erasure`.
#[derive(Args, Debug)]
pub(super) struct ErasureArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Erase one message from history, queues and retained messages
    Message {
        /// Topic name
        #[arg(value_name = "TOPIC")]
        topic: String,
        /// Message id
        #[arg(value_name = "ID")]
        id: String,
        /// Remove it from all disks now, and wait for that
        #[arg(long)]
        wait: bool,
    },
    /// Erase all messages of a topic from history, queues and retained messages
    ///
    /// Asks for confirmation on a terminal.
    Topic {
        /// Topic name, without wildcards
        #[arg(value_name = "TOPIC")]
        topic: String,
        /// Remove them from all disks now, and wait for that
        #[arg(long)]
        wait: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Show the erasures whose messages may still be on a disk, and the nodes that they wait for
    Status,
    /// Remove all erased messages from all disks now, and wait for that
    ///
    /// Every node copies its log and its store. Fails if a node is down; the other nodes are done by then.
    Flush,
    /// Print the record of erasures as JSON: the evidence that they were carried out, and the input of `magpie restore --erasures`
    ///
    /// It has digests in place of topics and user names, and no payloads.
    Export,
}

impl ErasureArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let patient = node.within(ERASE_WITHIN);
        match &self.command {
            Command::Message { topic, id, wait } => {
                let query = Params { wait: *wait };
                erase(patient.erase_message(topic, id, &query), json)
            }
            Command::Topic { topic, wait, yes } => {
                if !yes && can_be_asked() {
                    confirm(&format!(
                        "This erases all messages of {topic}: its history, its queued messages and its retained message. Continue?"
                    ))?;
                }
                erase(patient.erase_topic(topic, &Params { wait: *wait }), json)
            }
            Command::Export => super::erasure_export::print(node),
            Command::Status => status(node.erasures(), json),
            Command::Flush => status(patient.flush_erasures(), json),
        }
    }
}

fn erase(call: Call<ErasedMessages>, json: bool) -> anyhow::Result<()> {
    let response = call
        .send_if_found()?
        .context("the topic or the id is empty")?;
    if json {
        println!("{response}");
    } else {
        println!("erased: {}", outcome(&response.parse()?));
    }
    Ok(())
}

fn status(call: Call<ErasureStatus>, json: bool) -> anyhow::Result<()> {
    let response = call.send()?;
    if json {
        println!("{response}");
    } else {
        print_status(&response.parse()?);
    }
    Ok(())
}

/// Says where erased messages still are.
pub(super) fn outcome(erased: &ErasedMessages) -> String {
    match erased.on_disk {
        true => format!(
            "hidden now, and removed from all disks within {}",
            seconds(erased.within_s)
        ),
        false => "removed from all disks".to_owned(),
    }
}

fn print_status(status: &ErasureStatus) {
    if status.keeps_expired {
        println!(
            "expired messages stay on the disks while cluster time is held: see `magpie ctl alarms`, and flush after the hold"
        );
    }
    let is_listed = |node: &&String| {
        status
            .partitions
            .iter()
            .any(|it| it.waiting_for.contains(node))
    };
    for node in status.waiting_for.iter().filter(|node| !is_listed(node)) {
        println!(
            "{node} may have erased messages in its former replicas. It clears its disk when it runs; if it is lost, remove it and destroy its disk"
        );
    }
    if status.partitions.is_empty() {
        if status.waiting_for.is_empty() {
            println!("no erased message is on a disk");
        }
        return;
    }
    let mut table = Table::new(&["PARTITION", "PENDING", "OLDEST", "WAITING FOR"]);
    for it in &status.partitions {
        let nodes = match it.waiting_for.is_empty() {
            true if it.only_old_history => "the pass over old history".to_owned(),
            true => "the next batch".to_owned(),
            false => it.waiting_for.join(", "),
        };
        table.row([
            &it.partition,
            &it.pending,
            &last_seen(Some(it.oldest_ms)),
            &nodes,
        ]);
    }
    print!("{table}");
    let state = if status.overdue {
        "has passed"
    } else {
        "has not passed"
    };
    let old = (status.old_within_s > status.within_s)
        .then(|| format!(", or {} for old history,", seconds(status.old_within_s)));
    println!(
        "the deadline of {}{} {state}",
        seconds(status.within_s),
        old.unwrap_or_default()
    );
}

fn seconds(count: u64) -> String {
    magpie_config::format_duration(Duration::from_secs(count))
}
