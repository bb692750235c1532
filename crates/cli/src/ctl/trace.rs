//! `ctl trace`.

use std::fmt::Write as _;
use std::io::{BufRead as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use magpie_admin::api::trace::{Params, TraceEvent, TraceLine};
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use magpie_client::reason_in_words;
use magpie_codec::ReasonCode;

use super::unseen::visible;

/// Added to the duration of the trace, for the last lines to arrive.
const GRACE: Duration = Duration::from_secs(15);

/// The arguments of `trace`.
#[derive(Args, Debug)]
#[group(id = "traced", required = true, multiple = true, args = ["client", "user", "topic"])]
pub(super) struct TraceArgs {
    /// Client Identifier
    #[arg(long, value_name = "ID")]
    client: Option<String>,
    /// User name, for all its clients
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Topic Filter; with --client or --user, only their packets for these topics
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Duration, up to an hour
    #[arg(long = "for", value_name = "TIME", default_value = "2m", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Show the beginning of each payload, too
    #[arg(long)]
    payload: bool,
}

impl TraceArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let seconds = self.duration.as_secs();
        if seconds == 0 {
            bail!("--for: a trace takes at least a second");
        }
        let trace = node.within(self.duration + GRACE).trace(&Params {
            client: self.client.clone(),
            user: self.user.clone(),
            topic: self.topic.clone(),
            payload: self.payload,
            seconds: Some(seconds),
        });
        let lines = trace.stream().map_err(|(error, _)| error)?;
        let mut out = std::io::stdout().lock();
        if !json {
            eprintln!("tracing on all nodes for {seconds} s; Ctrl-C ends it");
        }
        for line in lines.lines() {
            let line = line.context("the node has closed the connection: it has stopped, or no longer accepts this token or key")?;
            let written = if json {
                writeln!(out, "{}", escape(&line))
            } else {
                let line: TraceLine = serde_json::from_str(&line)
                    .context("the node sent a response of an incompatible version")?;
                writeln!(out, "{}", escape(&line_text(&line)))
            };
            // The reader of the output has exited.
            if written.and_then(|()| out.flush()).is_err() {
                break;
            }
        }
        Ok(())
    }
}

fn line_text(line: &TraceLine) -> String {
    match line {
        TraceLine::Unresponsive { missing } if missing.is_empty() => {
            "-- all nodes respond again".to_owned()
        }
        TraceLine::Unresponsive { missing } => {
            let nodes = missing.iter().map(|it| format!("{} {}", it.node, it.error));
            format!(
                "-- events are missing: {}",
                nodes.collect::<Vec<_>>().join("; ")
            )
        }
        TraceLine::LeftOut { node, left_out } => {
            format!("-- {node}: {left_out} events left out, too many to report")
        }
        TraceLine::Event { node, event } => event_text(node, event),
    }
}

fn event_text(node: &str, event: &TraceEvent) -> String {
    let mut text = format!(
        "{}  {node}  {}  {}",
        time(event.at_ms),
        visible(&event.client),
        event.event
    );
    for word in event
        .packet
        .iter()
        .chain(&event.topic)
        .chain(&event.filters)
    {
        text += &format!(" {}", visible(word));
    }
    let details = details(event);
    if !details.is_empty() {
        text += &format!(" ({})", details.join(", "));
    }
    if let Some(payload) = &event.payload {
        text += &format!(": {payload}");
    }
    text
}

fn details(event: &TraceEvent) -> Vec<String> {
    let mut details = Vec::new();
    details.extend(event.why.clone());
    details.extend(event.reasons.iter().map(|code| {
        let words = ReasonCode::from_u8(*code).map_or("unknown reason", reason_in_words);
        format!("0x{code:02X} {words}")
    }));
    details.extend(event.qos.map(|qos| format!("QoS {qos}")));
    details.extend(event.retain.then(|| String::from("retain")));
    details.extend(event.dup.then(|| String::from("dup")));
    details.extend(event.packet_id.map(|id| format!("id {id}")));
    details.extend(event.bytes.map(|bytes| format!("{bytes} bytes")));
    details.extend(event.remote.as_ref().map(|remote| format!("from {remote}")));
    details
}

/// The time of day in UTC.
fn time(at_ms: u64) -> String {
    let (seconds, ms) = (at_ms / 1000 % 86_400, at_ms % 1000);
    let mut time = String::new();
    let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
    write!(time, "{hours:02}:{minutes:02}:{:02}.{ms:03}Z", seconds % 60)
        .expect("writing to a String cannot fail");
    time
}
