//! `ctl sink`: the webhooks, Kafka topics and MQTT brokers that receive messages.

mod options;

use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use clap::{ArgGroup, Args, Subcommand};
use magpie_admin::api::sinks::{BlockingMessage, Sink, SinkPreview, SinkSettings, Skip};
use magpie_admin_client::{Answer, NodeHttp};
use magpie_audit::escape;
use serde_json::json;

use super::history::warn;
use super::question::{can_be_asked, confirm, confirming};
use super::sessions::last_seen;
use super::table::Table;
use super::unseen::joined;
use options::{Options, Setting};

/// Covers the test of the destination, and the wait for all partitions.
const CHANGE_WITHIN: Duration = Duration::from_secs(40);
const BLOCKING_SHOWN_MAX: usize = 8;

/// The sink command to run.
#[derive(Args, Debug)]
pub(super) struct SinkArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Send the QoS 1 and 2 messages of topic filters to a webhook, to Kafka or to another MQTT broker; the node tries the destination first
    #[command(group(ArgGroup::new("destination").args(["url", "url_file"]).required(true)))]
    Add {
        /// The name of the sink in lists, metrics and the audit log
        name: String,
        /// Topic filter of its messages; may be repeated
        #[arg(long = "filter", value_name = "FILTER", required = true)]
        filters: Vec<String>,
        /// The first message: now, all of history, or a time in history such as 2026-01-31T12:00:00Z
        #[arg(long, value_name = "now|all|TIME", default_value = "now")]
        from: String,
        /// The topic for messages that the receiver rejects; by default $events/dead-letters/NAME
        #[arg(long, value_name = "TOPIC")]
        dead_letter_topic: Option<String>,
        #[command(flatten)]
        options: Options,
    },
    /// Change the secrets, the destination, the condition, the template, the budget or --qos0 of a sink; the other settings and its backlog stay
    ///
    /// To rotate a secret, set a file with the old and the new one, switch the receiver to the new one, and then set a file with only that.
    Set {
        /// The name of the sink
        name: String,
        #[command(flatten)]
        options: Options,
        /// Remove these settings
        #[arg(long, value_name = "SETTING", value_delimiter = ',')]
        clear: Vec<Setting>,
        /// Send the stored secrets, headers and logins to a new host too, without asking
        #[arg(short, long)]
        yes: bool,
    },
    /// List the sinks with their lag and last error
    List,
    /// Stop sending; the sink collects messages within its budget
    Pause {
        /// The name of the sink
        name: String,
    },
    /// Resume a sink that is paused or suspended, and end the alarm about the messages that it has missed
    Resume {
        /// The name of the sink
        name: String,
    },
    /// Give up a message that blocks a sink, as a dead letter
    Skip {
        /// The name of the sink
        name: String,
        /// The id of the message, as `sink list` shows it
        message_id: String,
    },
    /// Remove a sink, and delete its backlog and its dead letters; on a terminal, the command asks first
    Remove {
        /// The name of the sink
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

impl SinkArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let node = &node.within(CHANGE_WITHIN);
        let (name, outcome) = match &self.command {
            Command::Add {
                name,
                filters,
                from,
                dead_letter_topic,
                options,
            } => {
                let settings = SinkSettings {
                    filters: Some(filters.clone()),
                    from: Some(from.clone()),
                    dead_letter_topic: dead_letter_topic.clone(),
                    ..options.settings(&[])?
                };
                return print(&node.add_sink(name, &settings).send()?, json);
            }
            Command::Set {
                name,
                options,
                clear,
                yes,
            } => {
                let settings = options.settings(clear)?;
                let sink = confirming(*yes, |it| node.set_sink(name, it, &settings).send())?;
                return print(&sink, json);
            }
            Command::List => return list(node, json),
            Command::Pause { name } => {
                node.pause_sink(name).send()?;
                (name, "paused")
            }
            Command::Resume { name } => {
                node.resume_sink(name).send()?;
                (name, "resumed")
            }
            Command::Skip { name, message_id } => return skip(node, name, message_id, json),
            Command::Remove { name, yes } => {
                remove(node, name, *yes)?;
                (name, "removed")
            }
        };
        match json {
            true => println!("{:#}", json!({ outcome: name })),
            false => println!("the sink {name} is {outcome}"),
        }
        Ok(())
    }
}

