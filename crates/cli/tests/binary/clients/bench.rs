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
fn a_load_that_measures_nothing_fails_with_a_reason() {
    let node = Node::anonymous();
    node.ctl("acl add allow subscribe bench/#");
    for flags in ["-q 0", "-q 1 -V 5"] {
        let load = format!("bench pubsub --pairs 2 --warmup 0s --duration 500ms {flags}");
        let (code, _, error) = node.run(&load);
        assert!(code == 1 && error.contains("no message was"), "{error}");
    }
}

#[test]
fn every_subscription_of_a_burst_is_acknowledged() {
    let load = "subscribe -q 1 --clients 3 --subscriptions 50 --window 40";
    let node = Node::anonymous();
    for flags in ["", " --wildcards"] {
        assert_eq!(report(&node, &format!("{load}{flags}"))["subscribed"], 150);
    }
    node.ctl("acl add deny subscribe bench/#");
    for (version, said) in [("311", "-V 5 shows the reason"), ("5", "not authorized")] {
        let (code, _, error) = node.run(&format!("bench {load} -V {version}"));
        assert!(code == 1 && error.contains(said), "{error}");
    }
}

#[test]
fn every_message_of_the_messenger_is_delivered_and_marked() {
    let node = Node::new(&[("cluster.chats", "true"), ("auth.jwt_secret_file", "jwt")]);
    node.write("jwt", "a secret of more than thirty-two bytes");
    let node = node.started();
    node.ctl("acl add allow subscribe user/%u");
    let load = format!(
        "messenger --http {} --jwt-secret-file jwt --users 60 --rate 100 --duration 500ms --requests 3",
        node.http.address
    );
    for flags in ["", " --durable --skip-import"] {
        let devices = report(&node, &format!("{load}{flags}"))["devices"].take();
        assert_eq!(
            [
                &devices["acknowledged"],
                &devices["missing"],
                &devices["marked"]
            ],
            [&50.into(), &0.into(), &devices["delivered"]]
        );
        assert!(devices["delivered"].as_u64().unwrap() > 0);
    }
    node.ctl("acl add deny publish bench/chat/d/#");
    let (code, out, _) = node.run(&format!("bench {load} --skip-import"));
    assert!(code == 1 && out.contains("40 not acknowledged"), "{out}");
    let (code, _, error) = node.run(&format!(
        "bench {} --skip-import",
        load.replace("users 60", "users 120")
    ));
    assert!(
        code != 0 && error.contains("run without --skip-import"),
        "{error}"
    );
}
