//! `ctl history`: the history rules, and the stored messages of a topic.

mod show;

use std::time::Duration;

use anyhow::{anyhow, bail};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use magpie_admin::api::history_rules::{HistoryLimits, HistoryRule, SetParams};
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use serde_json::json;

use super::question::{can_be_asked, confirm, confirming};
use super::sessions::last_seen;
use super::table::{Table, or_dash};

/// The history command to run.
#[derive(Args, Debug)]
pub(super) struct HistoryArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Keep the QoS 1 and 2 messages of a topic filter from now on, or change the limits of its rule
    ///
    /// Lower limits delete the history beyond them; on a terminal, the command asks first.
    Set {
        /// Topic filter, such as 'chat/#'
        filter: String,
        /// How long a message is kept, such as 12h or 90d
        #[arg(long = "for", value_name = "TIME", value_parser = parse_period)]
        for_s: u64,
        /// Disk space for one copy of the history, such as 50GiB; by default 10GiB for a new rule, and unchanged for an existing one
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        bytes: Option<u64>,
        /// Make the topics chats for their members, and turn chats on; =false ends that. Unless you
        /// name them, it sets --edit-within 48h, --announce-erasures, --only-stored and a quota. In a
        /// cluster without ACL rules, it adds one, so that everything else is denied
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        chats: Option<bool>,
        /// Let senders edit and delete their messages for this long, such as 48h; 0 disables that. By default off for a new rule, and unchanged for an existing one
        #[arg(long = "edit-within", value_name = "TIME", value_parser = parse_window)]
        edit_within_s: Option<u64>,
        /// Publish a notice of each erasure, so that devices can remove their copies; =false ends that. By default off for a new rule, and unchanged for an existing one
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        announce_erasures: Option<bool>,
        /// Also keep the QoS 0 messages, each at most once; =false ends that. By default off for a
        /// new rule, and unchanged for an existing one
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        qos0: Option<bool>,
        /// How much one user may add to each partition's history per day, such as 1MiB; 0 for no
        /// limit. By default 0 for a new rule, and unchanged for an existing one
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        user_bytes_per_day: Option<u64>,
        /// Refuse the QoS 0 and the retained messages of MQTT clients; =false ends that. By default
        /// off for a new rule, and unchanged for an existing one
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        only_stored: Option<bool>,
        /// The Message Expiry Intervals that MQTT clients may use, such as 1d,7d; `any` allows all.
        /// By default `any` for a new rule, and unchanged for an existing one
        #[arg(long, value_name = "TIMES", value_parser = parse_intervals)]
        expiry_intervals: Option<Intervals>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List the history rules with the size of their history
    List,
    /// Remove a history rule, and delete its history; on a terminal, the command asks first
    Remove {
        /// Topic filter, exactly as it was set
        filter: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Show the stored messages of a topic, by default the newest first
    Show(show::ShowArgs),
}

/// A list of seconds that is one argument. Clap would take a plain `Vec` for several.
#[derive(Debug, Clone)]
struct Intervals(Vec<u32>);

impl HistoryArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Set {
                filter,
                for_s,
                bytes,
                chats,
                edit_within_s,
                announce_erasures,
                qos0,
                user_bytes_per_day,
                only_stored,
                expiry_intervals,
                yes,
            } => {
                if !yes && can_be_asked() {
                    confirm_lower_limits(node, filter, *for_s, *bytes)?;
                }
                let limits = HistoryLimits {
                    for_s: *for_s,
                    bytes_max: *bytes,
                    chats: *chats,
                    edit_within_s: *edit_within_s,
                    announce_erasures: *announce_erasures,
                    qos0: *qos0,
                    user_bytes_per_day: *user_bytes_per_day,
                    only_stored: *only_stored,
                    expiry_intervals_s: expiry_intervals.clone().map(|it| it.0),
                };
                set(node, not_empty(filter)?, &limits, *yes, json)
            }
            Command::List => list(node, json),
            Command::Remove { filter, yes } => remove(node, filter, *yes, json),
            Command::Show(args) => args.run(node, json),
        }
    }
}

