//! A client's text reaches neither a terminal nor a log with raw control characters.

use magpie_tests::Node;
use serde_json::Value;

const NAME: &str = "a\u{202e}b\u{2028}c\u{9b}d";
const ESCAPED: &str = r"a\u202eb\u2028c\u009bd";

#[track_caller]
fn check(output: &str) {
    let is_raw = output.contains(['\u{202e}', '\u{2028}', '\u{9b}']);
    assert!(!is_raw && output.contains(ESCAPED), "{output:?}");
}

#[test]
fn ctl_escapes_tables_details_errors_traces_and_json() {
    let node = Node::anonymous();
    let mut traces =
        ["ctl trace --topic #", "ctl --json trace --topic #"].map(|it| node.background(it));
    node.prints(&format!("sub -c -i {NAME} -q 1 -t {NAME} -E"));
    node.prints(&format!("pub -q 1 -r -i p{NAME} -t {NAME} -m {NAME}"));
    for command in [
        "ctl sessions list",
        &format!("ctl sessions show {NAME}"),
        &format!("ctl clients show {NAME}"),
        &format!("ctl retained show {NAME}"),
    ] {
        check(&node.prints(command));
    }
    let json = node.prints("ctl --json retained list");
    check(&json);
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["messages"][0]["topic"], NAME);
    check(&node.run(&format!("ctl retained clear x{NAME}")).2);

    // A trace shows only what happens after it has started.
    let _publisher = node.background(&format!(
        "pub -t t/{NAME} -n --repeat 600 --repeat-delay 0.1"
    ));
    for trace in &mut traces {
        check(&trace.wait_for("t/a"));
    }
    // A pipe gets the exact payload.
    assert_eq!(node.prints(&format!("sub -C 1 -N -t {NAME}")), NAME);
}

#[test]
fn the_log_is_escaped_in_both_formats() {
    for format in ["text", "json"] {
        let mut node = Node::new(&[("log_format", format)]).started();
        node.prints(&format!("ctl acl add allow all {NAME} --yes"));
        let line = node.wait_for("acl.add");
        check(&line);
        if format == "json" {
            let line: Value = serde_json::from_str(&line).unwrap();
            assert!(line["details"].as_str().unwrap().contains(NAME), "{line}");
        }
    }
}
