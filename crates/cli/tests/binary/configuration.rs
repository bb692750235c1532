//! `ctl export`, `diff` and `apply`. The simulation applies configurations at changing nodes.

use magpie_tests::{Node, streams};
use serde_json::{Value, json};

const KEY: &str = "magpie_s3cret-of-32-characters-at-least";
const SIGNING: &str = "whsec_s3cretAAAAAAAAAAAAAAAAAAAAAAAAAA";
const PASSWORD: &str = "s3cret password";
const VARIABLES: [(&str, &str); 2] = [("WORKER_PASSWORD", PASSWORD), ("BACKEND_KEY", KEY)];

/// An empty cluster, with the guide's example as `cluster.toml`. Its sink leads to the node itself.
fn start() -> (Node, String) {
    let node = Node::new(&[("partitions", "1"), ("trust_loopback", "true")]).started();
    let guide = include_str!("../../../../docs/guides/apply.md");
    let block = guide.split("```").find_map(|it| it.strip_prefix("toml\n"));
    let file = block.unwrap().replace("127.0.0.1:8090", &node.http.address);
    node.write("cluster.toml", &file);
    node.write("archive.key", SIGNING);
    (node, file)
}

/// The exit code and all output, which never has a secret.
fn ctl(node: &Node, line: &str, variables: &[(&str, &str)]) -> (i32, String) {
    let mut command = node.command(&format!("ctl {line}"));
    let (code, out, error) = streams(command.envs(VARIABLES).envs(variables.to_vec()));
    let text = out + &error;
    assert!(!text.contains("s3cret"), "{text}");
    (code, text)
}

/// Applies a file, and returns its differences.
#[track_caller]
fn apply(node: &Node, arguments: &str, variables: &[(&str, &str)]) -> Vec<String> {
    let (code, text) = ctl(node, &format!("--json apply {arguments}"), variables);
    assert_eq!(code, 0, "{text}");
    let applied: Value = serde_json::from_str(&text).unwrap();
    let line = |it: &Value| {
        ["action", "name"]
            .map(|field| it[field].as_str().unwrap())
            .join(" ")
    };
    applied["differences"]
        .as_array()
        .unwrap()
        .iter()
        .map(line)
        .collect()
}

#[track_caller]
fn assert_refused(node: &Node, file: &str, expected: &[&str]) {
    let before = node.http.get("/configuration");
    node.write("bad.toml", file);
    let (code, text) = ctl(node, "apply bad.toml --prune", &[]);
    assert!(
        code == 1 && expected.iter().all(|it| text.contains(it)),
        "{expected:?}: {text}"
    );
    assert_eq!(node.http.get("/configuration"), before);
}

fn can_publish(node: &Node, password: &str) -> bool {
    let mut command = node.command("pub -t jobs/a -n -q 1 -V 5 -u worker -P");
    streams(command.arg(password)).0 == 0
}

#[test]
fn an_export_applied_to_an_empty_cluster_leaves_no_difference() {
    let (staging, _) = start();
    assert_eq!(ctl(&staging, "diff cluster.toml", &[]).0, 1);
    assert_eq!(apply(&staging, "cluster.toml", &[]).len(), 7);
    assert!(apply(&staging, "cluster.toml --prune", &[]).is_empty());
    staging.ctl("acl add deny all \"ü\\/# --user-prefix a.b");
    staging.ctl("history set a.b/# --for 90s --bytes 12345678");
    let url = format!("http://{}/?token=s3cret", staging.http.address);
    let hook = json!({ "url": url, "filters": ["b", "a"], "headers": { "env": "s3cret" }, "timeout_ms": 1500, "probe": false });
    staging.http.expect("POST /sinks/a.b", hook, 201);
    let kafka = json!({ "url": format!("kafka://{}/t", staging.http.address), "filters": ["k"], "probe": false,
        "sasl_mechanism": "plain", "sasl_username": "u", "sasl_password": PASSWORD, "compression": "lz4" });
    staging.http.expect("POST /sinks/kafka", kafka, 201);
    let feed = staging.ctl("api-key add feed --scope publish --topic a/# --for 9d");
    let (_, export) = ctl(&staging, "export", &[]);
    staging.write("export.toml", &export);
    assert_eq!(ctl(&staging, "diff export.toml", &[]).0, 0);

    let (production, _) = start();
    assert_refused(&production, &export, &["line", "does not have this secret"]);
    let secrets = [
        ("SINKS_A_B_URL", url.as_str()),
        ("SINKS_A_B_HEADERS_ENV", "s3cret"),
        ("SINKS_ARCHIVE_SECRETS_1", SIGNING),
        ("SINKS_KAFKA_SASL_PASSWORD", PASSWORD),
        ("USERS_WORKER_PASSWORD", PASSWORD),
        ("API_KEYS_BACKEND_KEY", KEY),
        ("API_KEYS_FEED_KEY", feed["key"].as_str().unwrap()),
    ];
    production.write("export.toml", &export);
    apply(&production, "export.toml", &secrets);
    for node in [&staging, &production] {
        assert_eq!(ctl(node, "diff export.toml", &secrets).0, 0);
    }
    assert_eq!(production.prints("ctl export"), export);
    assert!(can_publish(&production, PASSWORD));
    assert_eq!(production.http.with(KEY).get("/whoami")["name"], "backend");
}

