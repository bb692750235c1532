//! Generates `docs/reference/metrics.md` from the string literals in the sources.
//!
//! A metric is a literal that begins with `magpie_` or `process_`. Its description is the sentence that follows the name in `describe_counter!` and the
//! like. Its labels are those that follow the name in `counter!` or `gauge!`, and those in `tests/surface/metrics.txt`, which also has the ones that the
//! code passes in variables. A test of the binary compares the page with what a running cluster exports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::tidy::tree::{crate_directory, fail_on, root, sources};

const INTRODUCTION: &str = "# Metrics

<!-- Generated from the descriptions in the code: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-tests --test tidy metrics -->

Every node serves its metrics at `http://HOST:9883/metrics` in the Prometheus text format, without an API token. Counters start at 0 with the process, except
`magpie_raft_committed_entries_total`. For \"a partition that this node leads\", the sum over all nodes is the value for the cluster. The label `group` is
`control` or the number of a partition. [deploy/monitoring](../../deploy/monitoring) has alert rules and a Grafana dashboard.

| Metric | Type | Labels | Meaning |
|---|---|---|---|
";

#[derive(Default)]
struct Metric {
    description: Option<String>,
    labels: BTreeSet<String>,
    is_histogram: bool,
}

pub(super) fn text() -> String {
    let mut metrics = BTreeMap::new();
    for file in sources() {
        let code: Vec<&str> = file.code().map(|(_, line)| line).collect();
        let code = code.join("\n");
        collect(&code, &mut metrics);
        for name in leader_gauges(&code) {
            let metric = metrics.entry(name.to_owned()).or_default();
            metric.labels.insert("partition".to_owned());
        }
    }
    let released = fs::read_to_string(root().join("tests/surface/metrics.txt")).expect("the list");
    for (name, label) in released.lines().filter_map(|line| line.split_once(' ')) {
        if let Some(metric) = metrics.get_mut(name) {
            metric.labels.insert(label.to_owned());
        }
    }
    let (mut text, mut undescribed) = (INTRODUCTION.to_owned(), Vec::new());
    for (name, metric) in &metrics {
        let kind = match (metric.is_histogram, name.ends_with("_total")) {
            (true, _) => "histogram",
            (_, true) => "counter",
            _ => "gauge",
        };
        let labels: Vec<_> = metric
            .labels
            .iter()
            .map(|label| format!("`{label}`"))
            .collect();
        match &metric.description {
            Some(description) => {
                text += &format!(
                    "| `{name}` | {kind} | {} | {description} |\n",
                    labels.join(", ")
                )
            }
            None => undescribed.push(name.clone()),
        }
    }
    fail_on(
        &undescribed,
        "a metric needs `describe_counter!` or `describe_gauge!`, with a sentence",
    );
    text
}

fn collect(code: &str, metrics: &mut BTreeMap<String, Metric>) {
    for (start, _) in code.match_indices('"') {
        let Some((name, mut rest)) = code[start + 1..]
            .split_once('"')
            .filter(|(name, _)| is_metric(name))
        else {
            continue;
        };
        let metric: &mut Metric = metrics.entry(name.to_owned()).or_default();
        metric.is_histogram |= is_in_histogram_call(&code[..start]);
        // The name may be a constant just above its description.
        if let Some((between, text, _)) = next_literal(rest)
            && (between.trim() == "," || between.starts_with(";\ndescribe_"))
            && text.starts_with(|first: char| first.is_ascii_uppercase() || first.is_ascii_digit())
        {
            metric.description = Some(text.replace("\\\n", ""));
        }
        // `"label" => value` up to the end of the macro call. Parentheses within a value are balanced.
        let mut depth = 0;
        while let Some((between, text, after)) = next_literal(rest) {
            let has_ended = between.chars().any(|character| {
                depth += i32::from(character == '(') - i32::from(character == ')');
                depth < 0 || character == ';'
            });
            if has_ended {
                break;
            }
            if after.starts_with(" =>") {
                metric.labels.insert(text.to_owned());
            }
            rest = after;
        }
    }
}

/// Whether the code ends within the arguments of `histogram!`, `write_histogram` or the like.
fn is_in_histogram_call(before: &str) -> bool {
    let call = before.rsplit_once('(').map_or("", |(call, _)| call);
    call.trim_end_matches('!').ends_with("histogram")
}

/// The names that a file passes to `LeaderGauges`, as a list or as a constant.
fn leader_gauges(code: &str) -> impl Iterator<Item = &str> {
    let calls = code.split("LeaderGauges::new(partition, &").skip(1);
    let lists = calls.filter_map(|call| match call.split_once(')')?.0 {
        list if list.starts_with('[') => Some(list),
        name => {
            let (_, value) = code
                .split_once(&format!("const {name}:"))?
                .1
                .split_once('=')?;
            Some(value.split_once(';')?.0)
        }
    });
    lists.flat_map(|list| list.split('"').skip(1).step_by(2))
}

/// The code before the next string literal, its text, and the code after it.
fn next_literal(code: &str) -> Option<(&str, &str, &str)> {
    let (between, rest) = code.split_once('"')?;
    let (text, after) = rest.split_once('"')?;
    Some((between, text, after))
}

/// Log filters name crates in the same way.
fn is_metric(text: &str) -> bool {
    let subject = text
        .strip_prefix("magpie_")
        .or_else(|| text.strip_prefix("process_"));
    subject.is_some_and(|subject| {
        let is_name = subject
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        is_name && crate_directory(subject).is_none()
    })
}
