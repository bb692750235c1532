//! Alerts, dashboard and docs name only metrics that the binary has, and the reference page has all of them.

mod page;

use std::collections::BTreeSet;
use std::fs;

use super::tree::{fail_on, files, root, sources};

const USERS: [&str; 2] = ["deploy/monitoring/", "docs/guides/monitoring.md"];

#[test]
fn named_metrics_exist() {
    let known: BTreeSet<String> = sources()
        .flat_map(|file| {
            let quoted = file
                .code()
                .flat_map(|(_, line)| line.split('"').skip(1).step_by(2));
            quoted.map(str::to_owned).collect::<Vec<_>>()
        })
        .collect();
    let page = page::text();
    let mut watched = 0;
    let mut unknown = Vec::new();
    for file in files() {
        if !USERS.iter().any(|user| file.path.starts_with(user)) {
            continue;
        }
        let words = file
            .text
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in words.filter(|word| {
            ["magpie_", "process_"]
                .iter()
                .any(|it| word.starts_with(it))
        }) {
            watched += 1;
            let histogram = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|suffix| name.strip_suffix(suffix))
                .filter(|it| page.contains(&format!("| `{it}` | histogram |")));
            if !known.contains(histogram.unwrap_or(name)) {
                unknown.push(format!("{}: {name}", file.path));
            }
        }
    }
    assert!(watched > 50, "only {watched} are watched");
    fail_on(&unknown, "the binary has no such metric");
}

#[test]
fn the_reference_page_is_current() {
    let page = page::text();
    let path = root().join("docs/reference/metrics.md");
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some() {
        fs::write(&path, &page).expect("the page can be written");
    }
    assert!(
        fs::read_to_string(&path).unwrap_or_default() == page,
        "run: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-tests --test tidy metrics"
    );
}
