//! A data directory with a deleted or damaged file: `inspect` and `start` name it, and say what to do.

use std::fs;
use std::path::Path;
use std::process::Command;

use magpie_storage::{Log, Options, RealDisk};
use magpie_tests::{
    Cluster, Node, WITHIN_A_MINUTE, magpie, output, scratch_dir, sh, until, wrapped,
};

/// Runs a command on `copy`, which is `data` after `damage`. Returns its output.
fn after(home: &Path, damage: &str, mut command: Command, code: i32) -> String {
    let copy = format!("rm -rf copy && cp -a data copy && cd copy && {damage}");
    assert_eq!(sh(home, &copy), (0, String::new()), "{damage}");
    let (found, output) = output(command.current_dir(home));
    assert_eq!(found, code, "{damage}: {output}");
    output
}

fn inspect() -> Command {
    magpie(&["inspect", "copy"])
}

/// A node that is killed may not have stored its last commit indexes.
fn forget_commit_indexes(dir: &Path) {
    let (log, _) = Log::open(dir, Options::default(), RealDisk).unwrap();
    for group in log.groups() {
        // The stored value is a term and an index.
        let term = log.committed(group).unwrap().slice(..8);
        let index = log.range(group).start.max(1).to_le_bytes();
        let committed = [&term[..], &index].concat();
        log.save_committed(group, committed.into()).unwrap();
    }
    log.close();
}

#[test]
fn damage_is_named_with_what_to_do() {
    let home = scratch_dir();
    let home = home.path();
    let node = Node::at(home, "data", &[]).started();
    // The erasure moves the message from the log to a history file.
    node.ctl("history set chat/# --for 1d");
    node.prints("pub -q 1 -t chat/a -m x");
    node.prints("pub -q 1 -t chat/b -m x");
    node.ctl("membership add ann chat/b");
    node.ctl("erasure topic chat/a --yes");
    node.ctl("erasure flush");
    drop(node);
    assert!(after(home, "true", inspect(), 0).contains("is intact"));

    let output = after(home, "rm history/*/*.run", inspect(), 1);
    let is_named = output.contains("a history file is missing in history/");
    assert!(
        is_named && output.contains("Keep the directory"),
        "{output}"
    );
    assert!(!output.contains("is intact"), "{output}");

    forget_commit_indexes(&home.join("data/log"));
    let copy = Node::at(home, "copy", &[]);
    // The timeout ends a node that starts although it should not.
    let script = format!("{WITHIN_A_MINUTE} \"$@\"");
    let start = || wrapped(&script, &copy.configured("start"));
    for (damage, named) in [
        ("rm -r history", "the only copy of history"),
        ("rm history/*/erased-*", "erased-* is missing"),
    ] {
        let output = after(home, damage, start(), 71);
        assert!(output.contains(named), "{damage}: {output}");
    }
    for (damage, named) in [
        ("rm -r memberships", "copy/memberships/raft-"),
        (
            "for f in memberships/*; do echo >$f; done",
            "the file is truncated",
        ),
        (
            "rm log/*.log",
            "copy/log: damaged: the files of the write-ahead log",
        ),
        ("rm node.json", "node.json"),
        ("rm -r node.json log", "node.json"),
        (
            "for it in log/*.log; do head -c 8192 $it >short && mv short $it; done",
            "the segment is truncated",
        ),
        (
            "echo overwritten >db/conf",
            "copy/db: damaged: a file of the key-value store",
        ),
        (
            "rm -r db && mkdir db",
            "entries are missing between the checkpoint",
        ),
    ] {
        for (command, code) in [(inspect(), 1), (start(), 71)] {
            let output = after(home, damage, command, code);
            let has_advice = output.contains("Do not delete the directory");
            assert!(output.contains(named) && has_advice, "{damage}: {output}");
        }
    }
}

