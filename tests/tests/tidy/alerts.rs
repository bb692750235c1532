//! Generates `docs/reference/alerts.md` from `deploy/monitoring/alerts.yml`, and checks that
//! `docs/reference/alarms.md` ties those rules to the kinds of alarms.
//!
//! It reads only the subset of YAML that the file uses. A rule without a summary, a severity or an
//! expression fails the test.

use std::collections::BTreeSet;
use std::fs;

use super::tree::{fail_on, root};

const COMMAND: &str = "MAGPIE_WRITE_DOCS=1 cargo test -p magpie-tests --test tidy alerts";

#[test]
fn the_reference_page_is_current() {
    let rules = fs::read_to_string(root().join("deploy/monitoring/alerts.yml")).expect("the rules");
    let page = page(&rules);
    let path = root().join("docs/reference/alerts.md");
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some() {
        fs::write(&path, &page).expect("the page can be written");
    }
    assert!(
        fs::read_to_string(&path).unwrap_or_default() == page,
        "run: {COMMAND}"
    );
}

#[test]
fn the_manual_lists_every_kind_of_alarm_and_every_alert() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    let page = read("docs/reference/alarms.md");

    let source = read("crates/server/admin/src/alarms/kind.rs");
    let variants = source.lines().filter_map(|line| line.strip_suffix(','));
    let variants = variants.map(str::trim).filter(|it| !it.contains('('));
    let kinds: BTreeSet<String> = variants.map(snake_case).collect();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    let listed = rows.filter_map(|row| Some(row.split_once('`')?.0.to_owned()));
    assert!(kinds.contains("node_down"), "the kinds were not found");
    fail_on(
        &Vec::from_iter(kinds.symmetric_difference(&listed.collect()).cloned()),
        "these kinds are in only one of kind.rs and docs/reference/alarms.md",
    );

    let rules = read("deploy/monitoring/alerts.yml");
    let alerts = names_after(&rules, "- alert: Magpie");
    let (table, rest) = page.split_once("## Alerts without").expect("the section");
    let with_alarm = names_after(table, "[Magpie");
    let without_alarm = names_after(rest, "[Magpie");
    fail_on(
        &Vec::from_iter(&alerts ^ &(&with_alarm ^ &without_alarm)),
        "docs/reference/alarms.md must list each alert of alerts.yml, with or without an alarm",
    );
}

fn snake_case(variant: &str) -> String {
    let mut name = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// The word that follows each occurrence of `prefix`.
fn names_after(text: &str, prefix: &str) -> BTreeSet<String> {
    let word = |rest: &str| -> String {
        rest.chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect()
    };
    text.split(prefix).skip(1).map(word).collect()
}

fn page(rules: &str) -> String {
    let mut sections: Vec<String> = rules.split("- alert: ").skip(1).map(section).collect();
    sections.sort();
    format!(
        "# Alerts

<!-- Generated from deploy/monitoring/alerts.yml: {COMMAND} -->

These are the Prometheus rules of [alerts.yml](../../deploy/monitoring/alerts.yml). Act on a
critical alert immediately, and investigate a warning within a day.
[Monitoring](../guides/monitoring.md#prometheus-and-grafana) shows how to load the rules, and
[Metrics](metrics.md) defines what they measure.

{}",
        sections.join("\n")
    )
}

/// Renders one rule, whose text begins with its name.
fn section(rule: &str) -> String {
    let name = rule.lines().next().expect("a name");
    let required = |key| value(rule, key).unwrap_or_else(|| panic!("{name} has no {key}"));
    let summary = with_placeholders(required("summary").trim_matches('"'));
    let expression = required("expr");
    let severity = match required("labels").as_str() {
        "{severity: critical}" => "Critical",
        "{severity: warning}" => "Warning",
        labels => panic!("{name} has unknown labels: {labels}"),
    };
    let delay = value(rule, "for").map_or_else(String::new, |time| format!(" after {time}"));
    format!("## {name}\n\n**{severity}{delay}.** {summary}.\n\n```promql\n{expression}\n```\n")
}

/// The rest of the key's line, and the lines that are indented below it.
fn value(rule: &str, key: &str) -> Option<String> {
    let (before, after) = rule.split_once(&format!("  {key}: "))?;
    let indent = format!("{}   ", before.rsplit('\n').next()?);
    let mut lines = after.lines();
    let first = lines.next().filter(|line| !line.starts_with(['>', '|']));
    let below = lines.take_while(|line| line.starts_with(&indent));
    let lines: Vec<&str> = first.into_iter().chain(below).map(str::trim).collect();
    Some(lines.join("\n"))
}

/// Turns `{{ $labels.job }}` into `JOB`, and `{{ $value | humanize }}` into `VALUE`.
fn with_placeholders(summary: &str) -> String {
    let Some((before, rest)) = summary.split_once("{{ $") else {
        return summary.to_owned();
    };
    let (variable, rest) = rest.split_once(' ').expect("a space after the variable");
    let (_, after) = rest.split_once("}}").expect("the end of the template");
    let name = variable.trim_start_matches("labels.").to_uppercase();
    format!("{before}`{name}`{}", with_placeholders(after))
}
