//! What scripts and service managers go by when a command has ended.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;

use magpie_tests::{Node, Process, Settings, forbid_writes, magpie, output, scratch_dir, wrapped};
use rustix::process::Signal;

use super::lists::check;

#[test]
fn exit_codes_of_commands_stay() {
    let nodes = [Node::new(&[("allow_anonymous", "false")]), Node::new(&[])].map(Node::started);
    let [port, open_port] = nodes.each_ref().map(|node| node.port.to_string());

    let cases: [(&str, &[&str]); 8] = [
        ("a command did its work", &["check-config"]),
        (
            "a command failed",
            &["ctl", "status", "--http", "127.0.0.1:1"],
        ),
        (
            "a command line was not understood",
            &["start", "--no-such-flag"],
        ),
        ("pub finds no server", &["pub", "-p", "1", "-t", "a", "-n"]),
        (
            "pub is refused, version 3.1.1",
            &["pub", "-p", &port, "-t", "a", "-n"],
        ),
        (
            "pub is refused, version 5",
            &["pub", "-p", &port, "-t", "a", "-n", "-V", "5"],
        ),
        (
            "sub -W ends without a message",
            &["sub", "-p", &open_port, "-t", "a", "-W", "1"],
        ),
        ("a node is not ready", &["health", "--http", "127.0.0.1:1"]),
    ];
    let found =
        cases.map(|(what, arguments)| format!("{what}: {}", output(&mut magpie(arguments)).0));
    check("exit_codes", &BTreeSet::from(found));
}

/// As in `magpie ctl sessions list | head`, and with a full disk behind `>`.
#[test]
fn an_output_that_nobody_reads_is_no_failure_and_one_that_is_lost_is() {
    let (reader, unread) = std::io::pipe().unwrap();
    drop(reader);
    let full = tempfile::tempfile().unwrap();
    for (output, expected, complaint) in [
        (Stdio::from(unread), 0, ""),
        (Stdio::from(full), 1, "magpie: the output cannot be written"),
    ] {
        // The limit makes each write to a file fail, and does not apply to a pipe.
        let script = "trap '' XFSZ; ulimit -f 0; exec \"$@\"";
        let mut command = wrapped(script, &magpie(&["config-reference"]));
        let ended = command.stdout(output).output().unwrap();
        let told = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(expected), "{told}");
        assert!(told.starts_with(complaint), "{told}");
        assert_eq!(told.is_empty(), complaint.is_empty(), "{told}");
    }
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "needs prlimit")]
fn exit_codes_of_start_stay() {
    let homes = scratch_dir();
    let data = |name: &str| -> PathBuf { homes.path().join(name) };
    let mut found = BTreeSet::new();
    let mut tell = |what: &str, code: Option<i32>| {
        found.insert(format!("{what}: {}", code.unwrap()));
    };
    let ended = |name, settings: Settings<'_>| Node::at(homes.path(), name, settings).spawn().end();
    tell("a setting is wrong", ended("wrong", &[("partitions", "0")]));
    // On newer data, 0.1.0 ended with 1, as if a setting were wrong: the list has the code of its successor.
    for (name, format) in [("damaged", "?"), ("newer", "1000")] {
        std::fs::create_dir(data(name)).unwrap();
        std::fs::write(data(name).join("FORMAT"), format).unwrap();
        tell(&format!("the data is {name}"), ended(name, &[]));
    }
    let stored = Node::at(homes.path(), "node", &[]);
    let mut node = Process::start(stored.configured("start"));
    node.wait_for("listening");
    tell("the data is in use", ended("node", &[]));
    node.signal(Signal::TERM);
    tell("stopped by a signal", node.end());

    // A write beyond the limit of a file's size then fails, and does not end the process.
    let script = "trap '' XFSZ; exec \"$@\"";
    let mut node = Process::start(wrapped(script, &stored.configured("start")));
    node.wait_for("listening");
    forbid_writes(node.id());
    stored.run("ctl ban add user:x");
    tell("the disk fails", node.end());
    check("exit_codes_of_start", &found);
}