/// Prints a sink that was added or changed.
fn print(response: &Answer<Sink>, json: bool) -> anyhow::Result<()> {
    let sink = response.parse()?;
    warn(&sink.name, &sink.warnings);
    if json {
        println!("{response}");
        return Ok(());
    }
    let signed = match sink.secret_count {
        0 => "",
        1 => ", signed with one secret",
        _ => ", signed with two secrets",
    };
    let (levels, skipped) = if sink.qos0 {
        ("0, 1 and 2", "the QoS 1 and 2 messages of")
    } else {
        ("1 and 2", "QoS 0 messages and")
    };
    println!(
        "the sink {} sends the QoS {levels} messages of {} to {}{signed}; its backlog may take {}\nit skips {skipped} the topics in direct_filters; `magpie ctl sink list` counts them",
        sink.name,
        joined(&sink.filters),
        escape(&sink.url),
        ByteSize(sink.bytes_max)
    );
    print_notes(&sink);
    sink.preview.iter().for_each(|it| print_preview(it, &sink));
    Ok(())
}

fn print_preview(preview: &SinkPreview, sink: &Sink) {
    let (topic, payload) = (escape(&preview.topic), printable(&preview.payload));
    println!("for a sample message on {topic} with the payload {payload}");
    match preview.holds.filter(|_| sink.condition.is_some()) {
        Some(true) => println!("  the condition holds"),
        Some(false) => println!("  the condition does not hold, so the message is left out"),
        None => {}
    }
    if let Some(line) = &preview.line {
        println!("  the line is {}", printable(line));
    }
    if let Some(error) = &preview.error {
        println!("  it becomes a dead letter, because {error}; try a real payload with --sample");
    }
}

/// Keeps the backslashes of a line, so that it can be compared with the receiver's format.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn list(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", node.sinks().send()?);
        return Ok(());
    }
    let sinks = node.sinks().read()?.sinks;
    let mut table = Table::new(&[
        "NAME",
        "STATE",
        "FILTERS",
        "URL",
        "LAG",
        "LAG SECONDS",
        "BACKLOG",
        "DELIVERED",
        "DEAD LETTERS",
        "MISSED",
        "SKIPPED",
        "FILTERED",
        "EXPIRED",
        "LAST ERROR",
    ]);
    for sink in &sinks {
        warn(&sink.name, &sink.warnings);
        let error = sink.last_error.as_ref();
        let error = error.map(|error| format!("{} {error}", last_seen(sink.last_error_ms)));
        let (backlog, budget) = (ByteSize(sink.backlog_bytes), ByteSize(sink.bytes_max));
        table.row([
            &sink.name,
            &sink.state,
            &joined(&sink.filters),
            &sink.url,
            &sink.lag_messages,
            &(sink.lag_ms / 1000),
            &format!("{backlog} of {budget}"),
            &sink.delivered,
            &sink.dead_letters,
            &sink.missed,
            &sink.skipped,
            &sink.filtered,
            &sink.expired,
            &error.as_deref().unwrap_or("-"),
        ]);
    }
    print!("{table}");
    sinks.iter().for_each(print_notes);
    Ok(())
}

