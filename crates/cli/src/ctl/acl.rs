//! `ctl acl`: the ACL rules.

mod capacity;
mod edit;
mod foresight;
mod import;
mod rules_file;

use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::{Args, Subcommand};
use magpie_access::RuleId;
use magpie_admin::api::acl::preview::RuleChange;
use magpie_admin::api::acl::{AclRule, NewRule, RemovalParams};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use self::foresight::addition;
use self::import::ImportArgs;
use super::paged::check_quorum;
use super::preview::Care;
use super::table::Table;

const EFFECTS: [&str; 2] = ["allow", "deny"];
const ACTIONS: [&str; 4] = ["publish", "subscribe", "all", "history"];

/// The subcommands for ACL rules.
#[derive(Args, Debug)]
pub(super) struct AclArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add a rule, or all rules of a file at once
    ///
    /// Once there is a rule, everything that no rule allows is denied. A matching deny wins over any allow; the order of rules does not
    /// matter. If clients would lose access, the command lists them, and asks for confirmation on a terminal.
    Add {
        /// Whether a match allows or denies the action
        #[arg(required_unless_present = "file", value_parser = EFFECTS)]
        effect: Option<String>,
        /// The action that the rule applies to; `all` means publish and subscribe
        #[arg(required_unless_present = "file", value_parser = ACTIONS)]
        action: Option<String>,
        /// Topic Filter; `%u` in it stands for the user name, `%c` for the client id
        #[arg(value_name = "PATTERN", required_unless_present = "file")]
        pattern: Option<String>,
        #[command(flatten)]
        who: Who,
        /// Add the rules of this file, as `acl list` prints them, with or without `--json`; `-` is standard input
        #[arg(long, value_name = "FILE", conflicts_with_all = ["effect", "Who"])]
        file: Option<PathBuf>,
        #[command(flatten)]
        care: Care,
    },
    /// Change a rule atomically; the parts that are not given stay
    ///
    /// The changed rule gets a new id. If clients would lose access, the command lists them, and asks for confirmation on a terminal.
    Edit(edit::EditArgs),
    /// Import ACL rules from a Mosquitto or EMQX file
    ///
    /// First prints the rule that each line becomes, and the lines that cannot be converted.
    Import(ImportArgs),
    /// Remove rules
    ///
    /// Removing a rule again succeeds too. Without any rule, every client may use all topics except those of events.
    Remove {
        /// Ids of the rules
        #[arg(value_name = "ID", required = true)]
        ids: Vec<u64>,
        /// Also remove the last rule while clients must log in, which lets every user use all topics
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        care: Care,
    },
    /// List the rules
    List {
        #[command(flatten)]
        who: Who,
    },
}

/// The clients that a rule applies to; by default, everybody.
#[derive(Args, Debug)]
#[group(multiple = false)]
struct Who {
    /// Only the clients of this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only the client with this id, whatever its user
    #[arg(long, value_name = "ID")]
    client: Option<String>,
    /// Only the clients of users whose name starts with this text
    #[arg(long, value_name = "TEXT")]
    user_prefix: Option<String>,
    /// Only the clients whose id starts with this text, whatever their user
    #[arg(long, value_name = "TEXT")]
    client_prefix: Option<String>,
    /// Only clients without a user name
    #[arg(long)]
    anonymous: bool,
}

impl Who {
    fn text(&self) -> Option<String> {
        let names = [
            ("user", &self.user),
            ("client", &self.client),
            ("user-prefix", &self.user_prefix),
            ("client-prefix", &self.client_prefix),
        ];
        let named =
            |(kind, name): (&str, &Option<String>)| Some(format!("{kind}:{}", name.as_ref()?));
        let anonymous = self.anonymous.then(|| String::from("anonymous"));
        names.into_iter().find_map(named).or(anonymous)
    }
}

impl AclArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add {
                effect: Some(effect),
                action: Some(action),
                pattern: Some(pattern),
                who,
                care,
                ..
            } => {
                let rule = NewRule {
                    effect: effect.clone(),
                    action: action.clone(),
                    who: who.text().unwrap_or_else(|| String::from("everybody")),
                    prefix: None,
                    pattern: pattern.clone(),
                };
                if !care.agrees(node, &addition(&[&rule]), json)? {
                    return Ok(());
                }
                let added = node.add_rule(&rule).send()?;
                match json {
                    true => println!("{added}"),
                    false => println!("rule {} is active", added.json["id"]),
                }
                Ok(())
            }
            Command::Add { file, care, .. } => {
                let standard_input = Path::new("-");
                let rules = rules_file::read(node, file.as_deref().unwrap_or(standard_input))?;
                if !care.agrees(node, &addition(&rules), json)? {
                    return Ok(());
                }
                let added = node.add_rules(&rules).send()?;
                match json {
                    true => println!("{added}"),
                    false => println!("{} rules are active", rules.len()),
                }
                Ok(())
            }
            Command::Edit(args) => args.run(node, json),
            Command::Import(args) => args.run(node, json),
            Command::Remove { ids, open, care } => {
                let change = RuleChange {
                    add: Vec::new(),
                    remove: ids.iter().copied().map(RuleId).collect(),
                };
                if !care.agrees(node, &change, json)? {
                    return Ok(());
                }
                remove(node, ids, &RemovalParams { open: *open }, json)
            }
            Command::List { who } => list(node, who.text().as_deref(), json),
        }
    }
}

fn remove(node: &NodeHttp, ids: &[u64], params: &RemovalParams, json: bool) -> anyhow::Result<()> {
    let mut left = None;
    for id in ids {
        let Some(response) = node.remove_rule(&id.to_string(), params).send_if_found()? else {
            bail!("there never was a rule {id}");
        };
        left = response.parse().ok().map(|it| it.left);
        if !json {
            println!("rule {id} is removed");
        }
    }
    if json {
        println!("{:#}", json!({ "removed": ids, "left": left }));
        // Without `--json`, the preview has already warned.
        if left == Some(0) {
            eprintln!(
                "warning: no rule is left: every client that may connect can now publish and subscribe to everything except $events/"
            );
        }
    }
    Ok(())
}

fn list(node: &NodeHttp, who: Option<&str>, json: bool) -> anyhow::Result<()> {
    let mut rules = capacity::existing(node)?;
    if let Some(who) = who {
        rules.retain(|it| it.rule.who.to_string() == who);
    }
    if json {
        println!("{:#}", json!({ "rules": rules }));
    } else {
        print!("{}", table(&rules));
    }
    check_quorum(node, rules.is_empty())
}

pub(super) fn table(rules: &[AclRule]) -> Table {
    let mut table = Table::new(&["ID", "EFFECT", "ACTION", "WHO", "PATTERN"]);
    for AclRule { id, rule } in rules {
        table.row([id, &rule.effect, &rule.action, &rule.who, &rule.pattern]);
    }
    table
}
