//! `ctl dead-letters`: the messages that a sink or a share group has given up.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use magpie_admin::api::dead_letters::{LIMIT_MAX, Letter, ListParams, TakeParams, Taken};
use magpie_admin::api::page::Page;
use magpie_admin_client::{Call, NodeHttp};
use serde_json::json;

use super::paged::Paged;
use super::question::{can_be_asked, confirm};
use super::sessions::last_seen;
use super::table::Table;

/// A sink's retry ends with a request to its receiver, whose timeout may be two minutes.
const TAKEN_WITHIN: Duration = Duration::from_secs(150);
const PAYLOAD_CHARS_MAX: usize = 40;

/// The command for dead letters to run.
#[derive(Args, Debug)]
pub(super) struct DeadLettersArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Owner {
    /// The name of a sink
    #[arg(long, value_name = "NAME")]
    sink: Option<String>,
    /// A shared subscription, such as '$share/workers/jobs/#'
    #[arg(long, value_name = "SUBSCRIPTION")]
    share: Option<String>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the dead letters with their reasons
    List {
        #[command(flatten)]
        owner: Owner,
        /// The most letters to list
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
        /// Begin at the `next` that --json has shown
        #[arg(long, value_name = "NEXT")]
        after: Option<String>,
    },
    /// Deliver dead letters again, each once; they keep their ids, and arrive at QoS 1 and out of order
    Retry {
        #[command(flatten)]
        owner: Owner,
        /// Only the letter of this message; for a sink, it must be the oldest
        #[arg(long)]
        id: Option<String>,
        /// For a sink: delete the letters that are rejected again, up to 100 in a row, and do not stop at the first
        #[arg(long, conflicts_with = "share")]
        drop_failed: bool,
    },
    /// Delete dead letters; on a terminal, the command asks before it deletes all
    Drop {
        #[command(flatten)]
        owner: Owner,
        /// Only the letter of this message; for a sink, it must be the oldest
        #[arg(long)]
        id: Option<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

impl DeadLettersArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let node = &node.within(TAKEN_WITHIN);
        match &self.command {
            Command::List {
                owner,
                limit,
                after,
            } => {
                let request = |Page::<LIMIT_MAX> { limit, after }| {
                    node.dead_letters(&ListParams {
                        sink: owner.sink.clone(),
                        share: owner.share.clone(),
                        limit,
                        after,
                    })
                };
                let letters = Paged::read("letters", *limit, after.as_deref(), request)?;
                letters.print(json, table);
                letters.warning.map_or(Ok(()), |it| bail!(it))
            }
            Command::Retry {
                owner,
                id,
                drop_failed,
            } => {
                let params = TakeParams {
                    drop_failed: drop_failed.then_some(true),
                    ..owner.params(id.as_deref())
                };
                take(params, json, |it| node.retry_dead_letters(it))
            }
            Command::Drop { owner, id, yes } => {
                if id.is_none() && !yes && can_be_asked() {
                    confirm("This deletes all of these dead letters for good. Continue?")?;
                }
                take(owner.params(id.as_deref()), json, |it| {
                    node.drop_dead_letters(it)
                })
            }
        }
    }
}

impl Owner {
    fn params(&self, id: Option<&str>) -> TakeParams {
        TakeParams {
            sink: self.sink.clone(),
            share: self.share.clone(),
            id: id.map(str::to_owned),
            drop_failed: None,
            after: None,
        }
    }
}

/// Repeats a request until it has taken all letters.
fn take(
    mut params: TakeParams,
    json: bool,
    request: impl Fn(&TakeParams) -> Call<Taken>,
) -> anyhow::Result<()> {
    let mut all = Taken::default();
    let summary = |all: &Taken| {
        format!(
            "dead letters: {} retried, {} dropped",
            all.retried, all.dropped
        )
    };
    loop {
        let mut taken = request(&params).read();
        if params.after.is_some() {
            taken = taken.with_context(|| summary(&all));
        }
        let taken = taken?;
        all.retried += taken.retried;
        all.dropped += taken.dropped;
        all.failure = taken.failure;
        all.warning = taken.warning;
        params.after = taken.next;
        if params.after.is_none() {
            break;
        }
    }
    if json {
        println!("{:#}", json!(all));
    } else {
        println!("{}", summary(&all));
    }
    if let Some(failure) = all.failure.or(all.warning) {
        bail!(failure);
    }
    Ok(())
}

fn table(letters: &[Letter]) -> Table {
    let mut table = Table::new(&["ID", "TOPIC", "FAILED", "PAYLOAD", "REASON"]);
    for letter in letters {
        let payload = letter.payload.as_deref().unwrap_or_default();
        let mut shown = String::from_iter(payload.chars().take(PAYLOAD_CHARS_MAX));
        if (shown.len() as u64) < letter.payload_bytes {
            shown += &format!("... ({} bytes)", letter.payload_bytes);
        }
        let failed = last_seen(Some(letter.failed_ms));
        table.row([&letter.id, &letter.topic, &failed, &shown, &letter.reason]);
    }
    table
}
