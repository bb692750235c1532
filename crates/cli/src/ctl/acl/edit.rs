//! `ctl acl edit`: replaces a rule in one commit.

use anyhow::Context as _;
use clap::Args;
use magpie_access::RuleId;
use magpie_admin::api::acl::NewRule;
use magpie_admin_client::NodeHttp;

use super::foresight::addition;
use super::{ACTIONS, EFFECTS, Who, capacity, table};
use crate::ctl::preview::Care;

/// The rule, and its new parts.
#[derive(Args, Debug)]
pub(super) struct EditArgs {
    /// Id of the rule
    id: u64,
    /// Whether a match allows or denies the action
    #[arg(long, value_parser = EFFECTS)]
    effect: Option<String>,
    /// The action that the rule applies to; `all` means publish and subscribe
    #[arg(long, value_parser = ACTIONS)]
    action: Option<String>,
    /// Topic Filter; `%u` in it stands for the user name, `%c` for the client id
    #[arg(long)]
    pattern: Option<String>,
    #[command(flatten)]
    who: Who,
    /// All clients
    #[arg(long, conflicts_with = "Who")]
    everybody: bool,
    #[command(flatten)]
    care: Care,
}

impl EditArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let id = self.id;
        let old = capacity::existing(node)?.into_iter().find(|it| it.id == id);
        let old = old.with_context(|| {
            format!("there is no rule {id}; magpie ctl acl list shows the rules")
        })?;
        let everybody = self.everybody.then(|| String::from("everybody"));
        let or_old = |new: &Option<String>, old: String| new.clone().unwrap_or(old);
        let rule = NewRule {
            effect: or_old(&self.effect, old.rule.effect.to_string()),
            action: or_old(&self.action, old.rule.action.to_string()),
            who: or_old(&self.who.text().or(everybody), old.rule.who.to_string()),
            prefix: None,
            pattern: or_old(&self.pattern, old.rule.pattern.to_string()),
        };
        let mut change = addition(&[&rule]);
        change.remove.push(RuleId(id));
        if !self.care.agrees(node, &change, json)? {
            return Ok(());
        }
        let response = node.replace_rule(&id.to_string(), &rule).send()?;
        if json {
            println!("{response}");
        } else {
            print!("{}", table(&[response.parse()?]));
        }
        Ok(())
    }
}