#[test]
fn a_deleted_directory_is_saved_and_an_older_log_is_only_restored() {
    let home = scratch_dir();
    let home = home.path();
    let mut node = Node::at(home, "data", &[]).started();
    node.prints("pub -q 1 -r -t a -m first");
    node.freeze();
    assert_eq!(sh(home, "cp -a data/log older && rm -r data").0, 0);
    node.thaw();
    node.prints("pub -q 1 -r -t a -m second");
    node.wait_for("the deleted files are saved");
    assert!(node.has_alarm("files_deleted"));
    assert_eq!(sh(home, "rm data/log/*.log").0, 0);
    node.stop();

    let output = after(home, "rm -r log && mv ../older log", inspect(), 1);
    assert!(output.contains("the newest writes are missing"), "{output}");
    let (code, output) = sh(
        home,
        "magpie restore --yes --data-dir new --from-data-dir copy",
    );
    let warns = output.contains("the newest writes are missing");
    assert!(code == 0 && warns, "{output}");
    node.start();
    assert_eq!(node.prints("sub -t a -C 1 -W 60"), "second\n");
}

#[test]
fn a_node_whose_log_was_truncated_accepts_no_more_messages() {
    let home = scratch_dir();
    let home = home.path();
    let node = Node::at(home, "data", &[]).started();
    let message = r#"{"topic": "a", "qos": 1, "payload": "x"}"#;
    node.http.expect("POST /publish", message, 200);
    assert_eq!(sh(home, "for f in data/log/*.log; do : >$f; done").0, 0);
    until("the node is not ready", || !node.http.is_ready());
    let (_, reason) = node.sh("magpie health");
    assert!(reason.contains("cannot be saved"), "{reason}");
    node.http.expect("POST /publish", message, 507);
}

/// The simulation covers the repair from other replicas.
#[test]
fn a_queued_message_without_an_intact_copy_is_counted_as_lost() {
    let home = scratch_dir();
    let home = home.path();
    let start = |name| Node::at(home, name, &[("cluster.log_retain", "300ms")]).started();
    let phone =
        |node: &Node, options| node.prints(&format!("sub -q 1 -t inbox -c -i phone {options}"));
    let node = start("data");
    phone(&node, "-E");
    for text in ["first", "second", "third"] {
        node.prints(&format!("pub -q 1 -t inbox -m {text}"));
    }
    // The erasure moves the messages from the log to a payload file.
    node.ctl("erasure flush");
    node.ctl("backup whole.backup");
    node.prints("pub -q 1 -t inbox -m fourth");
    drop(node);

    let output = after(home, "rm -r payloads", inspect(), 1);
    assert!(
        output.contains("3 queued messages of partition"),
        "{output}"
    );
    after(home, "true", inspect(), 0);
    for entry in fs::read_dir(home.join("copy/payloads")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(6).position(|it| it == b"second") {
            bytes[at..at + 6].make_ascii_uppercase();
            fs::write(path, bytes).unwrap();
        }
    }
    let (code, output) = sh(home, "magpie inspect copy");
    assert_eq!(code, 1, "{output}");
    assert!(
        output.contains("copy/payloads/raft-") && output.contains("checksum"),
        "{output}"
    );
    let warning = "1 queued messages are not restored";
    let restore = |name, sources| {
        let (code, output) = sh(
            home,
            &format!("magpie restore --yes --data-dir {name} {sources}"),
        );
        assert_eq!(code, 0, "{output}");
        output
    };
    assert!(restore("partial", "--from-data-dir copy").contains(warning));
    assert!(!restore("whole", "whole.backup --from-data-dir copy").contains(warning));

    let has_loss = |node: &Node| node.ctl("sessions show phone")["messages_lost"] == true;
    assert!(has_loss(&start("partial")));
    let node = start("whole");
    assert!(!has_loss(&node));
    assert_eq!(phone(&node, "-C 4 -W 60"), "first\nsecond\nthird\nfourth\n");
    drop(node);
    let node = start("copy");
    assert_eq!(phone(&node, "-C 3 -W 60"), "first\nthird\nfourth\n");
    let alarms = node.sh("magpie ctl alarms").1;
    assert!(
        alarms.contains("1 queued messages were lost because no replica has an intact copy"),
        "{alarms}"
    );
}