fn confirm_lower_limits(
    node: &NodeHttp,
    filter: &str,
    for_s: u64,
    bytes: Option<u64>,
) -> anyhow::Result<()> {
    let is_lower = |it: &HistoryRule| for_s < it.for_s || bytes.is_some_and(|n| n < it.bytes_max);
    match find(node, filter)?.filter(is_lower) {
        Some(rule) => confirm(&format!(
            "{} is kept {} now. The lower limits delete the history beyond them permanently. Continue?",
            escape(filter),
            limits(&rule)
        )),
        None => Ok(()),
    }
}

fn set(
    node: &NodeHttp,
    filter: &str,
    body: &HistoryLimits,
    yes: bool,
    json: bool,
) -> anyhow::Result<()> {
    let response = confirming(yes, |it| {
        let (close, confirm) = (body.chats == Some(true), it.confirm);
        node.set_history_rule(filter, &SetParams { close, confirm }, body)
            .send()
    })?;
    let rule = response.parse()?;
    warn(&rule.filter, &rule.warnings);
    if json {
        println!("{response}");
        return Ok(());
    }
    let qos0 = if rule.qos0 {
        "so are QoS 0 messages, each at most once"
    } else {
        "QoS 0 messages have no history"
    };
    println!(
        "QoS 1 and 2 messages to {} are kept {}; {qos0}",
        escape(filter),
        limits(&rule)
    );
    if rule.chats {
        println!("its topics are chats: `magpie ctl membership add` adds their members");
    }
    if rule.only_stored {
        println!("the QoS 0 and retained messages of MQTT clients are refused");
    }
    if let Some(intervals) = expiry_intervals(&rule) {
        println!("MQTT clients may use only the Message Expiry Intervals {intervals}");
    }
    Ok(())
}

fn list(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", node.history_rules().send()?);
        return Ok(());
    }
    let mut table = Table::new(&[
        "FILTER",
        "FOR",
        "BUDGET",
        "SIZE",
        "COMPLETE FROM",
        "EDIT WITHIN",
        "ERASURES",
        "USER PER DAY",
        "QOS 0",
        "ONLY STORED",
        "EXPIRY INTERVALS",
        "CHATS",
    ]);
    for rule in node.history_rules().read()?.rules {
        warn(&rule.filter, &rule.warnings);
        table.row([
            &rule.filter,
            &period(rule.for_s),
            &ByteSize(rule.bytes_max),
            &or_dash(rule.bytes.map(ByteSize)),
            &last_seen(rule.complete_from_ms),
            &or_dash(edit_window(&rule)),
            &or_dash(rule.announce_erasures.then_some("announced")),
            &or_dash(quota(&rule)),
            &or_dash(rule.qos0.then_some("kept")),
            &or_dash(rule.only_stored.then_some("yes")),
            &or_dash(expiry_intervals(&rule)),
            &or_dash(rule.chats.then_some("yes")),
        ]);
    }
    print!("{table}");
    Ok(())
}

fn remove(node: &NodeHttp, filter: &str, yes: bool, json: bool) -> anyhow::Result<()> {
    let name = escape(filter);
    let absent =
        || anyhow!("there is no history rule \"{name}\"; magpie ctl history list shows the rules");
    if !yes && can_be_asked() {
        let rule = find(node, filter)?.ok_or_else(absent)?;
        let size = rule.bytes.map(|bytes| format!(" ({})", ByteSize(bytes)));
        confirm(&format!(
            "This permanently deletes the history of {name}{} on all nodes. Continue?",
            size.unwrap_or_default()
        ))?;
    }
    let filter = not_empty(filter)?;
    confirming(yes, |it| {
        node.remove_history_rule(filter, it).send_if_found()
    })?
    .ok_or_else(absent)?;
    match json {
        true => println!("{:#}", json!({ "removed": filter })),
        false => println!("the history rule {name} is removed, with its history"),
    }
    Ok(())
}

