//! `ctl explain`: why a user may or may not publish, subscribe or read history, or lacks a message.

use clap::Args;
use magpie_admin::api::explain::{Explanation, MessageExplanation, MessageParams, Params};
use magpie_admin_client::NodeHttp;

use super::paged::check_quorum;
use super::{acl, membership};

/// The request to check.
#[derive(Args, Debug)]
pub(super) struct ExplainArgs {
    /// The action to check, or `message` for the reasons why the user has or lacks a message
    #[arg(value_parser = ["publish", "subscribe", "history", "message"])]
    action: String,
    /// User name; `-` for a client without one
    user: String,
    /// Topic, or the filter of a subscription
    topic: String,
    /// With `message`: the message id
    #[arg(required_if_eq("action", "message"))]
    id: Option<String>,
    /// Client id, for rules that depend on it
    #[arg(long, value_name = "ID", conflicts_with = "id")]
    client: Option<String>,
}

impl ExplainArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        if let Some(id) = &self.id {
            anyhow::ensure!(
                self.action == "message",
                "only `magpie ctl explain message` takes a message id"
            );
            return self.explain_message(node, id, json);
        }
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

    fn explain_message(&self, node: &NodeHttp, id: &str, json: bool) -> anyhow::Result<()> {
        let query = MessageParams {
            user: self.user.clone(),
            topic: self.topic.clone(),
            id: id.to_owned(),
        };
        let answer = node.explain_message(&query).send()?;
        if json {
            println!("{answer}");
            return Ok(());
        }
        let explained: MessageExplanation = answer.parse()?;
        for (finding, why) in explained.findings.iter().zip(&explained.why) {
            println!("{finding}: {why}");
        }
        let is_received = explained
            .findings
            .iter()
            .any(|it| it == "delivered" || it == "read");
        println!(
            "{}",
            match (explained.in_history, is_received) {
                (false, _) => "The message is not in the user's history.",
                (true, true) => "The message is in the user's history.",
                (true, false) =>
                    "The message is in the user's history. No device has reported its reception.",
            }
        );
        if explained.devices.is_empty() {
            println!("No device of the user is connected or has a persistent session.");
        }
        for device in &explained.devices {
            let state = if device.connected {
                "online"
            } else {
                "offline"
            };
            let loss = device.messages_lost.filter(|it| *it);
            let loss = loss.map_or("", |_| ", and its session has lost queued messages");
            println!("The device {:?} is {state}{loss}.", device.client);
        }
        Ok(())
    }
}
