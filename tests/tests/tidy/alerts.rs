//! `docs/reference/alarms.md` lists exactly the kinds of alarms and the rules of
//! `deploy/monitoring/alerts.yml`, and each rule is complete.

use std::collections::BTreeSet;
use std::fs;

use super::tree::{fail_on, root};

const PAGE: &str = "docs/reference/alarms.md";
const RULES: &str = "deploy/monitoring/alerts.yml";

#[test]
fn the_manual_lists_every_kind_of_alarm() {
    let source = read("crates/server/admin/src/alarms/kind.rs");
    let variants = source.lines().filter_map(|line| line.strip_suffix(','));
    let variants = variants.map(str::trim).filter(|it| !it.contains('('));
    let kinds: BTreeSet<String> = variants.map(snake_case).collect();
    assert!(kinds.contains("node_down"), "the kinds were not found");

    let page = read(PAGE);
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    let listed = rows.filter_map(|row| Some(row.split_once('`')?.0.to_owned()));
    fail_on(
        &Vec::from_iter(kinds.symmetric_difference(&listed.collect()).cloned()),
        "these kinds are in only one of kind.rs and docs/reference/alarms.md",
    );
}

#[test]
fn the_manual_lists_every_alert() {
    let alerts = names_after(&read(RULES), "- alert: Magpie");
    assert!(alerts.contains("NodeDown"), "the alerts were not found");

    let page = read(PAGE);
    let (table, rest) = page.split_once("## Alerts without").expect("the section");
    let with_alarm = names_after(table, "`Magpie");
    let without_alarm = names_after(rest, "`Magpie");
    fail_on(
        &Vec::from_iter(&with_alarm & &without_alarm),
        "docs/reference/alarms.md lists these alerts both with and without an alarm",
    );
    let listed = &with_alarm | &without_alarm;
    fail_on(
        &Vec::from_iter(&alerts ^ &listed),
        "these alerts are in only one of alerts.yml and docs/reference/alarms.md",
    );
}

#[test]
fn every_alert_has_an_expression_a_severity_and_a_summary() {
    let mut incomplete = Vec::new();
    for rule in read(RULES).split("- alert: ").skip(1) {
        let has_severity = rule.contains("  labels: {severity: critical}\n")
            || rule.contains("  labels: {severity: warning}\n");
        if !(has_severity && rule.contains("  expr: ") && rule.contains("  summary: ")) {
            incomplete.push(rule.lines().next().unwrap_or_default().to_owned());
        }
    }
    fail_on(&incomplete, "these rules of alerts.yml are incomplete");
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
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
