//! The documentation: its length, ADR numbers and citations, the changelog, and links.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::tree::{fail_on, files, root, short_path, sources};

const ADR_INDEX: &str = "docs/adr/README.md";

#[test]
fn every_adr_number_is_a_listed_record_or_retired() {
    let adrs = Adrs::read();
    let mut faults = Vec::new();
    let mut numbers = Vec::new();
    for path in &adrs.records {
        match record_number(path) {
            Some(number) => numbers.push(number),
            None => faults.push(format!("{path} is not named NNNN-title.md")),
        }
        if !adrs.listed.contains(path) {
            faults.push(format!("the index does not list {path}"));
        }
    }
    for (number, successor) in &adrs.retired {
        numbers.push(*number);
        if !adrs.records.contains(successor) {
            faults.push(format!("the successor of {number} is no record"));
        }
    }
    let highest = numbers.iter().max().expect("there are records");
    for number in 1..=*highest {
        let uses = numbers.iter().filter(|used| **used == number).count();
        if uses != 1 {
            faults.push(format!("{number} is a record or retired {uses} times"));
        }
    }
    fail_on(&faults, "docs/adr disagrees with its index");
}

#[test]
fn citations_name_current_adrs() {
    let adrs = Adrs::read();
    let current: BTreeSet<u32> = adrs
        .records
        .iter()
        .filter_map(|path| record_number(path))
        .collect();
    let mut outdated = Vec::new();
    for file in files().iter().filter(|file| file.path != ADR_INDEX) {
        for number in citations(&file.text).difference(&current) {
            let remedy = match adrs.retired.iter().find(|(old, _)| old == number) {
                Some((_, successor)) => format!("is retired, cite {successor}"),
                None => "does not exist".to_owned(),
            };
            outdated.push(format!("{}: ADR {number} {remedy}", file.path));
        }
    }
    fail_on(&outdated, "citations of ADRs that are not current");
}

#[test]
fn citations_are_found_in_lists_links_and_wrapped_comments() {
    // The placeholders keep these examples from being citations themselves.
    let check = |text: &str, expected: &[u32]| {
        let text = text.replace("XYZ", "ADR").replace("xyz", "adr");
        assert_eq!(Vec::from_iter(citations(&text)), expected, "{text}");
    };
    check("(XYZ 49, XYZ 82).", &[49, 82]);
    check("XYZs 7, 12 and 103 have 4 reasons", &[7, 12, 103]);
    check("XYZs 7, 12, and 103. 4 remain", &[7, 12, 103]);
    check("//! See XYZs 64\n//! and 83.", &[64, 83]);
    check("# See XYZ\n# 18.", &[18]);
    check("XYZs [33](0033-a.md) and [36](0036-b.md)", &[33, 36]);
    check("(docs/xyz/0041), docs/xyz/0003-log", &[3, 41]);
    check("XYZ 5 and 6 nodes", &[5]);
    check(
        "an XYZ, the XYZs 25,000 words, QUXYZ 9, docs/xyz/README",
        &[],
    );
}

#[test]
fn the_documentation_stays_short() {
    let mut manual = 0;
    let mut adrs = 0;
    let mut changelog = 0;
    for file in files().iter().filter(|file| file.path.ends_with(".md")) {
        let path = file.path.as_str();
        let words = file.text.split_whitespace().count();
        let is_page = path.starts_with("docs/") && !path.starts_with("docs/examples/");
        if path.starts_with("docs/adr/") {
            adrs += words;
        } else if is_page || path == "README.md" {
            manual += words;
        } else if path == "CHANGELOG.md" {
            changelog += words;
        }
    }
    let budgets = [
        ("the manual", manual, 90_000),
        ("the ADRs", adrs, 25_000),
        ("the changelog", changelog, 5_000),
    ];
    let too_long: Vec<String> = budgets
        .into_iter()
        .filter(|(_, words, words_max)| words > words_max)
        .map(|(part, words, words_max)| format!("{part}: {words} words, at most {words_max}"))
        .collect();
    fail_on(&too_long, "cut the facts that a reader needs least");
}

#[test]
fn the_changelog_has_a_place_for_what_comes_next() {
    let text = fs::read_to_string(root().join("CHANGELOG.md")).expect("CHANGELOG.md");
    assert!(
        text.lines()
            .any(|line| line.starts_with("## ") && line.contains("Unreleased")),
        "no section Unreleased"
    );
}

