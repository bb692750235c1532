//! `pub -l` with an input that stays open.

use std::io::{PipeWriter, Write as _};

use magpie_tests::{Node, Process};
use rustix::process::Signal;

#[test]
fn a_refusal_is_told_when_it_comes() {
    let node = Node::anonymous();
    node.prints("ctl acl add allow all open/# --yes");
    let (mut publisher, input) = publisher_with(&node, "closed", "one\n");
    publisher.wait_for("refuses the PUBLISH");
    drop(input);
    assert_eq!(publisher.end(), Some(1));
}

#[test]
fn only_ctrl_c_with_no_input_left_is_a_good_end() {
    let node = Node::anonymous();
    let mut watcher = node.background("sub -d -q 1 -t a");
    watcher.wait_for("subscribed to a");
    for (text, signal, expected) in [
        ("first line\n", Signal::INT, 0),
        ("first line\nhalf a li", Signal::INT, 130),
        ("first line\n", Signal::TERM, 143),
    ] {
        let (mut publisher, _input) = publisher_with(&node, "a", text);
        watcher.wait_for("first line");
        publisher.signal(signal);
        assert_eq!(publisher.end(), Some(expected));
    }
}

/// A publisher that has been given `text`; its input ends when the pipe is dropped.
fn publisher_with(node: &Node, topic: &str, text: &str) -> (Process, PipeWriter) {
    let (pipe, mut input) = std::io::pipe().unwrap();
    let publisher = Process::with_input(node.command(&format!("pub -l -q 1 -t {topic}")), pipe);
    input.write_all(text.as_bytes()).unwrap();
    (publisher, input)
}
