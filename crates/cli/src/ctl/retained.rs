//! `ctl retained`: the retained messages of the cluster.

use anyhow::bail;
use clap::{Args, Subcommand};
use magpie_admin::api::page::Page;
use magpie_admin::api::retained::{LIMIT_MAX, PREVIEW_BYTES, Params, RetainedMessage};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::paged::Paged;
use super::table::{Table, or_dash};

/// The subcommands for retained messages.
#[derive(Args, Debug)]
pub(super) struct RetainedArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the cluster's retained messages by topic
    List {
        /// Only topics that this filter matches
        #[arg(default_value = "#", value_name = "FILTER")]
        filter: String,
        /// All topics, including those that begin with $, which # does not match
        #[arg(long, conflicts_with = "filter")]
        all: bool,
        /// Maximum number of entries
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
        /// Only topics after this one
        #[arg(long, value_name = "TOPIC")]
        after: Option<String>,
    },
    /// Show a retained message
    Show {
        /// Topic Name
        #[arg(value_name = "TOPIC")]
        topic: String,
    },
    /// Remove a retained message
    ///
    /// Exits with 1 if the message is removed, but a limit has kept that from a sink.
    Clear {
        /// Topic Name
        #[arg(value_name = "TOPIC")]
        topic: String,
    },
}

impl RetainedArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::List {
                filter,
                all,
                limit,
                after,
            } => list(
                node,
                (!all).then_some(filter),
                *limit,
                after.as_deref(),
                json,
            ),
            Command::Show { topic } => show(node, topic, json),
            Command::Clear { topic } => clear(node, topic, json),
        }
    }
}

fn list(
    node: &NodeHttp,
    filter: Option<&String>,
    limit: usize,
    after: Option<&str>,
    json: bool,
) -> anyhow::Result<()> {
    let messages = Paged::read("messages", limit, after, |page: Page<LIMIT_MAX>| {
        node.retained_messages(&Params {
            filter: filter.cloned(),
            all: filter.is_none().then_some(true),
            limit: page.limit,
            after: page.after,
            payloads: None,
        })
    })?;
    messages.print(json, table);
    Ok(())
}

fn show(node: &NodeHttp, topic: &str, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", node.retained(topic).send()?);
        return Ok(());
    }
    let details = node.retained(topic).read()?;
    println!("{}", table(std::slice::from_ref(&details.message)));
    println!("{}", details.payload_text);
    let bytes = details.message.payload_bytes;
    if bytes > PREVIEW_BYTES {
        eprintln!(
            "these are the first {PREVIEW_BYTES} of {bytes} bytes; `magpie sub -C 1 -t TOPIC` prints all"
        );
    }
    Ok(())
}

fn clear(node: &NodeHttp, topic: &str, json: bool) -> anyhow::Result<()> {
    let Some(response) = node.clear_retained(topic).send_if_found()? else {
        bail!("there is no retained message of topic \"{topic}\"");
    };
    if let Some(partly) = response.parse()? {
        bail!(partly.warning);
    }
    if json {
        println!("{:#}", json!({ "cleared": topic }));
    } else {
        println!("the retained message of {topic} is removed");
    }
    Ok(())
}

fn table(messages: &[RetainedMessage]) -> Table {
    let mut table = Table::new(&["TOPIC", "PUBLISHER", "QOS", "BYTES", "EXPIRY"]);
    for message in messages {
        let expiry = or_dash(message.expiry_s.map(|seconds| format!("{seconds} s")));
        table.row([
            &message.topic,
            &message.publisher,
            &message.qos,
            &message.payload_bytes,
            &expiry,
        ]);
    }
    table
}