#[test]
fn links_and_their_anchors_exist() {
    let pages = pages();
    let mut dead = Vec::new();
    for (path, page) in &pages {
        for (target, anchor) in &page.links {
            if !exists(&pages, target, anchor) {
                dead.push(format!("{path}: {target}#{anchor}"));
            }
        }
    }
    fail_on(&dead, "dead links");
}

/// The page writes `crates/server/broker/src/publish.rs` as `broker/publish.rs`.
#[test]
fn source_files_named_in_the_architecture_pages_exist() {
    let text = fs::read_to_string(root().join("docs/ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    let sources: Vec<String> = sources().map(|file| short_path(&file.path)).collect();
    let missing: Vec<String> = text
        .split('`')
        .filter(|word| word.ends_with(".rs") && !root().join(word).exists())
        .filter(|word| word.contains('/') && !sources.iter().any(|path| path == word))
        .map(str::to_owned)
        .collect();
    fail_on(&missing, "the architecture page names missing files");
}

#[test]
fn every_page_of_the_manual_is_reachable_from_its_index() {
    let mut unreached = pages();
    unreached.retain(|path, _| path.starts_with("docs/"));
    let mut next = vec!["docs/README.md".to_owned()];
    while let Some(path) = next.pop() {
        if let Some(page) = unreached.remove(&path) {
            next.extend(page.links.into_iter().map(|(target, _)| target));
        }
    }
    let unreached: Vec<String> = unreached.into_keys().collect();
    fail_on(&unreached, "no links lead here from docs/README.md");
}

/// Covers comments, messages, tests, deployment files and CI scripts.
#[test]
fn pages_named_outside_the_manual_exist() {
    let pages = pages();
    let mut dead = Vec::new();
    for file in files().iter().filter(|file| !file.path.ends_with(".md")) {
        // The Debian package installs the manual there.
        let text = file.text.replace("/usr/share/doc/magpiemq/", "docs/");
        let words = text
            .lines()
            .filter(|line| line.contains("docs/"))
            .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"/._-#".contains(c)));
        // What is left of a URL starts with two slashes.
        for word in words.filter(|word| !word.starts_with("//")) {
            let name = word.find("docs/").map_or("", |start| &word[start..]);
            let name = name.trim_end_matches('.');
            let (target, anchor) = name.split_once('#').unwrap_or((name, ""));
            if target.ends_with(".md") && !exists(&pages, target, anchor) {
                dead.push(format!("{}: {name}", file.path));
            }
        }
    }
    fail_on(&dead, "no such page");
}

#[test]
fn anchors_and_links_are_read_as_on_github() {
    let text = "# `$SYS` topics, [QoS 1](b.md#c) & max_size\n## 한 노드\n## 한 노드\n\
                ```sh\n# [code](no.md)\n```\n[up](../../a.md) [here](#x) [web](https://example.com)";
    let page = Page::parse("x/y/z.md", text);
    let anchors = ["sys-topics-qos-1--max_size", "한-노드", "한-노드-1"];
    assert_eq!(page.anchors, anchors.map(str::to_owned).into());
    let links = [("x/y/b.md", "c"), ("a.md", ""), ("x/y/z.md", "x")];
    assert_eq!(page.links, links.map(|(a, b)| (a.to_owned(), b.to_owned())));
}

/// The files in `docs/adr`, and what their index says. All paths are from the root.
struct Adrs {
    records: BTreeSet<String>,
    /// The files that the index links above its retired numbers.
    listed: BTreeSet<String>,
    /// Each retired number, with the path of its successor.
    retired: Vec<(u32, String)>,
}

impl Adrs {
    fn read() -> Self {
        let index = fs::read_to_string(root().join(ADR_INDEX)).expect(ADR_INDEX);
        let (list, table) = index
            .split_once("\n## Retired numbers\n")
            .expect("the index ends with the retired numbers");
        let records = files()
            .into_iter()
            .map(|file| file.path)
            .filter(|path| path.starts_with("docs/adr/") && path != ADR_INDEX)
            .collect();
        let links = Page::parse(ADR_INDEX, list).links;
        let listed = links.into_iter().map(|(target, _)| target).collect();
        let mut retired = Vec::new();
        // The table's first two lines are its head.
        for row in table.lines().filter(|line| line.starts_with('|')).skip(2) {
            let links = Page::parse(ADR_INDEX, row).links;
            let [(successor, _)] = links.as_slice() else {
                panic!("this row must link one successor: {row}");
            };
            for number in row.split('|').nth(1).unwrap_or_default().split(',') {
                retired.push((number.trim().parse().expect(row), successor.clone()));
            }
        }
        Self {
            records,
            listed,
            retired,
        }
    }
}

