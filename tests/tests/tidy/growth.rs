//! The generator of costs grows whatever the manual's limits let grow, or says why it does not.
//!
//! Its list may have further limits: the manual shows only those with a setting or an error code.

use std::collections::BTreeSet;
use std::fs;

use super::tree::{fail_on, root};

#[test]
fn every_limit_has_a_dimension_or_a_reason() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    let source = read("tests/simulation/workload/growth/dimensions.rs");
    let mut listed = BTreeSet::new();
    let mut problems = Vec::new();
    for paragraph in read("tests/simulation/growth/limits.txt").split("\n\n") {
        let mut lines = paragraph.lines().skip_while(|it| it.starts_with('#'));
        if !paragraph.starts_with('#') {
            let head = lines.next().and_then(|it| it.strip_prefix("dimensions: "));
            let names = head.expect("a paragraph begins with dimensions or a reason");
            let is_unknown = |name: &&str| !source.contains(&format!("\"{name}\""));
            problems.extend(names.split(", ").filter(is_unknown).map(str::to_owned));
        }
        listed.extend(lines.map(str::to_owned));
    }
    fail_on(&problems, "the generator has no such dimension");
    let limits = limits(&read("docs/reference/limits.md"));
    assert!(limits.contains("API keys"), "the limits were not found");
    fail_on(
        &Vec::from_iter(limits.difference(&listed).cloned()),
        "these limits of docs/reference/limits.md are missing in tests/simulation/growth/limits.txt",
    );
}

/// The first column of the tables of limits, without links and marks.
fn limits(page: &str) -> BTreeSet<String> {
    let tables = page.split("\n\n").filter(|it| it.starts_with("| Limit |"));
    let cells = tables.flat_map(|it| it.lines().skip(2).filter_map(|row| row.split('|').nth(1)));
    cells.map(plain_text).collect()
}

fn plain_text(cell: &str) -> String {
    let mut parts = cell.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    text.extend(parts.filter_map(|it| Some(it.split_once(')')?.1)));
    text.replace(['[', '†'], "").trim().to_owned()
}
