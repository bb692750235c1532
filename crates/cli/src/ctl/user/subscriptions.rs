//! `ctl user subscribe`, `ctl user unsubscribe`: subscriptions of all sessions of a user.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::user_subscriptions::{ChangeReport, RefusedClient, SubscriptionOptions};
use magpie_admin_client::{Answer, NodeHttp};
use magpie_audit::escape;

use crate::ctl::paged::warn_missing;

/// Subscription options. One that is left out stays unchanged.
#[derive(Args, Debug)]
pub(super) struct Options {
    /// Highest QoS of its messages; a new subscription has 1 if left out
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: Option<u8>,
    /// Whether the client's own messages are left out
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    no_local: Option<bool>,
    /// Whether messages keep the RETAIN flag that they were published with
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    retain_as_published: Option<bool>,
}

pub(super) fn subscribe(
    node: &NodeHttp,
    name: &str,
    filter: &str,
    options: &Options,
    json: bool,
) -> anyhow::Result<()> {
    let options = SubscriptionOptions {
        qos: options.qos,
        no_local: options.no_local,
        retain_as_published: options.retain_as_published,
    };
    let response = node.subscribe_user(name, filter, &options).send()?;
    if filter.starts_with("$queue/") && !json {
        eprintln!(
            "magpie: warning: {filter} joins no share group, and matches only literal topics: each member has to subscribe itself"
        );
    }
    print(&response, json, |changed, unchanged| {
        format!("{changed} sessions of {name} are subscribed to {filter}; {unchanged} were before")
    })
}

pub(super) fn unsubscribe(
    node: &NodeHttp,
    name: &str,
    filter: &str,
    json: bool,
) -> anyhow::Result<()> {
    let response = node.unsubscribe_user(name, filter).send()?;
    print(&response, json, |changed, unchanged| {
        format!(
            "{changed} sessions of {name} are not subscribed to {filter} any more; {unchanged} were not before"
        )
    })
}

fn print(
    response: &Answer<ChangeReport>,
    json: bool,
    sentence: impl FnOnce(usize, usize) -> String,
) -> anyhow::Result<()> {
    let report = response.parse()?;
    if json {
        println!("{response}");
    } else {
        println!("{}", sentence(report.changed.len(), report.unchanged.len()));
    }
    report.missing.iter().for_each(warn_missing);
    for RefusedClient { client, error } in &report.refused {
        eprintln!("magpie: {}: {}", escape(client), escape(error));
    }
    if !report.missing.is_empty() || !report.refused.is_empty() {
        bail!("not all sessions were changed; the changes made so far stay, and retrying is safe");
    }
    Ok(())
}
