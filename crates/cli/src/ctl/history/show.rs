//! `ctl history show`: the stored messages of a topic.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::messages::Params;
use magpie_admin_client::NodeHttp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ctl::sessions::last_seen;
use crate::ctl::table::Table;

/// The most messages that the API returns at once.
const PAGE_MAX: u32 = 1000;
/// The table shows this many characters of a payload.
const PAYLOAD_CHARS_MAX: usize = 200;

/// The topic, and where to start.
#[derive(Args, Debug)]
pub(super) struct ShowArgs {
    /// Topic Name, without wildcards
    topic: String,
    /// The most messages to show
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
    /// Only messages before this id, the newest first
    #[arg(long, value_name = "ID", conflicts_with_all = ["after", "from"])]
    before: Option<String>,
    /// Only messages after this id, the oldest first
    #[arg(long, value_name = "ID")]
    after: Option<String>,
    /// Only messages from this time on, the oldest first; such as 2026-01-31T12:00:00Z, or Unix milliseconds
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// Leave out reactions and other quiet messages; edits, deletes and notices of erasures stay
    #[arg(long)]
    without_quiet: bool,
    /// Only messages with this user property; edits, deletes and notices of erasures stay
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_property)]
    property: Option<(String, String)>,
}

/// A page of `GET /messages/{topic}`. The messages stay JSON, so that `--json` prints all their fields.
#[derive(Default, Serialize, Deserialize)]
struct Page {
    messages: Vec<Value>,
    next: Option<String>,
    complete_from_ms: u64,
    gap: bool,
}

impl ShowArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        if self.topic.is_empty() {
            bail!("the topic is empty");
        }
        let page = self.read(node)?;
        if json {
            println!("{:#}", serde_json::to_value(&page)?);
            return Ok(());
        }
        if page.gap {
            let since = last_seen(Some(page.complete_from_ms));
            eprintln!("magpie: warning: messages before {since} may be missing from history");
        }
        let mut table = Table::new(&["ID", "TIME", "SENDER", "PAYLOAD"]);
        for message in &page.messages {
            table.row([
                &message["id"].as_str().unwrap_or("-"),
                &last_seen(message["published_ms"].as_u64()),
                &message["sender"].as_str().unwrap_or("-"),
                &payload(message),
            ]);
        }
        print!("{table}");
        if let Some(next) = page.next {
            let flag = if self.is_forward() { "after" } else { "before" };
            let next = magpie_audit::escape(&next);
            println!("there are more; --{flag} {next} shows them");
        }
        Ok(())
    }

    /// Whether the oldest messages come first, so that `after` takes `next`.
    const fn is_forward(&self) -> bool {
        self.after.is_some() || self.from.is_some()
    }

    /// Joins pages until the limit is reached. A page may be short although more follow.
    fn read(&self, node: &NodeHttp) -> anyhow::Result<Page> {
        let mut all = Page {
            next: self.before.clone().or_else(|| self.after.clone()),
            ..Page::default()
        };
        loop {
            let query = Params {
                limit: Some((self.limit - all.messages.len() as u32).min(PAGE_MAX)),
                before: all.next.clone().filter(|_| !self.is_forward()),
                after: all.next.clone().filter(|_| self.is_forward()),
                from: self.from.clone(),
                amends_upto: None,
                without_quiet: self.without_quiet.then_some(true),
                without_superseded: None,
                property_name: self.property.as_ref().map(|it| it.0.clone()),
                property_value: self.property.as_ref().map(|it| it.1.clone()),
            };
            let page: Page = node.messages(&self.topic, &query).read_as()?;
            all.messages.extend(page.messages);
            all.gap |= page.gap;
            (all.next, all.complete_from_ms) = (page.next, page.complete_from_ms);
            if all.next.is_none() || all.messages.len() >= self.limit as usize {
                return Ok(all);
            }
        }
    }
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The start of a payload. The table escapes it.
fn payload(message: &Value) -> String {
    let (label, text) = match message["payload_base64"].as_str() {
        Some(encoded) => ("(Base64) ", encoded),
        None => ("", message["payload"].as_str().unwrap_or_default()),
    };
    let amends = ["edits", "deletes"]
        .into_iter()
        .find_map(|kind| Some(format!("({kind} {}) ", message[kind].as_str()?)));
    let label = amends.unwrap_or_default() + label;
    match text.char_indices().nth(PAYLOAD_CHARS_MAX) {
        Some((end, _)) => format!("{label}{}... (--json shows all)", &text[..end]),
        None if text.is_empty() => label.trim_end().to_owned(),
        None => format!("{label}{text}"),
    }
}
