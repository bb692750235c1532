//! The publish path uses the messenger only at the points that docs/ARCHITECTURE.md lists.
//!
//! A name belongs to the messenger if it is imported or re-exported from a module `chats`, or if it
//! contains one of [`TERMS`]. The terms find the fields and methods that need no import.

use std::collections::BTreeSet;
use std::fs;

use super::modules::{paths, tokens};
use super::source::is_test;
use super::tree::{File, fail_on, root, short_path, sources};

/// The modules that a message passes from its publisher to a subscriber, with their submodules.
const PUBLISH_PATH: [&str; 18] = [
    "broker/connection/reading",
    "broker/connection/outputs",
    "broker/connection/publishing",
    "broker/connection/check",
    "broker/auth/permissions",
    "broker/publish",
    "state/partition/batches/append",
    "state/partition/messages/publish",
    "state/partition/takeovers/fences",
    "state/partition/messages/received",
    "state/partition/messages/keys",
    "state/partition/messages/retained",
    "broker/delivery/tail",
    "broker/delivery/fan_out",
    "broker/delivery/subscribers",
    "broker/mailbox",
    "broker/connection/deliver",
    "broker/connection/writer",
];

/// The functions of those modules that only hold the memberships, or serve other packets.
const OFF_THE_PATH: [(&str, &str); 7] = [
    ("broker/auth/permissions.rs", "new"),
    ("broker/auth/permissions.rs", "memberships"),
    ("broker/auth/permissions.rs", "set_memberships"),
    ("broker/auth/permissions.rs", "may_know_of"),
    ("broker/auth/permissions.rs", "basis"),
    ("broker/auth/permissions.rs", "basis_at_insertion"),
    ("broker/connection/writer.rs", "send_chat_notice"),
];

const TERMS: [&str; 7] = [
    "amend",
    "chat",
    "marker",
    "membership",
    "mention",
    "push_cursor",
    "receipt",
];

/// A file, one of its functions, and a name of the messenger that the function uses.
type Point = (String, String, String);

#[test]
fn the_publish_path_uses_the_messenger_only_at_the_listed_points() {
    let page = fs::read_to_string(root().join("docs/ARCHITECTURE.md")).expect("the page");
    let listed = listed_points(&page);
    let used = used_points();
    let new = used.difference(&listed).map(|it| format!("new: {it:?}"));
    let gone = listed.difference(&used).map(|it| format!("gone: {it:?}"));
    fail_on(
        &Vec::from_iter(new.chain(gone)),
        "see docs/ARCHITECTURE.md#where-the-messenger-ends",
    );
}

#[test]
fn uses_are_found_by_import_reexport_and_term() {
    let text = "
use crate::chats::publish::{Claim, Editor as Author};
fn plain() { queue.push(\"chat\"); } // A marker.
fn imported(_: Author) { Claim::of(); }
struct Holder { claim: Claim }
fn reexported() { FilterHash::of(); }
fn by_term() { self.node.chats.mark(); }";
    let file = File {
        path: String::new(),
        text: text.to_owned(),
    };
    let expected = [
        ("imported", "Author"),
        ("imported", "Claim"),
        ("reexported", "FilterHash"),
        ("by_term", "chats"),
    ];
    assert_eq!(uses(&file, &["FilterHash"]), expected);
}

/// Reads the first three columns of the section's table.
fn listed_points(page: &str) -> BTreeSet<Point> {
    let mut sections = page.split("\n## ");
    let section = sections.find(|it| it.starts_with("Where the messenger ends"));
    let lines = section.expect("the section").lines();
    let mut points = BTreeSet::new();
    for row in lines.filter(|line| line.starts_with("| `")) {
        let row = row.replace(['`', ' '], "");
        let cells: Vec<&str> = row.split('|').collect();
        for name in cells[3].split(',') {
            points.insert((cells[1].to_owned(), cells[2].to_owned(), name.to_owned()));
        }
    }
    points
}

fn used_points() -> BTreeSet<Point> {
    let mut files: Vec<File> = sources().filter(|file| !is_test(file)).collect();
    for file in &mut files {
        file.path = short_path(&file.path);
    }
    let reexported: Vec<&str> = files
        .iter()
        .filter(|file| ["state/lib.rs", "state/partition.rs"].contains(&file.path.as_str()))
        .flat_map(|file| imported(&tokens(file)))
        .collect();
    assert!(reexported.contains(&"FilterHash"), "no re-export was found");

    let mut points = BTreeSet::new();
    for module in PUBLISH_PATH {
        let parent = format!("{module}.rs");
        let folder = format!("{module}/");
        assert!(files.iter().any(|it| it.path == parent), "{parent} is gone");
        let is_part = |file: &&File| file.path == parent || file.path.starts_with(&folder);
        for file in files.iter().filter(is_part) {
            for (function, name) in uses(file, &reexported) {
                if !OFF_THE_PATH.contains(&(&file.path, function)) {
                    points.insert((file.path.clone(), function.to_owned(), name.to_owned()));
                }
            }
        }
    }
    points
}

/// Each use of the messenger in a file, as the function and the name that it uses.
fn uses<'a>(file: &'a File, reexported: &[&str]) -> Vec<(&'a str, &'a str)> {
    let tokens = tokens(file);
    let imported = imported(&tokens);
    let is_of_messenger = |name: &str| {
        let has_term = TERMS.iter().any(|it| name.to_lowercase().contains(it));
        has_term || imported.contains(&name) || reexported.contains(&name)
    };
    let mut function = None;
    let mut found = Vec::new();
    for pair in tokens.windows(2) {
        match pair[0] {
            "fn" => function = Some(pair[1]),
            // A type may hold the messenger's data. Only the functions that use it count.
            "struct" | "enum" => function = None,
            name if is_of_messenger(name) => found.extend(function.map(|it| (it, name))),
            _ => {}
        }
    }
    found
}

/// The names that a file's `use` declarations take from a module `chats`.
fn imported<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    (1..tokens.len())
        .filter(|at| tokens[at - 1] == "use")
        .flat_map(|at| paths(&tokens[at..]))
        .filter(|path| path.contains(&"chats"))
        .filter_map(|path| path.last().copied())
        .collect()
}
