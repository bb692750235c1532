//! `ctl acl import`: rules of Mosquitto and EMQX, with what cannot be said here told before anything is changed.

mod emqx;
mod mosquitto;
mod settle;

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::NewRule;
use super::foresight::Care;
use crate::ctl::import::read_text;
use crate::node_http::{Method, NodeHttp};

/// Which file.
#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// Mosquitto's `acl_file`, or EMQX's rules in JSON or CSV; `-` is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    care: Care,
}

/// What becomes of a line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Becomes {
    Rule(NewRule),
    /// What it says there cannot be said here.
    LeftOut(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Line {
    /// In JSON, the number of the rule.
    line: usize,
    text: String,
    becomes: Becomes,
    /// Why its rule forbids more here than there.
    #[serde(skip_serializing_if = "Option::is_none")]
    stricter: Option<String>,
}

/// What a file says, in the order in which its broker looks at it.
struct Imported {
    lines: Vec<Line>,
    /// What is different here whatever the rules are.
    note: &'static str,
}

impl ImportArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let text = read_text(&self.file)?;
        let mut imported = read(&text).with_context(|| self.file.display().to_string())?;
        settle::settle(&mut imported.lines);
        imported.lines.sort_by_key(|line| line.line);
        let rules: Vec<&NewRule> = imported.lines.iter().filter_map(Line::rule).collect();
        let change = json!({ "add": rules });
        if json && self.care.is_dry_run() {
            let foresight = match rules.is_empty() {
                true => Value::Null,
                false => super::foresight::foresee(node, &change)?,
            };
            let told = json!({ "lines": imported.lines, "foresight": foresight });
            println!("{told:#}");
            return Ok(());
        }
        match (json, self.care.is_dry_run()) {
            (false, true) => print!("{}", imported.text()),
            (false, false) => eprint!("{}", imported.text()),
            (true, _) => {}
        }
        if rules.is_empty() {
            bail!("{} has no rule that can be taken", self.file.display());
        }
        let lines = imported.lines.iter();
        let differing = lines.filter(|line| line.is_left_out() || line.stricter.is_some());
        self.care.agrees_to_differences(differing.count())?;
        if !self.care.agrees(node, &change, json)? {
            return Ok(());
        }
        node.send(Method::Post, "/acl", &rules)?;
        match json {
            true => println!("{:#}", json!({ "lines": imported.lines })),
            false => println!("{} rules hold", rules.len()),
        }
        Ok(())
    }
}

impl Line {
    const fn new(line: usize, text: String, becomes: Becomes) -> Self {
        Self {
            line,
            text,
            becomes,
            stricter: None,
        }
    }

    const fn rule(&self) -> Option<&NewRule> {
        match &self.becomes {
            Becomes::Rule(rule) => Some(rule),
            _ => None,
        }
    }

    const fn is_left_out(&self) -> bool {
        matches!(self.becomes, Becomes::LeftOut(_))
    }
}

impl Imported {
    fn text(&self) -> String {
        let mut text = String::new();
        for line in &self.lines {
            let told = match (&line.becomes, &line.stricter) {
                (Becomes::Rule(rule), None) => rule.to_string(),
                (Becomes::Rule(rule), Some(why)) => format!("STRICTER, {why}: {rule}"),
                (Becomes::LeftOut(why), _) => format!("LEFT OUT, {why}: {}", line.text),
            };
            text += &format!("line {}: {told}\n", line.line);
        }
        if self.lines.iter().any(Line::is_left_out) {
            text += "A deny that is left out forbids nothing: what another rule allows stays allowed.\n";
        }
        text + self.note + "\n"
    }
}

fn read(text: &str) -> anyhow::Result<Imported> {
    let first = text.trim_start();
    if first.starts_with(['{', '[']) {
        return emqx::from_json(text);
    }
    if mosquitto::is_one(text) {
        return mosquitto::read(text);
    }
    emqx::from_csv(text).context(
        "this is neither an acl_file of Mosquitto nor rules of EMQX; for what `magpie ctl acl list` prints, use `magpie ctl acl add --file`",
    )
}

/// A rule about these topics; or why there can be none.
fn becomes(effect: &str, action: &str, who: &str, pattern: &str) -> Becomes {
    match magpie_codec::TopicFilter::try_from(pattern) {
        Ok(_) if pattern.starts_with("$share/") => {
            Becomes::LeftOut("rules hold for shared subscriptions without $share/NAME/".to_owned())
        }
        Ok(_) => Becomes::Rule(NewRule {
            effect: effect.to_owned(),
            action: action.to_owned(),
            who: who.to_owned(),
            pattern: pattern.to_owned(),
        }),
        Err(error) => Becomes::LeftOut(format!("{pattern:?} is no topic filter: {error}")),
    }
}

#[cfg(test)]
mod tests;
