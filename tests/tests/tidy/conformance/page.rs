//! The page for readers.

use std::fmt::Write;

use super::citations::{Citations, CitingItem};
use super::rules::{Binds, Lacks, Rule, Rulebook};
use crate::tidy::tree::short_path;

const INTRO: &str = "\
<!-- Generated from the files beside this page and the citations in the sources: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-tests --test tidy conformance -->

# Conformance

MQTT 3.1.1 has 141 numbered rules, and MQTT 5.0 has 251. The same rule often has another number in each version. This page
gives the meaning of each rule in our words, the code that enforces it, and the test that shows it. The manual describes the
[deviations](../../docs/reference/mqtt.md#deviations-from-the-standard) for users.

Code and tests are found by the numbers that they cite: `[MQTT-3.1.2-22]` for 5.0, and `[MQTT-3.1.2-24 v3.1.1]` for 3.1.1.
A rule for servers that lacks either fails the build, unless it is listed as a deviation. For a rule that binds only clients,
the table says how the server treats a client that breaks it. MQTT 3.1 has no numbered rules, and is served like 3.1.1 unless
the sources say otherwise.
";

/// What the parts of the standards are about.
const PARTS: [(&str, &str); 25] = [
    ("1", "Data representation"),
    ("2", "Packet format"),
    ("3.1", "CONNECT"),
    ("3.2", "CONNACK"),
    ("3.3", "PUBLISH"),
    ("3.4", "PUBACK"),
    ("3.5", "PUBREC"),
    ("3.6", "PUBREL"),
    ("3.7", "PUBCOMP"),
    ("3.8", "SUBSCRIBE"),
    ("3.9", "SUBACK"),
    ("3.10", "UNSUBSCRIBE"),
    ("3.11", "UNSUBACK"),
    ("3.12", "PINGREQ"),
    ("3.14", "DISCONNECT"),
    ("3.15", "AUTH"),
    ("4.1", "Session"),
    ("4.2", "Network connection"),
    ("4.3", "Quality of service"),
    ("4.4", "Sending again"),
    ("4.5", "Receipt"),
    ("4.6", "Order"),
    ("4.7", "Topics and filters"),
    ("6", "WebSocket"),
    ("7", "Conformance"),
];

/// Where the versions differ.
const PARTS_3_1_1: [(&str, &str); 1] = [("4.8", "Errors")];
const PARTS_5_0: [(&str, &str); 4] = [
    ("4.8", "Shared subscriptions"),
    ("4.9", "Flow control"),
    ("4.12", "Enhanced authentication"),
    ("4.13", "Errors"),
];

/// The whole page.
pub(super) fn of(books: &[Rulebook], citations: &Citations) -> String {
    let mut page = String::from(INTRO);
    page.push_str("\n| | Rules | Bind the server | Met, with a test | Cannot arise | Deviates by design | Not met | Bind clients only |\n");
    page.push_str("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n");
    for book in books {
        let bind = book.rules.iter().filter(|rule| rule.binds_server()).count();
        let moot = book.rules.iter().filter(|rule| rule.moot.is_some()).count();
        let missing = book.missing.len();
        let by_design = book.missing.iter().filter(|it| it.by_design).count();
        put(
            &mut page,
            format_args!(
                "| MQTT {} | {} | {bind} | {} | {moot} | {by_design} | {} | {} |\n",
                book.version,
                book.rules.len(),
                bind - moot - missing,
                missing - by_design,
                book.rules.len() - bind,
            ),
        );
    }
    for book in books {
        put_missing(&mut page, book);
    }
    for book in books {
        put(&mut page, format_args!("\n## MQTT {}\n", book.version));
        let mut part = "";
        for rule in &book.rules {
            let own = part_of(rule);
            if own != part {
                part = own;
                put_head(&mut page, book, part);
            }
            put_rule(&mut page, book, rule, citations);
        }
    }
    page
}

fn put_missing(page: &mut String, book: &Rulebook) {
    if book.missing.is_empty() {
        return;
    }
    put(
        page,
        format_args!("\n## Deviations from MQTT {}\n\n", book.version),
    );
    for missing in &book.missing {
        let verdict = if missing.by_design {
            "by design"
        } else {
            "not met"
        };
        put(
            page,
            format_args!("- **{}, {verdict}.** {}\n", missing.id, missing.reason),
        );
    }
}

fn put_head(page: &mut String, book: &Rulebook, part: &str) {
    let own = if book.version == "5.0" {
        &PARTS_5_0[..]
    } else {
        &PARTS_3_1_1
    };
    let (_, name) = PARTS
        .iter()
        .chain(own)
        .find(|(number, _)| *number == part)
        .unwrap_or_else(|| panic!("part {part} has a name"));
    put(page, format_args!("\n### {part} {name}\n\n"));
    page.push_str("| Rule | Meaning | Enforced at | Shown by |\n| --- | --- | --- | --- |\n");
}

fn put_rule(page: &mut String, book: &Rulebook, rule: &Rule, citations: &Citations) {
    let code = places(&citations.code_of(book, rule));
    let tests = places(&citations.tests_of(book, rule));
    let aside = match (&rule.why, &rule.moot, book.missing(&rule.id)) {
        (Some(why), _, _) => Some(format!("*binds clients*: {why}")),
        (_, Some(moot), _) => Some(format!("*cannot arise*: {moot}")),
        (_, _, Some(missing)) if missing.by_design => Some("**deviates by design**".to_owned()),
        (_, _, Some(missing)) if missing.lacks == Lacks::Cases => {
            Some("**not met in all cases**".to_owned())
        }
        (_, _, Some(_)) => Some("**not met**".to_owned()),
        (None, None, None) => None,
    };
    let code = [aside.unwrap_or_default(), code]
        .into_iter()
        .filter(|text| !text.is_empty())
        .collect::<Vec<_>>()
        .join("<br>");
    let whom = if rule.binds == Binds::Both {
        " (both ends)"
    } else {
        ""
    };
    put(
        page,
        format_args!(
            "| {} | {}{whom} | {code} | {tests} |\n",
            rule.id, rule.meaning
        ),
    );
}

/// Each file once, with what is in it.
fn places(places: &[CitingItem]) -> String {
    let mut text = String::new();
    let mut path = "";
    for place in places {
        if place.path != path {
            path = &place.path;
            let name = short_path(path);
            if !text.is_empty() {
                text.push_str("<br>");
            }
            put(&mut text, format_args!("[{name}](../../{path})"));
        }
        if let Some(item) = &place.item {
            put(&mut text, format_args!(" `{item}`"));
        }
    }
    text
}

/// The number before the second dot, and of chapters with few rules before the first.
fn part_of(rule: &Rule) -> &str {
    let mut dots = rule.id.match_indices('.').map(|(at, _)| at);
    let first = dots.next().expect("a rule has a section");
    let is_whole = ["1", "2", "6", "7"].contains(&&rule.id[..first]);
    let end = if is_whole { Some(first) } else { dots.next() };
    &rule.id[..end.expect("a section has three numbers")]
}

fn put(page: &mut String, text: std::fmt::Arguments<'_>) {
    page.write_fmt(text).expect("a string takes everything");
}