fn find(node: &NodeHttp, filter: &str) -> anyhow::Result<Option<HistoryRule>> {
    let rules = node.history_rules().read()?.rules;
    Ok(rules.into_iter().find(|rule| rule.filter == filter))
}

fn not_empty(filter: &str) -> anyhow::Result<&str> {
    if filter.is_empty() {
        bail!("the topic filter is empty");
    }
    Ok(filter)
}

/// Prints the API's warnings about `subject` on standard error.
pub(super) fn warn(subject: &str, warnings: &[String]) {
    for warning in warnings {
        eprintln!("magpie: warning: {}: {}", escape(subject), escape(warning));
    }
}

fn limits(rule: &HistoryRule) -> String {
    let budget = ByteSize(rule.bytes_max);
    let edits = edit_window(rule).map(|it| format!(", and can be edited or deleted for {it}"));
    let quota = quota(rule).map(|it| format!(" ({it} per user, day and partition)"));
    format!(
        "for {}, up to {budget}{}{}{}",
        period(rule.for_s),
        quota.unwrap_or_default(),
        edits.unwrap_or_default(),
        if rule.announce_erasures {
            ", with notices of erasures"
        } else {
            ""
        }
    )
}

fn quota(rule: &HistoryRule) -> Option<ByteSize> {
    (rule.user_bytes_per_day > 0).then_some(ByteSize(rule.user_bytes_per_day))
}

fn expiry_intervals(rule: &HistoryRule) -> Option<String> {
    let periods = Vec::from_iter(
        rule.expiry_intervals_s
            .iter()
            .map(|it| period((*it).into())),
    );
    (!periods.is_empty()).then(|| periods.join(","))
}

fn edit_window(rule: &HistoryRule) -> Option<String> {
    (rule.edit_within_s > 0).then(|| period(rule.edit_within_s))
}

/// A period in the largest unit that divides it. `humantime` would show 90 days as months, days and hours.
pub(super) fn period(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")].into_iter();
    let mut units = units.filter(|(length, _)| seconds.is_multiple_of(*length));
    let (length, unit) = units.next().unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

pub(super) fn parse_period(text: &str) -> Result<u64, String> {
    match humantime::parse_duration(text) {
        Ok(period) if period >= Duration::from_secs(1) => Ok(period.as_secs()),
        Ok(_) => Err("the shortest period is 1s".to_owned()),
        Err(error) => Err(format!("{error}; give a period such as 30min, 12h or 90d")),
    }
}

fn parse_intervals(text: &str) -> Result<Intervals, String> {
    if text.eq_ignore_ascii_case("any") {
        return Ok(Intervals(Vec::new()));
    }
    let parse = |it: &str| {
        let seconds = u32::try_from(parse_period(it.trim())?);
        seconds.map_err(|_| "the longest expiry interval is 136 years".to_owned())
    };
    text.split(',')
        .map(parse)
        .collect::<Result<_, _>>()
        .map(Intervals)
}

pub(super) fn parse_window(text: &str) -> Result<u64, String> {
    if matches!(text, "0" | "0s") {
        Ok(0)
    } else {
        parse_period(text)
    }
}

pub(super) fn parse_size(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>().map(|size| size.0);
    size.map_err(|_| "give a size such as 500MiB, 50GiB or 2TB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_shown_as_it_can_be_typed() {
        for text in ["90d", "36h", "90min", "61s"] {
            assert_eq!(parse_period(text).map(period).as_deref(), Ok(text));
        }
        for text in ["90", "0s", "500ms", "-1d", "for ever", ""] {
            assert!(parse_period(text).is_err(), "{text}");
        }
    }
}
