//! Generates `docs/reference/alerts.md` from `deploy/monitoring/alerts.yml`.
//!
//! It reads only the subset of YAML that the file uses. A rule without a summary, a severity or an
//! expression fails the test.

use std::fs;

use super::tree::root;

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
