//! `magpie restore` with history and sinks, from backups and directories, also to more partitions. Each cluster has one node.

mod gaps;
mod import;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use magpie_tests::{Node, scratch_dir, sh, until};
use serde_json::{Value, json};

/// Enough to reach all partitions.
const TOPICS: usize = 24;
const PATIENCE: Duration = Duration::from_secs(60);

/// The ids of each topic's messages, oldest first.
type Ids = BTreeMap<usize, Vec<String>>;

/// Starts a node on the directory `name`. If it `flushes`, it writes its history files several times a second; otherwise it only has its log.
fn start(home: &Path, name: &str, flushes: bool) -> Node {
    let log_retain = if flushes { "300ms" } else { "1h" };
    Node::at(home, name, &[("cluster.log_retain", log_retain)]).started()
}

/// Publishes a message with its idempotency key to each topic, and returns their ids.
fn publish(node: &Node, text: &str) -> Vec<String> {
    // History stores the key too, and `wait_flushed` must find the text once for each message.
    let key = text.to_uppercase();
    let publish = |topic| {
        let body = json!({ "topic": format!("chat/{topic}"), "payload": text, "key": key });
        id_of(&node.http.expect("POST /publish", body, 200))
    };
    (0..TOPICS).map(publish).collect()
}

fn add(node: &Node, text: &str, ids: &mut Ids) {
    for (topic, id) in publish(node, text).into_iter().enumerate() {
        ids.entry(topic).or_default().push(id);
    }
}

/// Reads all history backwards, in pages of one message.
fn history(node: &Node) -> Ids {
    let mut all = Ids::new();
    for topic in 0..TOPICS {
        let mut before = Some(String::new());
        while let Some(query) = before {
            let page = node
                .http
                .get(&format!("/messages/chat%2F{topic}?limit=1{query}"));
            for message in page["messages"].as_array().unwrap() {
                all.entry(topic).or_default().insert(0, id_of(message));
            }
            before = page["next"].as_str().map(|id| format!("&before={id}"));
        }
    }
    all
}

fn id_of(message: &Value) -> String {
    message["id"].as_str().unwrap().to_owned()
}

/// Runs `magpie` without a node, and returns its output.
fn offline(home: &Path, line: &str, expected_code: i32) -> String {
    let (code, text) = sh(home, &format!("magpie {line}"));
    assert_eq!(code, expected_code, "{line}: {text}");
    text
}

fn inspect(home: &Path, name: &str) -> Value {
    serde_json::from_str(&offline(home, &format!("inspect --json {name}"), 0)).unwrap()
}

/// The history files of a data directory that contain `text`.
fn files_with(directory: &Path, text: &str) -> Vec<PathBuf> {
    let partitions = fs::read_dir(directory.join("history"))
        .into_iter()
        .flatten();
    let files = partitions.flat_map(|it| fs::read_dir(it.unwrap().path()).unwrap());
    let has_text = |path: &PathBuf| {
        path.extension().is_some_and(|it| it == "run")
            && String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text)
    };
    files
        .map(|it| it.unwrap().path())
        .filter(has_text)
        .collect()
}

/// Waits until each of `count` messages with this payload is in a history file.
fn wait_flushed(directory: &Path, text: &str, count: usize) {
    let in_file = |path: &PathBuf| {
        String::from_utf8_lossy(&fs::read(path).unwrap_or_default())
            .matches(text)
            .count()
    };
    until("the messages are flushed", || {
        let files = files_with(directory, text);
        files.iter().map(in_file).sum::<usize>() >= count
    });
}

/// Starts an HTTP receiver, and returns its URL and the ids of the events that it gets.
fn receiver() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (sender, ids) = mpsc::sync_channel(10_000);
    let serve = move |mut stream: TcpStream| {
        let mut reader = BufReader::new(&stream);
        let lines = (&mut reader)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty());
        let lengths = lines.filter_map(|line| {
            line.to_lowercase()
                .strip_prefix("content-length: ")?
                .parse()
                .ok()
        });
        let mut body = vec![0; lengths.last()?];
        reader.read_exact(&mut body).ok()?;
        for event in serde_json::from_slice::<Vec<Value>>(&body).unwrap() {
            sender.send(id_of(&event)).ok()?;
        }
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
            .ok()
    };
    std::thread::spawn(move || {
        listener
            .incoming()
            .map_while(Result::ok)
            .map(serve)
            .for_each(drop)
    });
    (url, ids)
}

