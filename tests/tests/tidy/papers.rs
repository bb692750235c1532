//! The documentation: ADR numbers, the changelog, and links.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::tree::{fail_on, files, root, short_path, sources};

#[test]
fn decisions_are_numbered_without_gaps() {
    let mut names: Vec<String> = files()
        .into_iter()
        .filter_map(|file| file.path.strip_prefix("docs/adr/").map(str::to_owned))
        .filter(|name| name != "README.md")
        .collect();
    names.sort();
    for (number, name) in names.iter().enumerate() {
        let expected = format!("{:04}-", number + 1);
        assert!(
            name.starts_with(&expected) && name.ends_with(".md"),
            "docs/adr/{name} should begin with {expected}"
        );
    }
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

/// The pages write `crates/server/broker/src/publish.rs` as `broker/publish.rs`.
#[test]
fn source_files_named_in_the_architecture_pages_exist() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    let text = read("docs/ARCHITECTURE.md") + &read("docs/developers/features.md");
    let sources: Vec<String> = sources().map(|file| short_path(&file.path)).collect();
    let missing: Vec<String> = text
        .split('`')
        .filter(|word| word.ends_with(".rs") && !root().join(word).exists())
        .filter(|word| word.contains('/') && !sources.iter().any(|path| path == word))
        .map(str::to_owned)
        .collect();
    fail_on(&missing, "the architecture pages name missing files");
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
