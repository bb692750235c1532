//! `ctl acl import`: the ACL rules of Mosquitto, VerneMQ and EMQX. Every difference in meaning is reported before anything changes.
//!
//! An import never permits more than the file did. An allow rule that cannot be expressed is left out; such a deny rule is widened
//! ([`draft`]). A deny rule is left out only if no rule of the file would allow what it denied ([`precedence`]).

mod acl_conf;
mod draft;
mod emqx;
mod erlang;
mod mosquitto;
mod name;
mod precedence;

use std::collections::HashSet;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::Args;
use magpie_access::{RULES_MAX, Rule};
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use serde::Serialize;
use serde_json::json;

use self::mosquitto::Dialect;
use super::{capacity, foresight};
use crate::ctl::import::{self, Place, json_documents, rows};
use crate::ctl::preview::Care;

/// A file may have more rules than a cluster, since some are left out. Comparing them takes quadratic time.
const LINES_MAX: usize = 3 * RULES_MAX;

const WILL_NOTE: &str = "The topic of a will is checked at CONNECT here, not when the will is published. A client whose will topic no rule allows is \
                         refused with \"not authorized\", although it could connect before: allow publishing to the will topics.";

const REDUNDANT_NOTE: &str = "A deny rule that is left out does not restrict rules that are added later, or the rules in a token. Import all lists of \
                              rules together, from one file.";

const CLOSING_NOTE: &str = "A cluster without rules allows everything. So the import adds `allow subscribe everybody $chats/#`, which grants no \
                            messages.";

/// The arguments of `ctl acl import`.
#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// Mosquitto's `acl_file`, VerneMQ's `vmq.acl`, EMQX's `acl.conf`, or EMQX's rules in JSON or CSV; `-` is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The broker that a file of `topic` and `pattern` lines is from; without it, Mosquitto is assumed
    #[arg(long, value_name = "BROKER")]
    from: Option<Dialect>,
    #[command(flatten)]
    care: Care,
}

/// A file that was read.
struct Imported {
    /// In the order in which the other broker evaluates them.
    lines: Vec<Line>,
    /// The other broker may have evaluated them in the order of the file instead.
    is_order_uncertain: bool,
    /// How that broker differs, whatever the rules are.
    notes: &'static [&'static str],
}

/// One rule of the file.
#[derive(Debug, Serialize)]
struct Line {
    #[serde(rename = "line")]
    place: Place,
    text: String,
    becomes: Becomes,
    /// Why the rule permits less here.
    #[serde(skip_serializing_if = "Option::is_none")]
    stricter: Option<String>,
    /// A deny rule that is left out because its topics are denied by default.
    #[serde(skip)]
    is_redundant: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Becomes {
    Rule(Rule),
    /// With the reason.
    LeftOut(String),
}

impl ImportArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let file = import::name(&self.file);
        let text = import::read_text(&self.file, capacity::FILE_BYTES_MAX)?;
        let mut imported = read(&text, self.from).with_context(|| file.clone())?;
        let existing = capacity::existing(node)?;
        precedence::resolve(&mut imported, &existing);
        let mut rules = imported.rules();
        let mut notes = imported.notes();
        if rules.is_empty() && existing.is_empty() && imported.has_redundant() {
            rules.push(Rule::closing());
            notes.push(CLOSING_NOTE);
        }
        capacity::check(&existing, &rules).with_context(|| file.clone())?;
        let change = foresight::addition(&rules);
        let mut report = json!({ "lines": imported.lines, "notes": notes });
        match (json, self.care.dry_run) {
            (true, true) => {
                report["foresight"] = foresight::foresee(node, &change)?;
                println!("{report:#}");
            }
            (false, true) => print!("{}", imported.report(&notes)),
            (false, false) => eprint!("{}", imported.report(&notes)),
            (true, false) => {}
        }
        if rules.is_empty() && !imported.has_redundant() {
            bail!("{file} has no rule that can be imported");
        }
        if json && self.care.dry_run {
            return Ok(());
        }
        self.care.agrees_to_differences(imported.differences())?;
        if !self.care.agrees(node, &change, json)? {
            return Ok(());
        }
        node.add_rules(&rules).send()?;
        match json {
            true => println!("{report:#}"),
            false => println!("imported {} rules", rules.len()),
        }
        Ok(())
    }
}

/// Recognizes the format and reads the rules.
fn read(text: &str, dialect: Option<Dialect>) -> anyhow::Result<Imported> {
    let imported = if acl_conf::is_one(text) {
        acl_conf::read(text)?
    } else if let Some(documents) = json_documents(text)? {
        if import::dynamic_security_clients(&documents).is_some() {
            bail!(
                "this is Mosquitto's dynamic-security.json, whose roles and groups cannot be imported: write their permissions with `magpie \
                 ctl acl add`. `magpie ctl user import` imports its users"
            );
        }
        emqx::from_json(&documents)?
    } else if let Some(rows) = rows::from_csv(text, emqx::HEADER, &emqx::SUBJECT)? {
        emqx::from_csv(rows)?
    } else if mosquitto::is_one(text) {
        mosquitto::read(text, dialect)?
    } else {
        bail!(
            "not a known format: expected Mosquitto's acl_file, EMQX's acl.conf, JSON, or CSV with the columns topic and permission. For the \
             output of `magpie ctl acl list`, use `magpie ctl acl add --file`"
        );
    };
    check_count(imported.lines.len())?;
    Ok(imported)
}

fn check_count(lines: usize) -> anyhow::Result<()> {
    if lines > LINES_MAX {
        bail!(capacity::too_many(lines));
    }
    Ok(())
}

impl Line {
    const fn rule(&self) -> Option<&Rule> {
        match &self.becomes {
            Becomes::Rule(rule) => Some(rule),
            Becomes::LeftOut(_) => None,
        }
    }

    const fn left_out(place: Place, text: String, why: String) -> Self {
        Self {
            place,
            text,
            becomes: Becomes::LeftOut(why),
            stricter: None,
            is_redundant: false,
        }
    }
}

impl Imported {
    /// The rules to add, without duplicates.
    fn rules(&self) -> Vec<Rule> {
        let mut seen = HashSet::new();
        let rules = self.lines.iter().filter_map(Line::rule);
        rules.filter(|rule| seen.insert(*rule)).cloned().collect()
    }

    /// How many rules are left out or stricter.
    fn differences(&self) -> usize {
        let differs = |line: &&Line| line.rule().is_none() || line.stricter.is_some();
        self.lines.iter().filter(differs).count()
    }

    fn has_redundant(&self) -> bool {
        self.lines.iter().any(|line| line.is_redundant)
    }

    fn notes(&self) -> Vec<&'static str> {
        let redundant = self.has_redundant().then_some(REDUNDANT_NOTE).into_iter();
        let notes = redundant.chain(self.notes.iter().copied());
        notes.chain([WILL_NOTE]).collect()
    }

    fn report(&self, notes: &[&str]) -> String {
        let mut text = String::new();
        for line in &self.lines {
            let outcome = match (&line.becomes, &line.stricter) {
                (Becomes::Rule(rule), None) => rule.to_string(),
                (Becomes::Rule(rule), Some(why)) => format!("STRICTER, {why}: {rule}"),
                (Becomes::LeftOut(why), _) => format!("LEFT OUT, {why}: {}", line.text),
            };
            text += &format!("{}: {}\n", line.place, escape(&outcome));
        }
        if self.differences() > 0 {
            text += "Rules that are LEFT OUT or STRICTER need confirmation, or --yes.\n";
        }
        text + &notes.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests;