#[test]
fn history_sinks_and_ids_survive_two_splits() {
    let home = scratch_dir();
    let (home, mut ids, (url, received)) = (home.path(), Ids::new(), receiver());
    let node = start(home, "two", true);
    node.prints("ctl history set chat/# --for 1d");
    node.prints(&format!(
        "ctl sink add all --filter chat/# --url {url} --batch 10"
    ));
    node.prints("ctl sink pause all");
    add(&node, "first", &mut ids);
    wait_flushed(&home.join("two"), "first", 2 * TOPICS);
    add(&node, "second", &mut ids);
    node.prints("ctl backup two.backup");
    drop(node);
    for source in ["two", "two.backup"] {
        let found = inspect(home, source);
        let counts = [
            "history_rules",
            "history_messages",
            "sinks",
            "sink_messages",
        ]
        .map(|name| &found[name]);
        assert_eq!(
            json!(counts),
            json!([1, 2 * TOPICS, 1, 2 * TOPICS]),
            "{source}"
        );
    }

    for number in [0, 1, 5, 1026, 70_000] {
        let refusal = offline(
            home,
            &format!("restore two.backup --data-dir six --partitions {number}"),
            1,
        );
        assert!(refusal.contains("2, 4, 6, 8, ..., 1024"), "{refusal}");
    }
    let output = offline(home, "restore two.backup --data-dir six --partitions 6", 0);
    assert!(
        output.contains("All sinks are paused") && !output.contains("warning"),
        "{output}"
    );
    let node = start(home, "six", false);
    assert_eq!(history(&node), ids);
    add(&node, "third", &mut ids);
    drop(node);

    // The third messages are only in the log.
    assert!(files_with(&home.join("six"), "third").is_empty());
    let output = offline(
        home,
        "restore --from-data-dir six --data-dir twelve --partitions 12 --yes",
        0,
    );
    assert!(!output.contains("warning"), "{output}");
    let node = start(home, "twelve", false);
    add(&node, "fourth", &mut ids);
    node.prints("ctl backup twelve.backup");
    drop(node);

    offline(home, "restore twelve.backup --data-dir last", 0);
    let node = start(home, "last", true);
    for (round, text) in ["first", "second", "third", "fourth"]
        .into_iter()
        .enumerate()
    {
        let first_ids: Vec<_> = ids.values().map(|it| it[round].clone()).collect();
        assert_eq!(publish(&node, text), first_ids, "the retry of {text}");
    }
    add(&node, "fifth", &mut ids);
    assert_eq!(history(&node), ids);
    assert!(received.try_recv().is_err());
    node.prints("ctl sink resume all");
    let mut missing: BTreeSet<_> = ids.into_values().flatten().collect();
    while !missing.is_empty() {
        let id = received.recv_timeout(PATIENCE).unwrap();
        assert!(missing.remove(&id), "{id} is unknown, or came twice");
    }
}

#[test]
fn without_history_a_rule_begins_at_the_restore_and_a_sink_keeps_its_backlog() {
    let home = scratch_dir();
    let (home, mut lost, mut ids) = (home.path(), Ids::new(), Ids::new());
    let node = start(home, "old", false);
    node.prints("ctl history set chat/# --for 1d");
    node.prints(&format!(
        "ctl sink add all --filter chat/# --url {} --batch 10",
        receiver().0
    ));
    node.prints("ctl sink pause all");
    add(&node, "first", &mut lost);
    node.prints("ctl backup old.backup --no-history");
    drop(node);
    let found = inspect(home, "old.backup");
    let facts = ["omits_history", "history_messages", "sink_messages"].map(|name| &found[name]);
    assert_eq!(json!(facts), json!([true, 0, TOPICS]));

    let output = offline(home, "restore old.backup --data-dir new", 0);
    assert!(
        output.contains("begins at the restore") && !output.contains("warning"),
        "{output}"
    );
    let restored = inspect(home, "new");
    assert_eq!(
        json!([restored["history_holes"], restored["sink_messages"]]),
        json!([0, TOPICS])
    );
    let node = start(home, "new", false);
    add(&node, "second", &mut ids);
    assert_eq!(history(&node), ids);
    let page = node
        .http
        .get(&format!("/messages/chat%2F0?after={}", lost[&0][0]));
    assert_eq!(page["gap"], true);
    assert!(page["complete_from_ms"].as_u64() > found["started_ms"].as_u64());
}

