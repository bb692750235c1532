//! The commands for users, rules and bans, and their entries in the audit log.

use std::fs;

use magpie_tests::{Node, PATIENCE, within};
use serde_json::{Value, json};

#[test]
fn users_rules_and_bans_are_changed_listed_and_kept() {
    let mut node = Node::new(&[]).started();

    // Users: the password comes from a pipe or a file and is never shown, nor is its hash.
    node.add_user("anna --scram", "secret of anna");
    node.write("password", "secret of bert\nsecond line\n");
    node.ctl("user add bert --superuser --password-file password");
    let expected = json!([
        { "name": "anna", "superuser": false, "scram": true, "limits": {} },
        { "name": "bert", "superuser": true, "scram": false, "limits": {} },
    ]);
    assert_eq!(node.ctl("user list")["users"], expected);
    let shown = node.http.get("/users").to_string();
    assert!(
        !shown.contains("argon2") && !shown.contains("key"),
        "{shown}"
    );
    let why = node.try_ctl("user add anna", "another\n").unwrap_err();
    assert!(why.contains("already"), "{why}");
    assert!(
        node.try_ctl("user add carl", "\n")
            .unwrap_err()
            .contains("empty")
    );
    assert!(
        node.try_ctl("user remove carl", "")
            .unwrap_err()
            .contains("no user")
    );
    assert!(
        node.try_ctl("user passwd carl", "x\n")
            .unwrap_err()
            .contains("no user")
    );
    node.try_ctl("user passwd anna", "new secret\n").unwrap();
    node.ctl("user superuser anna true");
    assert_eq!(
        node.ctl("user list")["users"][0],
        json!({ "name": "anna", "superuser": true, "scram": true, "limits": {} })
    );

    // Rules.
    let added = node.ctl("acl add allow publish a/%u/# --user anna");
    assert_eq!(added["who"], "user:anna");
    node.ctl("acl add deny all $SYS/#");
    let id = added["id"].to_string();
    let rules = |node: &Node| node.ctl("acl list")["rules"].clone();
    assert_eq!(rules(&node).as_array().unwrap().len(), 2);
    assert_eq!(rules(&node)[0]["pattern"], "a/%u/#");
    assert!(
        node.try_ctl("acl add allow all a#", "")
            .unwrap_err()
            .contains('#')
    );
    node.ctl(&format!("acl remove {id}"));
    assert_eq!(rules(&node).as_array().unwrap().len(), 1);
    // Whoever did not get the answer asks again.
    assert_eq!(node.ctl(&format!("acl remove {id}"))["left"], 1);
    assert!(
        node.try_ctl("acl remove 99", "")
            .unwrap_err()
            .contains("never was a rule 99")
    );

    // Bans.
    node.ctl("ban add network:10.1.2.3/8 --for 1h --reason noise");
    node.ctl("ban add client:a/b --for 1s");
    let bans = |node: &Node| node.ctl("ban list")["bans"].clone();
    within(PATIENCE, "only the long ban is left", || {
        bans(&node).as_array().unwrap().len() == 1
    });
    assert_eq!(bans(&node)[0]["target"], "network:10.0.0.0/8");
    assert!(
        node.try_ctl("ban add nobody", "")
            .unwrap_err()
            .contains("client:ID")
    );

    let metrics = node.http.metrics();
    for line in ["magpie_users 2", "magpie_acl_rules 1"] {
        assert!(metrics.contains(line), "{line} is not in the metrics");
    }

    node.kill();
    node.start();
    assert_eq!(node.ctl("user list")["users"].as_array().unwrap().len(), 2);
    assert_eq!(rules(&node).as_array().unwrap().len(), 1);
    assert_eq!(bans(&node).as_array().unwrap().len(), 1);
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
