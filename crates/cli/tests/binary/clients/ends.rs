//! How the clients end, above all when somebody wants it.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::node::Node;

/// A DISCONNECT, after which the will is not published; version 5 can ask for it, and does, as `mosquitto_sub`.
#[test]
fn a_signal_ends_sub_in_order() {
    let node = Node::start();
    let mut watcher = node.client("sub -d -q 1 -t gone/# -v");
    watcher.wait_for("subscribed to gone/#");
    for (signal, version) in [
        (Signal::INT, "311"),
        (Signal::TERM, "311"),
        (Signal::INT, "5"),
    ] {
        let mut subscriber = node.client(&format!(
            "sub -d -t a -V {version} --will-topic gone/{version} --will-qos 1 --will-payload will"
        ));
        subscriber.wait_for("subscribed to a");
        subscriber.signal(signal);
        assert_eq!(subscriber.end(), Some(0), "{}", subscriber.seen);
        node.prints(&format!("pub -q 1 -t gone/{version} -m after"));
        watcher.wait_for(&format!("gone/{version} after"));
    }
    if !watcher.seen.contains("gone/5 will") {
        watcher.wait_for("gone/5 will");
    }
    assert!(!watcher.seen.contains("gone/311 will"), "{}", watcher.seen);
}

/// Its will is published, as when the signal kills a client.
#[test]
fn a_signal_ends_pub_between_two_messages() {
    let node = Node::start();
    let mut watcher = node.client("sub -d -q 1 -t gone -v");
    watcher.wait_for("subscribed to gone");
    let mut publisher = node.client(
        "pub -d -q 1 -t a -m x --repeat 1000 --repeat-delay 100 --will-topic gone --will-payload will",
    );
    publisher.wait_for("publishing 1 bytes");
    publisher.signal(Signal::INT);
    assert_eq!(publisher.end(), Some(130), "{}", publisher.seen);
    watcher.wait_for("gone will");
}

/// What it measured by then is printed, and no session is left.
#[test]
fn a_signal_ends_bench_and_its_sessions() {
    let node = Node::start();
    let at = format!("--hosts 127.0.0.1:{} --json", node.port);
    let measured = [
        "pubsub --durable -q 1 --pairs 2 --warmup 0s --duration 1h",
        "offline --sessions 10 --messages 100000000",
    ];
    for load in measured {
        let mut bench = node.client(&format!("bench {load} {at}"));
        while !node.prints("ctl sessions list").contains("bench-") {}
        // Long enough for something to be measured.
        std::thread::sleep(Duration::from_secs(2));
        bench.signal(Signal::INT);
        assert_eq!(bench.end(), Some(130), "{}", bench.seen);
        let report: serde_json::Value = serde_json::from_str(&bench.seen).unwrap();
        assert_eq!(report["interrupted"], true, "{report:#}");
        let figure = report["published"]
            .as_u64()
            .or_else(|| report["delivered"].as_u64());
        assert!(figure.unwrap() > 0, "{report:#}");
        // The last ones end with connections that the node has yet to see closed.
        let ended = Instant::now();
        loop {
            let left = node.prints("ctl sessions list");
            if !left.contains("bench-") {
                break;
            }
            assert!(ended.elapsed() < Duration::from_secs(20), "{left}");
        }
    }
}