#[test]
fn a_restore_of_the_state_reports_missing_parts_and_awaited_history() {
    let home = scratch_dir();
    let home = home.path();
    let node = Node::at(home, "data", &[]).started();
    node.ctl("history set chat/# --for 1d");
    node.prints("pub -q 1 -t chat/a -m x");
    fs::create_dir(home.join("backups")).unwrap();
    node.ctl("backup backups --per-partition");
    assert!(!node.prints("ctl status").contains("restore-history"));
    drop(node);
    for (name, slip, warns) in [
        ("whole", "true", false),
        ("bare", "rm backups/*.part*", true),
    ] {
        let restore = format!("{slip} && magpie restore backups --state-only --data-dir {name}");
        let (code, output) = sh(home, &restore);
        assert_eq!(
            (code, output.contains("warning: parts of")),
            (0, warns),
            "{output}"
        );
    }
    let node = Node::at(home, "bare", &[]).started();
    assert!(node.prints("ctl status").contains("restore-history"));
    assert_eq!(node.ctl("status")["awaits_history"], true);
}

/// Queues a message for an offline session, and moves it from the log to the files.
fn queue_in_files(node: &Node) {
    node.prints("sub -q 1 -t inbox -c -i phone -E");
    node.prints("pub -q 1 -t inbox -m first");
    node.ctl("erasure flush");
}

fn await_alarm(node: &Node, text: &str) {
    until(text, || node.sh("magpie ctl alarms").1.contains(text));
}

/// The simulation covers files that go and come back while the nodes run.
#[test]
fn missing_files_are_awaited_until_the_operator_gives_them_up() {
    let home = scratch_dir();
    let home = home.path();
    let start = |name| Node::at(home, name, &[("partitions", "1")]).started();
    let phone = |node: &Node| node.prints("sub -q 1 -t inbox -c -i phone -C 1 -W 60");
    let node = start("data");
    node.ctl("history set inbox --for 1d");
    queue_in_files(&node);
    node.prints("pub -q 1 -t inbox -m second");
    drop(node);
    let slip = "cp -a data whole && rm data/payloads/* data/history/0/*.run";
    assert_eq!(sh(home, slip).0, 0);

    let node = start("data");
    await_alarm(&node, "give-up-files");
    until("several rounds of repair", || {
        node.http.metric("magpie_history_repair_stalled_seconds") >= Some(2)
    });
    drop(node);
    let mend = "cp -a data lost && cp whole/payloads/* data/payloads \
                && cp whole/history/0/*.run data/history/0";
    assert_eq!(sh(home, mend).0, 0);
    let node = start("data");
    assert_eq!(phone(&node), "first\n");
    assert!(node.prints("ctl history show inbox").contains("first"));

    let node = start("lost");
    assert_eq!(node.run("ctl give-up-files").0, 1);
    assert_eq!(node.ctl("give-up-files --yes")["partitions"][0], 0);
    until("the session reports the loss", || {
        node.prints("ctl sessions show phone")
            .contains("has lost queued messages")
    });
    assert_eq!(phone(&node), "second\n");
    await_alarm(&node, "1 queued messages were lost");
    await_alarm(&node, "1 ranges of history were lost");
}

#[test]
fn the_only_intact_copy_of_a_queue_is_removed_only_by_force() {
    let mut cluster = Cluster::new(&[("partitions", "1")]).started();
    let nodes = &mut cluster.nodes;
    queue_in_files(&nodes[0]);
    nodes[2].kill();
    for node in &nodes[..2] {
        fs::remove_dir_all(node.data_dir().join("payloads")).unwrap();
    }
    until("the node is down", || {
        nodes[0].prints("ctl status").contains("1 down")
    });
    until("the refusal", || {
        let refusal = nodes[0].try_ctl("remove node3", "").unwrap_err();
        refusal.contains("only copy of some queued messages")
    });
    nodes[0].ctl("remove node3 --force");
}
