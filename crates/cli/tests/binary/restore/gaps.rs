//! Readers learn of the messages that a restore has lost, and a restore brings back none that were erased.

use std::fs;
use std::path::Path;
use std::time::Duration;

use magpie_tests::{Node, scratch_dir, sh, within};

use super::{Ids, TOPICS, add, files_with, offline, start, wait_flushed};

/// The payloads of a page, and then `gap` if it reports one.
pub(super) fn page(node: &Node, topic: usize, query: &str) -> String {
    let page = node.http.get(&format!("/messages/chat%2F{topic}?{query}"));
    let messages = page["messages"].as_array().unwrap().iter();
    let words = messages.map(|it| it["payload"].as_str().unwrap());
    Vec::from_iter(words.chain((page["gap"] == true).then_some("gap"))).join(" ")
}

/// The topic of the first message of a replay.
fn replay_begins(node: &Node, start: &str, filter: &str) -> String {
    let text = node.prints(&format!("sub -t $from/{start}/{filter} -q 1 -v -C 1 -W 60"));
    text.split(' ').next().unwrap().to_owned()
}

fn restore(home: &Path, arguments: &str, name: &str) -> Node {
    offline(
        home,
        &format!("restore {arguments} --data-dir {name} --yes"),
        0,
    );
    start(home, name, false)
}

