//! The scenarios of `bench` count what the server has done.

use magpie_tests::Node;
use serde_json::Value;

fn report(node: &Node, scenario: &str) -> Value {
    let (code, out, error) = node.run(&format!("bench {scenario} --json"));
    assert_eq!(code, 0, "{out}{error}");
    assert_eq!(
        error.contains("not optimized"),
        cfg!(debug_assertions),
        "{error}"
    );
    serde_json::from_str(&out).unwrap()
}

#[test]
fn a_shared_subscription_receives_each_message_once() {
    let load = "fanin -q 1 --publishers 3 --subscribers 2 --shared --warmup 0s --duration 500ms";
    let totals = report(&Node::anonymous(), load)["totals"].take();
    assert!(totals["sent"].as_u64().unwrap() > 0, "{totals}");
    assert_eq!([&totals["missing"], &totals["duplicates"]], [0, 0]);
}

#[test]
fn every_subscription_of_a_burst_is_acknowledged() {
    let load = "subscribe -q 1 --clients 3 --subscriptions 50 --window 40";
    assert_eq!(report(&Node::anonymous(), load)["subscribed"], 150);
}