#[test]
fn another_source_replaces_a_damaged_history_file() {
    let home = scratch_dir();
    let (home, mut ids) = (home.path(), Ids::new());
    let (old, node) = (home.join("old"), start(home, "old", true));
    node.prints("ctl history set chat/# --for 1d");
    for text in ["first", "second"] {
        add(&node, text, &mut ids);
        wait_flushed(&old, text, TOPICS);
    }
    drop(node);
    // After a restore, no log has these messages.
    offline(
        home,
        "restore --from-data-dir old --data-dir files --yes",
        0,
    );
    let node = start(home, "files", false);
    node.prints("ctl backup older.backup");
    add(&node, "third", &mut ids);
    drop(node);
    assert_eq!(sh(home, "cp -a files copy").0, 0);
    let damaged = files_with(&home.join("files"), "second").remove(0);
    let mut bytes = fs::read(&damaged).unwrap();
    bytes[10] ^= 1;
    fs::write(&damaged, &bytes).unwrap();
    let refusal = offline(home, "inspect files", 1);
    assert!(
        refusal.contains(damaged.file_name().unwrap().to_str().unwrap()),
        "{refusal}"
    );

    let output = offline(
        home,
        "restore --from-data-dir files --data-dir alone --yes",
        0,
    );
    assert!(
        output.contains("lack a part of the history of chat/#"),
        "{output}"
    );
    let found = inspect(home, "alone");
    assert!(
        (TOPICS + 1..3 * TOPICS).contains(&(found["history_messages"].as_u64().unwrap() as usize))
    );
    assert_eq!(found["history_holes"], 0);
    for (sources, name) in [
        ("files copy", "both"),
        ("copy files", "reversed"),
        ("files older.backup", "mixed"),
    ] {
        let output = offline(
            home,
            &format!("restore --from-data-dir {sources} --data-dir {name} --yes"),
            0,
        );
        assert!(!output.contains("warning"), "{output}");
        assert_eq!(history(&start(home, name, false)), ids);
    }
    assert_eq!(fs::read(&damaged).unwrap(), bytes);
}

#[test]
fn erased_messages_stay_out_of_backups_and_restored_clusters() {
    let home = scratch_dir();
    let (home, mut ids) = (home.path(), Ids::new());
    let erase_first = |node: &Node, ids: &mut Ids, topic: usize| {
        let id = ids.remove(&topic).unwrap().remove(0);
        node.prints(&format!("ctl erasure message chat/{topic} {id}"));
    };
    let node = start(home, "old", false);
    node.prints("ctl history set chat/# --for 1d");
    add(&node, "first", &mut ids);
    erase_first(&node, &mut ids, 0);
    node.prints("ctl backup old.backup");
    drop(node);
    let found = inspect(home, "old.backup");
    assert_eq!(
        json!([found["messages"], found["history_messages"]]),
        json!([TOPICS - 1, TOPICS - 1])
    );

    for (source, name) in [
        ("old.backup", "from-backup"),
        ("--from-data-dir old --yes", "from-directory"),
    ] {
        offline(
            home,
            &format!("restore {source} --data-dir {name} --partitions 8"),
            0,
        );
        let (node, mut ids) = (start(home, name, false), ids.clone());
        assert_ne!(node.http.get("/erasures")["pending"], 0);
        assert_eq!(history(&node), ids);
        // Most of these ids name a partition that no longer has the topic.
        (1..9).for_each(|topic| erase_first(&node, &mut ids, topic));
        node.prints("ctl erasure flush");
        assert_eq!(node.http.get("/erasures")["pending"], 0);
        assert_eq!(history(&node), ids);
    }
}
