//! Users, rules and bans: set on one node, known on all, kept through kills, and told in the audit log.

use std::fs;
use std::time::{Duration, Instant};

use magpie_tests::{Cluster, Node, PATIENCE, within};
use serde_json::{Value, json};

#[test]
fn users_rules_and_bans_of_one_node_are_those_of_all() {
    let mut cluster = Cluster::calm();
    let [one, two, three] = &cluster.nodes;

    // Users: the password comes from a pipe or a file and is never shown, nor is its hash.
    one.add_user("anna --scram", "secret of anna");
    two.write("password", "secret of bert\nsecond line\n");
    two.ctl("user add bert --superuser --password-file password");
    let expected = json!([
        { "name": "anna", "superuser": false, "scram": true, "limits": {} },
        { "name": "bert", "superuser": true, "scram": false, "limits": {} },
    ]);
    for node in [one, two, three] {
        within(PATIENCE, "both users are known", || {
            node.ctl("user list")["users"] == expected
        });
        let shown = node.http.get("/users").to_string();
        assert!(
            !shown.contains("argon2") && !shown.contains("key"),
            "{shown}"
        );
    }
    let why = three.try_ctl("user add anna", "another\n").unwrap_err();
    assert!(why.contains("already"), "{why}");
    assert!(
        one.try_ctl("user add carl", "\n")
            .unwrap_err()
            .contains("empty")
    );
    assert!(
        one.try_ctl("user remove carl", "")
            .unwrap_err()
            .contains("no user")
    );
    assert!(
        one.try_ctl("user passwd carl", "x\n")
            .unwrap_err()
            .contains("no user")
    );
    three.try_ctl("user passwd anna", "new secret\n").unwrap();
    three.ctl("user superuser anna true");
    within(
        PATIENCE,
        "anna is a superuser, and can still use SCRAM",
        || {
            two.ctl("user list")["users"][0]
                == json!({ "name": "anna", "superuser": true, "scram": true, "limits": {} })
        },
    );

    // Rules.
    let added = two.ctl("acl add allow publish a/%u/# --user anna");
    assert_eq!(added["who"], "user:anna");
    two.ctl("acl add deny all $SYS/#");
    let id = added["id"].to_string();
    let rules = |node: &Node| node.ctl("acl list")["rules"].clone();
    within(PATIENCE, "both rules are known", || {
        rules(one).as_array().unwrap().len() == 2
    });
    assert_eq!(rules(one)[0]["pattern"], "a/%u/#");
    assert!(
        one.try_ctl("acl add allow all a#", "")
            .unwrap_err()
            .contains('#')
    );
    one.ctl(&format!("acl remove {id}"));
    within(PATIENCE, "one is gone", || {
        rules(three).as_array().unwrap().len() == 1
    });
    // Whoever did not get the answer asks again.
    assert_eq!(one.ctl(&format!("acl remove {id}"))["left"], 1);
    assert!(
        one.try_ctl("acl remove 99", "")
            .unwrap_err()
            .contains("never was a rule 99")
    );

    // Bans.
    three.ctl("ban add network:10.1.2.3/8 --for 1h --reason noise");
    three.ctl("ban add client:a/b --for 1s");
    let bans = |node: &Node| node.ctl("ban list")["bans"].clone();
    within(PATIENCE, "only the long ban is left", || {
        [three, one].map(|node| bans(node).as_array().unwrap().len()) == [1, 1]
    });
    assert_eq!(bans(one)[0]["target"], "network:10.0.0.0/8");
    assert!(
        one.try_ctl("ban add nobody", "")
            .unwrap_err()
            .contains("client:ID")
    );

    let metrics = one.http.metrics();
    for line in ["magpie_users 2", "magpie_acl_rules 1"] {
        assert!(metrics.contains(line), "{line} is not in the metrics");
    }

    // What was set outlives all nodes.
    cluster.kill();
    cluster.start();
    for node in &cluster.nodes {
        // A node that is ready goes by all that was decided before its start.
        assert_eq!(node.ctl("user list")["users"].as_array().unwrap().len(), 2);
        assert_eq!(rules(node).as_array().unwrap().len(), 1);
        assert_eq!(bans(node).as_array().unwrap().len(), 1);
    }
}

#[test]
fn a_change_holds_on_every_node_within_a_second() {
    let cluster = Cluster::calm();
    let [one, two, three] = &cluster.nodes;
    let total = |node: &Node| node.http.get("/acl?limit=1")["total"].as_u64().unwrap();
    let mut delays = Vec::new();
    for number in 1..=20_u64 {
        let rule = json!({
            "effect": "deny", "action": "all", "who": "everybody", "pattern": format!("x/{number}"),
        });
        let set_on = [one, two, three][usize::try_from(number).unwrap() % 3];
        // On a machine that is busy the control group may be without a leader for a moment; asking again is safe.
        within(PATIENCE, "the rule is accepted", || {
            set_on.http.call("POST /acl", &rule).status == 201
        });
        // Where it was asked for, it holds when the answer is there.
        assert_eq!(total(set_on), number);
        let answered = Instant::now();
        for node in [one, two, three] {
            within(PATIENCE, "the rule is known", || total(node) >= number);
        }
        delays.push(answered.elapsed());
    }
    delays.sort_unstable();
    println!("after the answer a rule held everywhere within {delays:?}");
    assert!(delays[10] < Duration::from_secs(1), "{delays:?}");
}

#[test]
fn every_change_of_an_operator_is_in_the_audit_log() {
    let node = Node::new(&[("audit_log", "audit.jsonl")]).started();
    let path = node.path("audit.jsonl");
    node.add_user("anna --superuser", "secret of anna");
    node.ctl("acl add allow all a/#");
    node.ctl("ban add user:bert --reason noise");
    node.try_ctl("user add anna", "secret of anna\n")
        .unwrap_err();
    node.try_ctl("kick nobody", "").unwrap_err();
    let (code, text) = node.sh("magpie ctl --json trace --client 'phone of anna' --for 1s");
    assert_eq!(code, 0, "{text}");
    node.ctl("user remove anna");
    let lines = || -> Vec<Value> {
        let text = fs::read_to_string(&path).unwrap();
        assert!(
            !text.contains("secret") && !text.contains("argon2"),
            "{text}"
        );
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    within(PATIENCE, "the last change is told", || {
        lines().iter().any(|line| line["action"] == "user.remove")
    });
    let lines = lines();
    let find = |action: &str| {
        let line = lines.iter().find(|line| line["action"] == action);
        line.unwrap_or_else(|| panic!("{action} is not in {lines:?}"))
    };
    assert_eq!(find("user.add")["target"], "anna");
    assert_eq!(find("user.add")["outcome"], "done");
    assert_eq!(find("user.add")["details"]["superuser"], true);
    assert_eq!(find("acl.add")["details"]["pattern"], "a/#");
    assert_eq!(find("ban.add")["target"], "user:bert");
    assert_eq!(find("trace")["details"]["client"], "phone of anna");
    assert!(
        find("client.kick")["outcome"]
            .as_str()
            .unwrap()
            .contains("not connected")
    );
    let refused = lines
        .iter()
        .filter(|line| line["action"] == "user.add")
        .nth(1)
        .unwrap();
    assert!(refused["outcome"].as_str().unwrap().contains("already"));
    assert!(
        refused["remote"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:")
    );
}
