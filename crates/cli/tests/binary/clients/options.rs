//! Options that say where, what and how.

use magpie_tests::{Node, run};
use rustix::process::Signal;

#[test]
fn a_url_says_server_and_topic() {
    let mut node = Node::new(&[]);
    let (tcp, web) = (node.port, node.listen("ws_listen"));
    node.start();
    let large = "x".repeat(100_000);
    for (url, message) in [
        (format!("mqtt://127.0.0.1:{tcp}/url/1"), "one"),
        (format!("ws://127.0.0.1:{web}/url/2"), "two"),
        (format!("ws://127.0.0.1:{web}/url/3"), &large),
    ] {
        let published = run(&["pub", "-L", &url, "-q", "1", "-r", "-m", message]);
        assert_eq!(published, (0, String::new(), String::new()), "{url}");
        let printed = run(&["sub", "-L", &url, "-C", "1"]);
        assert_eq!(printed, (0, format!("{message}\n"), String::new()), "{url}");
    }
    // With a topic elsewhere, the path of ws:// is the server's.
    for (path, expected) in [("mqtt", 0), ("other", 1)] {
        let url = format!("ws://127.0.0.1:{web}/{path}");
        let (code, _, error) = run(&["sub", "-L", &url, "-t", "url/1", "-C", "1"]);
        assert_eq!(code, expected, "{url}: {error}");
        assert_eq!(error.contains("404"), expected == 1, "{error}");
    }
    // What stands beside the URL counts more.
    let wrong_port = format!("mqtt://127.0.0.1:{}/url/1", node.port + 2);
    let port = tcp.to_string();
    let (code, out, _) = run(&["sub", "-L", &wrong_port, "-p", &port, "-C", "1"]);
    assert_eq!((code, out.as_str()), (0, "one\n"));
    let (code, _, error) = run(&["pub", "-L", "mqtt://127.0.0.1", "-m", "x"]);
    assert_eq!(code, 1);
    assert!(error.contains("-t"), "{error}");
}

#[test]
fn retained_messages_are_chosen_and_cleared() {
    let node = Node::anonymous();
    for topic in ["kept", "a", "b"] {
        node.prints(&format!("pub -q 1 -r -t state/{topic} -m {topic}"));
    }
    let cleared = node.prints("sub -t state/# -T state/kept --remove-retained -C 2 -F %t%r");
    let mut cleared: Vec<_> = cleared.lines().collect();
    cleared.sort_unstable();
    assert_eq!(cleared, ["state/a1", "state/b1"]);
    let kept = node.prints("sub -t state/# -t none -v --retained-only");
    assert_eq!(kept, "state/kept kept\n");
    assert_eq!(node.prints("sub -t none --retained-only"), "");
    node.prints("sub -c -i keeper -q 1 -t jobs -E");
    node.prints("pub -q 1 -t jobs -m queued");
    let mut keeper = node.background("sub -c -i keeper -q 1 -t state/# --retained-only");
    // The queued message races the end of the retained ones. It stays queued in both cases.
    match keeper.end() {
        Some(0) => assert_eq!(keeper.log(), "kept\n"),
        code => assert_eq!(code, Some(1)),
    }
    assert_eq!(
        node.prints("sub -c -i keeper -q 1 -t jobs -C 1"),
        "queued\n"
    );
    let mut subscriber = node.background("sub -t state/# -v --retained-only -V 311");
    subscriber.wait_for("state/kept kept");
    node.prints("pub -q 1 -t state/kept -m live");
    assert_eq!(subscriber.end(), Some(0));
    assert_eq!(subscriber.log(), "state/kept kept\n");
}

#[test]
fn a_retained_message_that_may_not_be_cleared_is_an_error() {
    let node = Node::anonymous();
    node.prints("pub -q 1 -r -t state -m kept");
    node.prints("ctl acl add allow subscribe state --yes");
    for version in ["", " -V 5"] {
        let (code, _, error) = node.run(&format!("sub -t state --remove-retained -C 1{version}"));
        assert_eq!(code, 1, "{error}");
        assert!(error.contains("cannot clear state"), "{error}");
    }
    let mut subscriber = node.background("sub -t state --remove-retained");
    subscriber.wait_for("cannot clear state");
    subscriber.signal(Signal::INT);
    assert_eq!(subscriber.end(), Some(1));
}

#[test]
fn all_clients_take_a_limit_of_messages_on_their_way() {
    let node = Node::anonymous();
    node.prints("pub -M 5 -q 1 -r -t a -m x");
    assert_eq!(node.prints("sub -M 5 -t a -C 1 --remove-retained"), "x\n");
    assert_eq!(node.prints("rr -M 5 -t b -e b -m y"), "y\n");
}

#[test]
fn a_request_gets_the_response_that_belongs_to_it() {
    let node = Node::anonymous();
    let mut service = node.background("sub -d -V 5 -q 1 -t ask -C 1 -F %R,%D,%p");
    service.wait_for("subscribed to ask");
    let mut asking =
        node.background("rr -q 1 -t ask -e answers/1 -m 6*7 -D publish correlation-data c1 -v");
    service.wait_for("answers/1,c1,6*7");
    for (correlation, answer) in [("c2", "41"), ("c1", "42")] {
        node.prints(&format!(
            "pub -q 1 -t answers/1 -m {answer} -D publish correlation-data {correlation}"
        ));
    }
    assert_eq!(asking.end(), Some(0));
    assert_eq!(asking.log(), "answers/1 42\n");
    let (code, out, _) = node.run("rr -t nobody -e answers/2 -n -W 0.2");
    assert_eq!((code, out.as_str()), (27, ""));
}

/// Version 5 tells of a refusal; an explicit 3.1.1 is obeyed, and cannot.
#[test]
fn a_refused_message_is_an_error_with_its_reason() {
    let node = Node::anonymous();
    node.prints("ctl acl add allow all open/# --yes");
    let (code, _, error) = node.run("pub -q 1 -t closed -m x --repeat 2");
    assert_eq!(code, 1);
    let told = error.matches("refuses the PUBLISH: not authorized").count();
    assert_eq!(told, 2, "{error}");
    assert_eq!(node.run("pub -q 1 -t open/a -m x").0, 0);
    let (_, _, error) = node.run("pub -q 1 -t closed -m x -V 311");
    assert!(!error.contains("refuses the PUBLISH"), "{error}");
}
