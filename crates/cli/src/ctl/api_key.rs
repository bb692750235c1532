//! `ctl api-key`: named credentials for the HTTP API, each with a scope.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::builder::PossibleValue;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use magpie_admin::api::api_keys::{ApiKey, NewApiKey};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::paged::{Paged, check_quorum};
use super::question::confirming;
use super::table::Table;
use super::unseen::joined;

/// The subcommands for API keys.
#[derive(Args, Debug)]
pub(super) struct ApiKeyArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add an API key, and print its secret; it cannot be shown again
    Add {
        /// The name of the key in lists and in the audit log
        name: String,
        /// The permissions of the key
        #[arg(long, value_parser = scopes())]
        scope: String,
        /// Limit a key of the scope publish to this topic filter; may be repeated
        #[arg(long = "topic", value_name = "FILTER")]
        topics: Vec<String>,
        /// Lifetime, such as 12h or 90d; by default the key does not expire
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        period: Option<Duration>,
    },
    /// Revoke an API key on all nodes
    Remove {
        /// The name of the key
        name: String,
        /// Remove the last key even if the node then serves its own machine without a credential
        #[arg(short, long)]
        yes: bool,
    },
    /// List the API keys, without their secrets
    List,
}

fn scopes() -> [PossibleValue; 5] {
    [
        (
            "read",
            "Monitoring and the dashboard; no payloads and no changes",
        ),
        ("publish", "Publishing"),
        (
            "backend",
            "Publishing, and users' devices, subscriptions and memberships",
        ),
        (
            "backup",
            "Taking backups, which contain all data, and exporting erasures",
        ),
        ("admin", "Everything"),
    ]
    .map(|(name, help)| PossibleValue::new(name).help(help))
}

impl ApiKeyArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add {
                name,
                scope,
                topics,
                period,
            } => {
                let key = NewApiKey {
                    name: name.clone(),
                    scope: scope.clone(),
                    topics: topics.clone(),
                    for_s: period.map(|period| period.as_secs().max(1)),
                    expires_ms: None,
                };
                let added = node.add_api_key(&key).send()?;
                let secret = added.json["key"].as_str().with_context(|| {
                    format!("the response was cut off: remove the key \"{name}\" and add it again")
                })?;
                if json {
                    println!("{added}");
                } else {
                    // Only the secret goes to standard output, so that it can be redirected to a file.
                    eprintln!("added the API key {name}; store it now, it cannot be shown again");
                    println!("{secret}");
                }
            }
            Command::Remove { name, yes } => {
                if confirming(*yes, |it| node.remove_api_key(name, it).send_if_found())?.is_none() {
                    bail!("there is no API key \"{name}\"");
                }
                match json {
                    true => println!("{:#}", json!({ "removed": name })),
                    false => println!("the API key {name} is revoked"),
                }
            }
            Command::List => {
                let all = magpie_access::API_KEYS_MAX;
                let keys = Paged::<ApiKey>::read("keys", all, None, |page| node.api_keys(&page))?;
                keys.print(json, |keys| {
                    let mut table = Table::new(&["NAME", "SCOPE", "TOPICS", "CREATED", "EXPIRES"]);
                    for key in keys {
                        let topics = match key.topics.is_empty() {
                            true => String::from("-"),
                            false => joined(&key.topics),
                        };
                        let expires = match key.expires_ms {
                            None => String::from("never"),
                            Some(_) if key.expired => String::from("expired"),
                            Some(end) => time(end),
                        };
                        let created = time(key.created_ms);
                        table.row([&key.name, &key.scope, &topics, &created, &expires]);
                    }
                    table
                });
                check_quorum(node, keys.rows().is_empty())?;
            }
        }
        Ok(())
    }
}

/// In UTC, to the second.
fn time(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let time = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    format!("{time:.0}")
}
