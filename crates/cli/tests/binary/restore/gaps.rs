//! Readers learn of the messages that a restore has lost, and a restore brings back none that were erased.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use super::{Ids, Node, TOPICS, files_with, offline, wait_flushed};
use crate::backup::sh;

impl Node<'_> {
    /// The payloads of a page, and then `gap` if it reports one.
    fn page(&self, topic: usize, query: &str) -> String {
        let page = self.get(&format!("/messages/chat%2F{topic}?{query}"));
        let messages = page["messages"].as_array().unwrap().iter();
        let words = messages.map(|it| it["payload"].as_str().unwrap());
        Vec::from_iter(words.chain((page["gap"] == true).then_some("gap"))).join(" ")
    }

    /// The topic of the first message of a replay.
    fn replay_begins(&self, start: &str, filter: &str) -> String {
        let line = format!(
            "magpie sub -p {} -t '$from/{start}/{filter}' -q 1 -v -C 1 -W 60",
            self.mqtt_port
        );
        let (code, text) = sh(self.home, "", &line);
        assert_eq!(code, 0, "{text}");
        text.split(' ').next().unwrap().to_owned()
    }
}

fn restore<'a>(home: &'a Path, arguments: &str, name: &str) -> Node<'a> {
    offline(
        home,
        &format!("restore {arguments} --data-dir {name} --yes"),
        0,
    );
    Node::start(home, name, false)
}

#[test]
fn pages_and_replays_report_the_messages_that_restores_have_lost() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut ids) = (home.path(), Ids::new());
    let node = Node::start(home, "old", false);
    node.ctl("history set 'chat/#' --for 1d");
    node.add("m0", &mut ids);
    node.add("m1", &mut ids);
    node.ctl("backup first.backup");
    node.add("m2", &mut ids);
    drop(node);

    let node = restore(home, "first.backup", "second");
    node.add("m3", &mut ids);
    node.ctl("backup second.backup");
    drop(node);
    let node = restore(
        home,
        "second.backup --partitions 6 --resume-sessions",
        "third",
    );
    node.add("m4", &mut ids);
    let complete_from_ms = &node.get("/history-rules")["rules"][0]["complete_from_ms"];
    for (topic, ids) in &ids {
        let newest = node.get(&format!("/messages/chat%2F{topic}"));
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
            assert_eq!(node.page(*topic, &query), expected, "{topic} {query}");
        }
    }
    for (start, filter, expected) in [
        ("all", "chat/5", "$from/gap"),
        (&ids[&5][0], "chat/5", "$from/gap"),
        (&ids[&5][2], "chat/5", "$from/gap"),
        (&ids[&5][3], "chat/5", "chat/5"),
    ] {
        assert_eq!(node.replay_begins(start, filter), expected, "{start}");
    }
}

/// Restores from a directory whose files with the first messages are lost, and from sources that are older than an erasure. Returns the output.
fn restore_with_older_sources(home: &Path, keeps_record: bool) -> String {
    let mut ids = Ids::new();
    let node = Node::start(home, "old", true);
    node.ctl("history set 'chat/#' --for 1d");
    node.add("first", &mut ids);
    wait_flushed(&home.join("old"), "first", TOPICS);
    node.ctl("backup old.backup");
    drop(node);
    assert_eq!(sh(home, "", "cp -a old copy").0, 0);
    let age = (
        "MAGPIE_CLUSTER__ERASURE_RECORD_AGE",
        if keeps_record { "1d" } else { "0s" },
    );
    let node = Node::start_with(home, "old", &[("MAGPIE_CLUSTER__LOG_RETAIN", "300ms"), age]);
    node.ctl(&format!("erasure message chat/0 {} --wait", ids[&0][0]));
    node.add("second", &mut ids);
    node.ctl("erasure flush");
    let deadline = Instant::now() + Duration::from_secs(120);
    while node.ctl("erasure export").contains(r#""message""#) != keeps_record {
        assert!(Instant::now() < deadline, "the record is not as configured");
        std::thread::sleep(Duration::from_millis(500));
    }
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
    let home = tempfile::tempdir().unwrap();
    let output = restore_with_older_sources(home.path(), true);
    assert!(!output.contains("warning"), "{output}");
    let node = Node::start(home.path(), "new", false);
    assert_eq!(node.page(0, ""), "second");
    for topic in 1..TOPICS {
        assert_eq!(node.page(topic, ""), "second first");
    }
}

#[test]
fn an_older_source_is_not_used_if_the_record_lacks_a_later_erasure() {
    let home = tempfile::tempdir().unwrap();
    let (home, output) = (home.path(), restore_with_older_sources(home.path(), false));
    assert!(output.contains("erased later"), "{output}");
    let node = Node::start(home, "new", false);
    assert_eq!(node.page(0, ""), "second gap");
    // The other partition has only taken part in the flushes.
    let pages: Vec<_> = (1..TOPICS).map(|topic| node.page(topic, "")).collect();
    assert!(pages.iter().any(|it| it == "second first"), "{pages:?}");
    assert!(
        pages
            .iter()
            .all(|it| it == "second first" || it == "second gap"),
        "{pages:?}"
    );
}
