//! Every metric is declared in `magpie-metrics` and recorded through its declaration. The reference page is generated from the declarations, and
//! alerts, dashboard and docs name only metrics that exist.

use std::collections::BTreeSet;
use std::fs;

use magpie_metrics::{Description, Kind};

use super::tree::{fail_on, files, root, sources};

const COMMAND: &str = "MAGPIE_WRITE_DOCS=1 cargo test -p magpie-tests --test tidy metrics";

const USERS: [&str; 2] = ["deploy/monitoring/", "docs/guides/monitoring.md"];

#[test]
fn no_metric_bypasses_the_declarations() {
    let found: Vec<String> = sources()
        .flat_map(|file| file.with_any(&["counter!", "gauge!", "histogram!"]))
        .collect();
    fail_on(&found, "declare the metric in `magpie-metrics`");
}

/// The compiler does not warn of an unused declaration, because it is public.
#[test]
fn every_metric_is_recorded() {
    let mut used = BTreeSet::new();
    for file in sources().filter(|file| !file.is_in(&["metrics"])) {
        let code: String = file.code().map(|(_, line)| line).collect();
        for rest in code.split("metrics::").skip(1) {
            let name = words(rest).next().unwrap_or_default();
            // An alarm takes only the name.
            if !rest[name.len()..].starts_with(".name()") {
                used.insert(name.to_lowercase());
            }
        }
    }
    let unused: Vec<String> = magpie_metrics::all()
        .filter(|it| !used.contains(it.name.trim_start_matches("magpie_")))
        .map(|it| it.name.to_owned())
        .collect();
    fail_on(
        &unused,
        "nothing records these, or their statics are not named after them",
    );
}

#[test]
fn names_are_unique_and_only_counters_end_in_total() {
    let mut names = BTreeSet::new();
    for Description { name, kind, .. } in magpie_metrics::all() {
        assert!(names.insert(name), "{name} is declared twice");
        assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
    }
}

#[test]
fn named_metrics_exist() {
    let is_series_of = |name: &str, metric: &Description| match name.strip_prefix(metric.name) {
        Some("") => true,
        Some("_bucket" | "_sum" | "_count") => metric.kind == Kind::Histogram,
        _ => false,
    };
    let mut watched = 0;
    let mut unknown = Vec::new();
    for file in files() {
        if !USERS.iter().any(|user| file.path.starts_with(user)) {
            continue;
        }
        let is_metric = |word: &&str| word.starts_with("magpie_") || word.starts_with("process_");
        for name in words(&file.text).filter(is_metric) {
            watched += 1;
            if !magpie_metrics::all().any(|metric| is_series_of(name, metric)) {
                unknown.push(format!("{}: {name}", file.path));
            }
        }
    }
    assert!(watched > 50, "only {watched} are watched");
    fail_on(&unknown, "the binary has no such metric");
}

#[test]
fn the_reference_page_is_current() {
    let page = page();
    let path = root().join("docs/reference/metrics.md");
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some() {
        fs::write(&path, &page).expect("the page can be written");
    }
    assert!(
        fs::read_to_string(&path).unwrap_or_default() == page,
        "run: {COMMAND}"
    );
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

fn page() -> String {
    let mut page = format!(
        "# Metrics

<!-- Generated from the declarations in crates/base/metrics: {COMMAND} -->

Every node serves its metrics at `http://HOST:9883/metrics` in the Prometheus text format, without a credential. [Monitoring](../guides/monitoring.md) sets up Prometheus and Grafana,
and [Alarms and alerts](alarms.md) lists the alert rules.

- Labels stand in braces after the name. The label `group` is `control` or the number of a partition.
- A metric describes the node that serves it, unless its description says otherwise.
- \"Leader only\" means that a node reports the partitions that it leads. Add such counts over all nodes to get the cluster's value.
- \"Control leader only\" means that the leader of the control group reports the whole cluster.
- Counters start at 0 with the process, except `magpie_raft_committed_entries_total`.
"
    );
    let mut metrics = Vec::from_iter(magpie_metrics::all());
    metrics.sort_by_key(|metric| metric.name);
    for (kind, title) in [
        (Kind::Gauge, "Gauges"),
        (Kind::Counter, "Counters"),
        (Kind::Histogram, "Histograms"),
    ] {
        page += &format!("\n## {title}\n\n| Metric | Meaning |\n|---|---|\n");
        let of_kind = metrics.iter().filter(|metric| metric.kind == kind);
        page.extend(of_kind.copied().map(row));
    }
    page
}

fn row(metric: &Description) -> String {
    let mut labels = Vec::from_iter(metric.labels.iter().map(|label| label.name));
    labels.sort_unstable();
    let mut series = metric.name.to_owned();
    if !labels.is_empty() {
        series += &format!("{{{}}}", labels.join(","));
    }
    format!("| `{series}` | {} |\n", metric.help)
}