#[test]
fn pages_and_replays_report_the_messages_that_restores_have_lost() {
    let home = scratch_dir();
    let (home, mut ids) = (home.path(), Ids::new());
    let node = start(home, "old", false);
    node.prints("ctl history set chat/# --for 1d");
    add(&node, "m0", &mut ids);
    add(&node, "m1", &mut ids);
    node.prints("ctl backup first.backup");
    add(&node, "m2", &mut ids);
    assert!(!node.run("ctl dump").2.contains("gap"));
    drop(node);

    let node = restore(home, "first.backup", "second");
    add(&node, "m3", &mut ids);
    node.prints("ctl backup second.backup");
    drop(node);
    let node = restore(
        home,
        "second.backup --partitions 6 --resume-sessions",
        "third",
    );
    add(&node, "m4", &mut ids);
    let (code, dump, report) = node.run("ctl dump");
    assert_eq!((code, dump.lines().count()), (0, 2 + 4 * ids.len()));
    assert!(dump.contains(r#"{"type":"gap","#));
    assert!(report.contains("history has a gap"), "{report}");
    let complete_from_ms = &node.http.get("/history-rules")["rules"][0]["complete_from_ms"];
    for (topic, ids) in &ids {
        let newest = node.http.get(&format!("/messages/chat%2F{topic}"));
        let from_ms = newest["complete_from_ms"].as_u64().unwrap();
        assert_eq!(*complete_from_ms, from_ms);
        for (query, expected) in [
            (String::new(), "m4 m3 m1 m0 gap"),
            ("limit=2".to_owned(), "m4 m3"),
            (format!("before={}", ids[3]), "m1 m0 gap"),
            (format!("before={}", ids[1]), "m0"),
            (format!("after={}&limit=1", ids[0]), "m1"),
            (format!("after={}", ids[0]), "m1 m3 m4 gap"),
            (format!("after={}", ids[2]), "m3 m4 gap"),
            (format!("after={}", ids[3]), "m4"),
            (format!("from={}", from_ms - 1), "m3 m4 gap"),
            (format!("from={from_ms}"), "m3 m4"),
        ] {
            assert_eq!(page(&node, *topic, &query), expected, "{topic} {query}");
        }
    }
    for (start, filter, expected) in [
        ("all", "chat/5", "$from/gap"),
        (&ids[&5][0], "chat/5", "$from/gap"),
        (&ids[&5][2], "chat/5", "$from/gap"),
        (&ids[&5][3], "chat/5", "chat/5"),
    ] {
        assert_eq!(replay_begins(&node, start, filter), expected, "{start}");
    }
}

#[test]
fn a_restore_of_one_side_of_a_fork_applies_the_erasures_of_the_other() {
    let home = scratch_dir();
    let (home, mut ids) = (home.path(), Ids::new());
    let node = start(home, "kept", false);
    node.prints("ctl history set chat/# --for 1d");
    add(&node, "common", &mut ids);
    drop(node);
    assert_eq!(sh(home, "cp -a kept other").0, 0);
    add(&start(home, "kept", false), "kept", &mut ids);

    let node = start(home, "other", false);
    node.prints("ctl erasure topic chat/23");
    add(&node, "other", &mut ids);
    node.prints(&format!("ctl erasure message chat/0 {}", ids[&0][0]));
    // After the fork, an id means something else on each side.
    node.prints(&format!("ctl erasure message chat/1 {}", ids[&1][1]));
    drop(node);

    let file = home.join("kept/node.json");
    let identity = fs::read_to_string(&file).unwrap();
    let fenced = r#""fenced": "it has acknowledged writes that other nodes have lost""#;
    fs::write(file, identity.replace(r#""fenced": null"#, fenced)).unwrap();
    let line = "restore --from-data-dir kept other --data-dir new --yes --resume-sessions";
    let plan = offline(home, line, 0);
    let node = start(home, "new", false);
    let pages = [0, 1, 2, 23].map(|topic| page(&node, topic, ""));
    assert_eq!(pages, ["kept", "kept common", "kept common", ""]);
    assert!(plan.contains("are discarded"), "{plan}");
    assert!(!plan.contains("outdated or wrong"), "{plan}");
}

/// Restores from a directory whose files with the first messages are lost, and from sources that are older than an erasure. Returns the output.
fn restore_with_older_sources(home: &Path, keeps_record: bool) -> String {
    let mut ids = Ids::new();
    let node = start(home, "old", true);
    // The small budget prevents merges, which could put later messages into the files that are lost.
    node.prints("ctl history set chat/# --for 1d --bytes 64KiB");
    add(&node, "first", &mut ids);
    wait_flushed(&home.join("old"), "first", TOPICS);
    node.prints("ctl backup old.backup");
    drop(node);
    assert_eq!(sh(home, "cp -a old copy").0, 0);
    let age = (
        "cluster.erasure_record_age",
        if keeps_record { "1d" } else { "0s" },
    );
    let node = Node::at(home, "old", &[("cluster.log_retain", "300ms"), age]).started();
    node.prints(&format!("ctl erasure message chat/0 {} --wait", ids[&0][0]));
    add(&node, "second", &mut ids);
    node.prints("ctl erasure flush");
    within(
        Duration::from_secs(120),
        "the record is as configured",
        || node.prints("ctl erasure export").contains(r#""message""#) == keeps_record,
    );
    drop(node);
    for (number, path) in files_with(&home.join("old"), "first")
        .into_iter()
        .enumerate()
    {
        match number % 2 {
            0 => fs::write(path, "damaged").unwrap(),
            _ => fs::remove_file(path).unwrap(),
        }
    }

    let line = "restore --from-data-dir old copy old.backup --data-dir new --yes --resume-sessions";
    offline(home, line, 0)
}

#[test]
fn an_older_source_replaces_history_files_without_what_was_erased_since() {
    let home = scratch_dir();
    let output = restore_with_older_sources(home.path(), true);
    assert!(!output.contains("warning"), "{output}");
    let node = start(home.path(), "new", false);
    assert_eq!(page(&node, 0, ""), "second");
    for topic in 1..TOPICS {
        assert_eq!(page(&node, topic, ""), "second first");
    }
}

#[test]
fn an_older_source_is_not_used_if_the_record_lacks_a_later_erasure() {
    let home = scratch_dir();
    let (home, output) = (home.path(), restore_with_older_sources(home.path(), false));
    assert!(output.contains("erased later"), "{output}");
    let node = start(home, "new", false);
    assert_eq!(page(&node, 0, ""), "second gap");
    // The other partition has only taken part in the flushes.
    let pages: Vec<_> = (1..TOPICS).map(|topic| page(&node, topic, "")).collect();
    assert!(pages.iter().any(|it| it == "second first"), "{pages:?}");
    assert!(
        pages
            .iter()
            .all(|it| it == "second first" || it == "second gap"),
        "{pages:?}"
    );
}
