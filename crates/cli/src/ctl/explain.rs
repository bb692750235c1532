//! `ctl explain`: why a user may or may not publish, subscribe or read history.

use clap::{Args, ValueEnum};
use magpie_admin::api::explain::Explanation;
use magpie_admin_client::{NodeHttp, segment};
use serde_json::Value;

use super::{acl, membership};

/// The request to check.
#[derive(Args, Debug)]
pub(super) struct ExplainArgs {
    /// The action to check
    action: Action,
    /// User name; `-` for a client without one
    user: String,
    /// Topic, or the filter of a subscription
    topic: String,
    /// Client id, for rules that depend on it
    #[arg(long, value_name = "ID")]
    client: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Publish,
    Subscribe,
    History,
}

impl ExplainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let action = match self.action {
            Action::Publish => "publish",
            Action::Subscribe => "subscribe",
            Action::History => "history",
        };
        let mut path = format!("/explain?action={action}&topic={}", segment(&self.topic));
        if self.user != "-" {
            path += &format!("&user={}", segment(&self.user));
        }
        if let Some(client) = &self.client {
            path += &format!("&client={}", segment(client));
        }
        let answer: Value = node.get(&path)?;
        if json {
            println!("{answer:#}");
            return Ok(());
        }
        let Explanation {
            allowed,
            why,
            rules,
            memberships,
        } = serde_json::from_value(answer)?;
        println!("{}: {why}", if allowed { "allowed" } else { "refused" });
        if !rules.is_empty() {
            print!("{}", acl::table(&rules));
        }
        if !memberships.is_empty() {
            print!("{}", membership::table(&memberships));
        }
        Ok(())
    }
}