fn record_number(path: &str) -> Option<u32> {
    let name = path.strip_prefix("docs/adr/")?.strip_suffix(".md")?;
    let (digits, _title) = name.split_once('-')?;
    if digits.len() != 4 {
        return None;
    }
    digits.parse().ok()
}

/// The numbers that `text` cites as "ADR n", "ADRs n, m and k" or "docs/adr/NNNN".
fn citations(text: &str) -> BTreeSet<u32> {
    let in_paths = text.split("docs/adr/").skip(1);
    let mut numbers: BTreeSet<u32> = in_paths.filter_map(leading_number).collect();
    for (start, _) in text.match_indices("ADR") {
        if text[..start].ends_with(char::is_alphanumeric) {
            continue;
        }
        // A citation may continue on the next line of a comment.
        let mut words = text[start..]
            .split_whitespace()
            .filter(|word| !["//", "///", "//!", "#", "*"].contains(word));
        match words.next() {
            Some("ADR") => numbers.extend(words.next().and_then(leading_number)),
            Some("ADRs") => numbers.extend(listed_numbers(words)),
            _ => {}
        }
    }
    numbers
}

/// The numbers of a list such as "7, 12 and 103" at the start of `words`.
fn listed_numbers<'a>(words: impl Iterator<Item = &'a str>) -> Vec<u32> {
    let mut numbers = Vec::new();
    let mut expects_number = true;
    for word in words {
        if word == "and" && !numbers.is_empty() {
            expects_number = true;
            continue;
        }
        match leading_number(word) {
            Some(number) if expects_number => numbers.push(number),
            _ => break,
        }
        expects_number = word.ends_with(',');
    }
    numbers
}

/// The number that begins `text` or its link. An amount such as "25,000" is no ADR's number.
fn leading_number(text: &str) -> Option<u32> {
    let text = text.trim_start_matches('[');
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let after_comma = rest.strip_prefix(',').unwrap_or_default();
    if after_comma.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    text.strip_suffix(rest)?.parse().ok()
}

/// All Markdown files, by their path from the root.
fn pages() -> BTreeMap<String, Page> {
    files()
        .into_iter()
        .filter(|file| file.path.ends_with(".md"))
        .map(|file| (file.path.clone(), Page::parse(&file.path, &file.text)))
        .collect()
}

fn exists(pages: &BTreeMap<String, Page>, target: &str, anchor: &str) -> bool {
    match pages.get(target) {
        Some(page) => anchor.is_empty() || page.anchors.contains(anchor),
        None => root().join(target).exists(),
    }
}

#[derive(Default)]
struct Page {
    anchors: BTreeSet<String>,
    /// Links within the repository: the path from the root, and the anchor, which may be empty.
    links: Vec<(String, String)>,
}

impl Page {
    fn parse(path: &str, text: &str) -> Self {
        let mut page = Self::default();
        let mut is_code = false;
        for line in text.lines() {
            is_code ^= line.trim_start().starts_with("```");
            if is_code {
                continue;
            }
            let mut parts = line.split("](");
            let mut visible = parts.next().unwrap_or_default().to_owned();
            for (link, rest) in parts.filter_map(|part| part.split_once(')')) {
                visible.push_str(rest);
                if !link.contains("://") && !link.starts_with("mailto:") {
                    let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
                    page.links.push((resolve(path, target), anchor.to_owned()));
                }
            }
            if line.starts_with('#') {
                page.add_heading(visible.trim_start_matches('#').trim());
            }
        }
        page
    }

    /// GitHub's anchor: lower case, no punctuation, hyphens for spaces, and a number for a repeated heading.
    fn add_heading(&mut self, heading: &str) {
        let mut slug = heading.to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
}

/// The path from the root that `target` means on the page at `page`.
fn resolve(page: &str, target: &str) -> String {
    if target.is_empty() {
        return page.to_owned();
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            _ => parts.push(part),
        }
    }
    parts.join("/")
}