#[test]
fn a_setting_is_set_even_if_its_value_is_in_force() {
    let name = "cluster.message_hold_bytes";
    let node = Node::new(&[("partitions", "1"), (name, "8GiB")]).started();
    node.write("cluster.toml", format!("[settings]\n{name} = '8GiB'"));
    let (code, text) = ctl(&node, "diff cluster.toml", &[]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(apply(&node, "cluster.toml", &[]).len(), 1);
    assert!(apply(&node, "cluster.toml", &[]).is_empty());
    let listed = node.http.get("/settings");
    let mut settings = listed["settings"].as_array().unwrap().iter();
    let setting = settings.find(|it| it["name"] == name).unwrap();
    assert_eq!(setting["source"], "set");
}

#[test]
fn a_bad_file_changes_nothing_and_its_error_names_the_line() {
    let (node, file) = start();
    for (good, bad, expected) in [
        ("jobs/#", "jobs/#/a", "#"),
        (
            "who = \"user:worker\"",
            "user = \"worker\"",
            "unknown field `user`",
        ),
        ("delayed = true", "delayed = 7", "true or false"),
        ("cluster.delayed", "cluster.delay", "cluster.delay"),
        ("\"365d\"", "365", "give a period"),
        ("\"365d\"", "\"101y\"", "100 years"),
        ("\"48h\"", "“48h”", "typographic"),
        ("edit_within", "edit", "`edit_within`"),
        ("[sinks.archive]", "[sink.archive]", "unknown field `sink`"),
        ("http://", "ftp://", "must begin with"),
        (
            "[{ file = \"archive.key\" }]",
            "{ file = \"archive.key\" }",
            "expected a sequence",
        ),
        ("archive.key", "absent.key", "cannot be read"),
        (
            "{ env = \"WORKER_PASSWORD\" }",
            "\"s3cret\"",
            "must not be in this file",
        ),
        ("publish_rate = 0", "max_packet_size = 5", "must be 1024"),
        ("publish_rate = 0", "publish_rate = '0'", "whole number"),
        ("BACKEND_KEY", "ABSENT_KEY", "is not set"),
        ("BACKEND_KEY", "WORKER_PASSWORD", "openssl rand"),
        ("\"backend\"", "\"root\"", "`admin`"),
    ] {
        let line = file.lines().position(|it| it.contains(good)).unwrap() + 1;
        let place = format!("bad.toml, line {line}: ");
        assert_refused(&node, &file.replace(good, bad), &[&place, expected]);
    }
    let twin = "[api_keys.twin]\nkey.env = 'BACKEND_KEY'\nscope = 'admin'";
    assert_refused(&node, &format!("{file}{twin}"), &["the same secret"]);
    let rules = String::from_iter((0..32).map(|it| format!("[history.{it}]\nfor = '1d'\n")));
    assert_refused(&node, &format!("{file}{rules}"), &["the limit is 32"]);
    let bridge = format!(
        "[sinks.own]\nurl = 'mqtt://127.0.0.1:{}'\nfilters = ['#']\nmqtt_version = '3.1.1'",
        node.port
    );
    assert_refused(&node, &format!("{file}{bridge}"), &["without end"]);
    assert_refused(&node, "", &["has no section"]);
}

#[test]
fn secrets_rotate_and_nothing_is_removed_without_an_order() {
    let (node, file) = start();
    node.add_user("anna", PASSWORD);
    let file = file.replace("filters =", "from = 'all'\nfilters =");
    node.write(
        "cluster.toml",
        format!("{file}[users.anna]\npassword.env = 'WORKER_PASSWORD'"),
    );
    apply(&node, "cluster.toml", &[]);
    let key = format!("{KEY}2");
    node.write("archive.key", SIGNING.replace('A', "B"));
    let rotated = apply(
        &node,
        "cluster.toml",
        &[("WORKER_PASSWORD", "other"), ("BACKEND_KEY", &key)],
    );
    assert_eq!(
        rotated,
        [
            "change archive",
            "change anna",
            "change worker",
            "change backend"
        ]
    );
    assert!(can_publish(&node, "other") && !can_publish(&node, PASSWORD));
    node.http.with(KEY).expect("GET /whoami", "", 401);

    node.ctl("sink pause archive");
    let message = json!({ "topic": "chat/a", "payload": "x", "qos": 1 });
    node.http.with(&key).expect("POST /publish", message, 200);
    assert_refused(&node, "[history]", &["deletes its history", "--yes"]);
    assert_refused(&node, "[sinks]", &["not delivered", "--yes"]);
    assert_refused(
        &node,
        "history.'chat/+'.for = '1d'",
        &["lower limits", "--yes"],
    );
    node.ctl("sink set archive --bytes 2GiB");
    assert_refused(&node, &file, &["lower budget", "--yes"]);
    assert_refused(&node, "acl = []\n[history]", &["at least one rule"]);
    let own = node.ctl("api-key add own --scope admin");
    let caller = node.http.with(own["key"].as_str().unwrap());
    let refusal = caller.expect(
        "POST /configuration?prune=true",
        json!({ "api_keys": {} }),
        400,
    );
    assert!(refusal.to_string().contains("would revoke"));

    let rule = "{ effect = 'allow', action = 'all', who = 'user:worker', pattern = 'jobs/#' }";
    node.write(
        "less.toml",
        format!("acl = [{rule}]\n[settings]\n[history]\n[sinks]\n[users]"),
    );
    let surplus = [
        "cluster.delayed",
        "allow subscribe everybody user/%u",
        "chat/+",
        "archive",
        "worker",
    ];
    assert_eq!(
        apply(&node, "less.toml", &[]),
        surplus.map(|it| format!("keep {it}"))
    );
    assert_eq!(ctl(&node, "diff less.toml", &[]).0, 1);
    assert_eq!(
        apply(&node, "less.toml --prune --yes", &[]),
        surplus.map(|it| format!("remove {it}"))
    );
    assert_eq!(ctl(&node, "diff less.toml", &[]).0, 0);
    node.http.with(&key).expect("GET /whoami", "", 200);
    node.http.expect("GET /users/anna", "", 200);
}
