//! How the clients end, above all when somebody wants it.

use std::time::Duration;

use magpie_tests::{Node, PATIENCE, until, within};
use rustix::process::Signal;

/// A DISCONNECT, after which the will is not published; version 5 can ask for it, and does, as `mosquitto_sub`.
#[test]
fn a_signal_ends_sub_in_order() {
    let node = Node::anonymous();
    let mut watcher = node.background("sub -d -q 1 -t gone/# -v");
    watcher.wait_for("subscribed to gone/#");
    for (signal, version) in [
        (Signal::INT, "311"),
        (Signal::TERM, "311"),
        (Signal::INT, "5"),
    ] {
        let mut subscriber = node.background(&format!(
            "sub -d -t a -V {version} --will-topic gone/{version} --will-qos 1 --will-payload will"
        ));
        subscriber.wait_for("subscribed to a");
        subscriber.signal(signal);
        assert_eq!(subscriber.end(), Some(0));
        node.prints(&format!("pub -q 1 -t gone/{version} -m after"));
        watcher.wait_for(&format!("gone/{version} after"));
    }
    if !watcher.log().contains("gone/5 will") {
        watcher.wait_for("gone/5 will");
    }
    assert!(
        !watcher.log().contains("gone/311 will"),
        "{}",
        watcher.log()
    );
}

/// Its will is published, as when the signal kills a client.
#[test]
fn a_signal_ends_pub_between_two_messages() {
    let node = Node::anonymous();
    let mut watcher = node.background("sub -d -q 1 -t gone -v");
    watcher.wait_for("subscribed to gone");
    let mut publisher = node.background(
        "pub -d -q 1 -t a -m x --repeat 1000 --repeat-delay 100 --will-topic gone --will-payload will",
    );
    publisher.wait_for("publishing 1 bytes");
    publisher.signal(Signal::INT);
    assert_eq!(publisher.end(), Some(130));
    watcher.wait_for("gone will");
}

/// What it measured by then is printed, and no session is left.
#[test]
fn a_signal_ends_bench_and_its_sessions() {
    let node = Node::anonymous();
    let measured = [
        "pubsub --durable -q 1 --pairs 2 --warmup 0s --duration 1h",
        "offline --sessions 10 --messages 100000000",
    ];
    for load in measured {
        let mut bench = node.background(&format!("bench {load} --json"));
        until("a session exists", || {
            node.prints("ctl sessions list").contains("bench-")
        });
        // Long enough for something to be measured.
        std::thread::sleep(Duration::from_secs(2));
        bench.signal(Signal::INT);
        assert_eq!(bench.end(), Some(130));
        let log = bench.log();
        let lines = log.lines().filter(|it| !it.contains("is not optimized"));
        let report: serde_json::Value = serde_json::from_str(&lines.collect::<String>()).unwrap();
        assert_eq!(report["interrupted"], true, "{report:#}");
        let figure = report["published"]
            .as_u64()
            .or_else(|| report["delivered"].as_u64());
        assert!(figure.unwrap() > 0, "{report:#}");
        // The last ones end with connections that the node has yet to see closed.
        within(PATIENCE, "the sessions end", || {
            !node.prints("ctl sessions list").contains("bench-")
        });
    }
}
