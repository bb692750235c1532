//! `ctl explain`: why a user may or may not publish, subscribe or read history.

use clap::Args;
use magpie_admin::api::explain::{Explanation, Params};
use magpie_admin_client::NodeHttp;

use super::paged::check_quorum;
use super::{acl, membership};

/// The request to check.
#[derive(Args, Debug)]
pub(super) struct ExplainArgs {
    /// The action to check
    #[arg(value_parser = ["publish", "subscribe", "history"])]
    action: String,
    /// User name; `-` for a client without one
    user: String,
    /// Topic, or the filter of a subscription
    topic: String,
    /// Client id, for rules that depend on it
    #[arg(long, value_name = "ID")]
    client: Option<String>,
}

impl ExplainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let query = Params {
            action: serde_json::from_value(self.action.as_str().into())?,
            topic: self.topic.clone(),
            user: (self.user != "-").then(|| self.user.clone()),
            client: self.client.clone(),
        };
        let answer = node.explain(&query).send()?;
        if json {
            println!("{answer}");
            return check_quorum(node, false);
        }
        let Explanation {
            allowed,
            why,
            rules,
            memberships,
        } = answer.parse()?;
        println!("{}: {why}", if allowed { "allowed" } else { "refused" });
        if !rules.is_empty() {
            print!("{}", acl::table(&rules));
        }
        if !memberships.is_empty() {
            print!("{}", membership::table(&memberships));
        }
        check_quorum(node, false)
    }
}
