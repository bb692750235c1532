//! What scripts and service managers go by when a command has ended.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use super::lists::{binary, check, run, start};
use crate::common::{Process, free_ports};

#[test]
fn exit_codes_of_commands_stay() {
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let port = ports.to_string();
    let mut node = Process::start(start(data.path(), ports, &["--allow-anonymous=false"]));
    node.wait_for("listening");
    let open = tempfile::tempdir().unwrap();
    let open_ports = free_ports(3);
    let open_port = open_ports.to_string();
    let mut open_node = Process::start(start(open.path(), open_ports, &[]));
    open_node.wait_for("listening");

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
    let found = cases.map(|(what, arguments)| format!("{what}: {}", run(&mut binary(arguments)).0));
    check("exit_codes", &BTreeSet::from(found));
}

/// As in `magpie ctl sessions list | head`, and with a full disk behind `>`.
#[test]
fn an_output_that_nobody_reads_is_no_failure_and_one_that_is_lost_is() {
    let (reader, unread) = std::io::pipe().unwrap();
    drop(reader);
    let full = std::fs::File::create("/dev/full").unwrap();
    for (output, expected, complaint) in [
        (Stdio::from(unread), 0, ""),
        (Stdio::from(full), 1, "magpie: the output cannot be written"),
    ] {
        let mut command = binary(&["config-reference"]);
        let ended = command.stdout(output).output().unwrap();
        let told = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(expected), "{told}");
        assert!(told.starts_with(complaint), "{told}");
        assert_eq!(told.is_empty(), complaint.is_empty(), "{told}");
    }
}

#[test]
fn exit_codes_of_start_stay() {
    let homes = tempfile::tempdir().unwrap();
    let data = |name: &str| -> PathBuf { homes.path().join(name) };
    let mut found = BTreeSet::new();
    let mut tell = |what: &str, code: Option<i32>| {
        found.insert(format!("{what}: {}", code.unwrap()));
    };
    let ended = |name: &str, flags: &[&str]| {
        let node = start(&data(name), free_ports(3), flags);
        Process::start(node).end()
    };
    tell("a setting is wrong", ended("wrong", &["--partitions", "0"]));
    // On newer data, 0.1.0 ended with 1, as if a setting were wrong: the list has the code of its successor.
    for (name, format) in [("damaged", "?"), ("newer", "1000")] {
        std::fs::create_dir(data(name)).unwrap();
        std::fs::write(data(name).join("FORMAT"), format).unwrap();
        tell(&format!("the data is {name}"), ended(name, &[]));
    }
    let mut node = Process::start(start(&data("node"), free_ports(3), &[]));
    node.wait_for("listening");
    tell("the data is in use", ended("node", &[]));
    node.signal(Signal::TERM);
    tell("stopped by a signal", node.end());

    let ports = free_ports(3);
    let mut node = Process::start(with_failing_writes(&start(&data("node"), ports, &[])));
    node.wait_for("listening");
    node.limit_files(0);
    let http = format!("127.0.0.1:{}", ports + 1);
    run(&mut binary(&[
        "ctl", "ban", "add", "user:x", "--http", &http,
    ]));
    tell("the disk fails", node.end());
    check("exit_codes_of_start", &found);
}

/// The same, but that a write beyond the limit of a file's size fails and does not end the process.
fn with_failing_writes(command: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""]);
    shell.arg(command.get_program()).args(command.get_args());
    for (name, _) in command.get_envs() {
        shell.env_remove(name);
    }
    shell
}