/// Explains what the figures and the state do not.
fn print_notes(sink: &Sink) {
    let name = &sink.name;
    if let Some(reason) = &sink.pause_reason {
        let reason = escape(reason);
        println!("{name} is paused until `magpie ctl sink resume {name}`: {reason}");
    }
    if sink.refused && sink.pause_reason.is_none() {
        println!("{name} is refused by its receiver, and keeps retrying");
    }
    for BlockingMessage {
        id, topic, error, ..
    } in sink.blocking.iter().take(BLOCKING_SHOWN_MAX)
    {
        println!(
            "{name} waits for message {id} on topic {}: {}. If the receiver will never take it, run `magpie ctl sink skip {name} {id}`",
            escape(topic),
            escape(error)
        );
    }
    if let more @ 1.. = sink.blocking.len().saturating_sub(BLOCKING_SHOWN_MAX) {
        println!("{name} waits for {more} more messages in other partitions, which --json shows");
    }
    if sink.qos0 {
        println!("{name} also gets QoS 0 messages, which are stored at most once");
    }
    if let Some(condition) = &sink.condition {
        println!(
            "{name} sends only the messages where {}",
            printable(condition)
        );
    }
    if sink.body.is_some() && !sink.body_deletes {
        println!(
            "deletes and erasures do not reach the receiver of {name}, because its template has no --body-deletes"
        );
    }
    if sink.expired > 0 {
        println!(
            "{name} has left out {} messages that expired or were erased before it could send them",
            sink.expired
        );
    }
    if let Some(rate) = sink.rate {
        println!("{name} sends at most {rate} messages a second on each connection");
    }
    if let Some(senders @ 2..) = sink.pause_senders {
        println!("{name} pauses for rejections only if they concern {senders} senders");
    }
    if sink.skipped > 0 {
        println!(
            "{name} has skipped {} matching messages, because they had QoS 0 or a topic in direct_filters",
            sink.skipped
        );
    }
    if sink.suspended {
        println!(
            "{name} has used up its budget, and misses new messages until its backlog has halved: repair the receiver, or raise --bytes"
        );
    }
    if let Some((from_ms, to_ms)) = sink.gap_from_ms.zip(sink.gap_to_ms) {
        let [from, to] = [from_ms, to_ms].map(|it| last_seen(Some(it)));
        println!(
            "{name} has missed messages between {from} and {to}; `magpie ctl sink resume {name}` ends the alarm"
        );
    }
    if sink.dead_letters_kept > 0 {
        let rest = if sink.dead_letters_full {
            ", and has no space for more"
        } else {
            ""
        };
        println!(
            "{name} keeps {} dead letters{rest}: see `magpie ctl dead-letters list --sink {name}`",
            sink.dead_letters_kept
        );
    }
    if sink.reading_history {
        println!("{name} is sending history, which its lag does not count");
    }
    if !sink.complete {
        println!("the figures of {name} are too low, because a partition did not respond");
    }
}

fn skip(node: &NodeHttp, name: &str, message_id: &str, json: bool) -> anyhow::Result<()> {
    let skip = Skip {
        message_id: message_id.to_owned(),
    };
    node.skip_message(name, &skip).send()?;
    match json {
        true => println!("{:#}", json!({ "sink": name, "skipped": message_id })),
        false => {
            println!("message {message_id} is a dead letter now, and the sink {name} continues")
        }
    }
    Ok(())
}

fn remove(node: &NodeHttp, name: &str, yes: bool) -> anyhow::Result<()> {
    let absent = || anyhow!("there is no sink \"{name}\"; magpie ctl sink list shows the sinks");
    if !yes && can_be_asked() {
        let mut sinks = node.sinks().read()?.sinks.into_iter();
        let sink = sinks.find(|sink| sink.name == name).ok_or_else(absent)?;
        confirm(&format!(
            "This deletes the sink {name} with its secrets, its {} dead letters and its backlog of {}{} undelivered messages. Continue?",
            sink.dead_letters_kept,
            if sink.complete { "" } else { "at least " },
            sink.lag_messages
        ))?;
    }
    node.remove_sink(name).send_if_found()?.ok_or_else(absent)?;
    Ok(())
}
