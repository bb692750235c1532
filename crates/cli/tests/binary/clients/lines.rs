//! `pub -l` with an input that stays open.

use std::fs::File;
use std::io::Write as _;

use rustix::process::Signal;

use super::node::Node;
use crate::common::{Process, shell, typed};

#[test]
fn a_refusal_is_told_when_it_comes() {
    let node = Node::start();
    node.prints("ctl acl add allow all open/# --yes");
    let (mut publisher, input) = publisher_with(&node, "closed", "one\n");
    publisher.wait_for("refuses the PUBLISH");
    drop(input);
    assert_eq!(publisher.end(), Some(1), "{}", publisher.seen);
}

#[test]
fn only_ctrl_c_with_no_input_left_is_a_good_end() {
    let node = Node::start();
    let mut watcher = node.client("sub -d -q 1 -t a");
    watcher.wait_for("subscribed to a");
    for (text, signal, expected) in [
        ("first line\n", Signal::INT, 0),
        ("first line\nhalf a li", Signal::INT, 130),
        ("first line\n", Signal::TERM, 143),
    ] {
        let (mut publisher, _input) = publisher_with(&node, "a", text);
        watcher.wait_for("first line");
        publisher.signal(signal);
        assert_eq!(publisher.end(), Some(expected), "{}", publisher.seen);
    }
}

/// A publisher that has been given `text`; its input ends when the file is dropped.
fn publisher_with(node: &Node, topic: &str, text: &str) -> (Process, File) {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("input");
    let name = pipe.display();
    assert!(
        shell(&format!("mkfifo '{name}'"))
            .status()
            .unwrap()
            .success()
    );
    let (magpie, port) = (env!("CARGO_BIN_EXE_magpie"), node.port);
    let line = format!("'{magpie}' pub -p {port} -l -q 1 -t {topic} < '{name}'");
    let publisher = Process::start(typed(&line));
    let mut input = File::options().write(true).open(&pipe).unwrap();
    input.write_all(text.as_bytes()).unwrap();
    (publisher, input)
}
