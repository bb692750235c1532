//! Keys from their creation to their revocation or expiry, on all nodes.

use std::io::Write as _;
use std::thread::sleep;
use std::time::Duration;

use magpie_tests::{Cluster, Node, streams, until};

use super::{TOKEN, add_key, audited, guard, guarded, rest_of};

/// The promised delay. A slow machine only makes the wait longer, which cannot fail a test.
const REVOKED_AFTER: Duration = Duration::from_secs(1);
/// The end of a complete chunked response.
const LAST_CHUNK: &str = "0\r\n\r\n";
const MESSAGE: &str = r#"{"topic": "a"}"#;

#[test]
fn keys_hold_on_all_nodes_and_fail_closed_without_a_quorum() {
    let mut cluster = Cluster::new(&[]);
    cluster.nodes.iter_mut().for_each(guard);
    cluster.start();
    let nodes = &mut cluster.nodes;
    // A new key works at once at another node.
    for number in 0..6 {
        let body = format!(r#"{{"name": "key{number}", "scope": "publish"}}"#);
        let added = nodes[number % 3].http.expect("POST /api-keys", &body, 201);
        let key = added["key"].as_str().unwrap();
        nodes[(number + 1) % 3].http.with(key).get("/whoami");
    }
    let [one, two, three] = nodes.each_ref().map(|node| node.http.clone());
    let ops = add_key(&nodes[0], "ops --scope admin");
    let monitor = add_key(&nodes[0], "monitor --scope read");

    // The node that receives a request records it, wherever it takes effect.
    // A busy node may be unready for a moment, and `sub` does not retry its first connection.
    until("the client is kicked", || {
        let _client = nodes[2].background("sub -i phone -t a");
        (0..50).any(|_| {
            sleep(Duration::from_millis(100));
            two.with(&ops)
                .call("DELETE /clients/phone?nodes=all", "")
                .status
                == 200
        })
    });
    audited(
        &nodes[1],
        &["client.kick", r#""key":"ops""#, "phone", "done"],
    );
    two.with(&monitor).expect("DELETE /users/ann", "", 403);
    audited(
        &nodes[1],
        &[
            r#""user":"monitor""#,
            "outside the scope",
            "/api/v1/users/ann",
        ],
    );

    let trace = "GET /trace?topic=%23&payload=true&seconds=3600";
    let traces = [0, 1, 2].map(|number| nodes[number].http.with(&ops).begin(trace, 200));
    let slow = three.with(&ops).with_header("Expect", "100-continue");
    let slow = slow.with_header("Content-Length", &MESSAGE.len().to_string());
    let mut slow = slow.begin("POST /publish", 100);
    one.with(&ops).expect("DELETE /api-keys/ops", "", 204);
    sleep(REVOKED_AFTER);
    slow.write_all(MESSAGE.as_bytes()).unwrap();
    assert!(rest_of(slow).starts_with("HTTP/1.1 401"));
    one.expect("POST /publish", r#"{"topic": "later"}"#, 200);
    for (node, trace) in nodes.iter().zip(traces) {
        node.http.with(&ops).expect("POST /publish", MESSAGE, 401);
        let rest = rest_of(trace);
        assert!(
            !rest.contains("later") && !rest.ends_with(LAST_CHUNK),
            "{rest}"
        );
    }

    // The last node cannot know whether the others have revoked the key.
    let trace = three
        .with(&monitor)
        .begin("GET /trace?topic=a&seconds=3600", 200);
    nodes[..2].iter_mut().for_each(Node::kill);
    sleep(REVOKED_AFTER);
    let refusal = three.with(&monitor).expect("GET /users", "", 503);
    assert!(refusal.to_string().contains("no quorum"), "{refusal}");
    assert!(!rest_of(trace).ends_with(LAST_CHUNK));
    three.with(&monitor).get("/status");
    three.get("/users");

    // Keys and revocations survive a restart.
    nodes[1].start();
    for node in &nodes[1..] {
        until("the key is accepted", || {
            node.http.with(&monitor).call("GET /users", "").status == 200
        });
        node.http.with(&ops).expect("GET /users", "", 401);
    }
}

#[test]
fn a_key_is_shown_once_expires_and_is_then_deleted() {
    let node = guarded(&[]).started();
    let printed = node.prints("ctl api-key add ci --scope publish --topic a/# --for 90d");
    let secret = printed.trim_end();
    node.http.with(secret).expect("POST /publish", MESSAGE, 200);
    node.http
        .expect("POST /api-keys", r#"{"name": "ci", "scope": "read"}"#, 409);

    let added = node.http.expect(
        "POST /api-keys",
        r#"{"name": "brief", "scope": "read", "for_s": 8}"#,
        201,
    );
    let brief = added["key"].as_str().unwrap();
    let trace = node
        .http
        .with(brief)
        .begin("GET /trace?topic=a&seconds=3600", 200);
    assert!(!rest_of(trace).ends_with(LAST_CHUNK));
    let (_, _, error) = streams(node.command("ctl status").env("MAGPIE_API_TOKEN", brief));
    assert!(
        error.contains(r#"the API key "brief" has expired"#),
        "{error}"
    );
    let list = node.prints("ctl api-key list");
    assert!(list.contains("expired") && list.contains("a/#"), "{list}");
    let page = node.http.get("/api-keys?limit=1");
    assert_eq!(page["next"], "brief");
    let page = node.http.get("/api-keys?limit=1&after=brief");
    assert!(
        page["keys"][0]["name"] == "ci" && page["next"].is_null(),
        "{page}"
    );

    add_key(&node, "other --scope read");
    let list = node.prints("ctl --json api-key list");
    assert!(!list.contains("brief") && !list.contains("hash"), "{list}");
    node.prints("ctl api-key remove ci");
    node.http.with(secret).expect("POST /publish", MESSAGE, 401);
    audited(
        &node,
        &["api-key.add", r#""target":"ci""#, r#""scope":"publish""#],
    );
    let audit = audited(&node, &["api-key.remove", r#""target":"ci""#]);
    assert!(!list.contains(secret) && !audit.contains(secret));
}

#[test]
fn a_key_keeps_its_scope_on_a_node_without_a_token() {
    let mut node = guarded(&[]);
    node.unset("api_token_file");
    node.use_token("");
    node.start();
    let key = add_key(&node, "monitor --scope read");
    node.http.with(&key).expect("POST /publish", MESSAGE, 403);
    node.http.with("").expect("POST /publish", MESSAGE, 401);
    node.prints("ctl api-key remove monitor --yes");
    node.http.with("").expect("POST /publish", MESSAGE, 200);
    node.http.with(&key).expect("GET /status", "", 401);
}

#[test]
fn off_loopback_a_node_without_a_token_accepts_only_keys() {
    let mut node = guarded(&[]);
    node.unset("api_token_file");
    node.use_token("");
    node.start();
    let admin = node.http.with(&add_key(&node, "root --scope admin"));
    let reader = node.http.with(&add_key(&node, "monitor --scope read"));
    node.kill();
    node.set("http_listen", format!("0.0.0.0:{}", node.port + 1));
    node.start();

    reader.get("/users");
    reader.expect("POST /publish", MESSAGE, 403);
    for credential in ["", TOKEN, "magpie_unknown"] {
        node.http.with(credential).expect("GET /status", "", 401);
        node.http
            .with(credential)
            .expect("POST /publish", MESSAGE, 401);
    }
    // Removing the last key closes the API.
    admin.expect("DELETE /api-keys/monitor", "", 204);
    admin.expect("DELETE /api-keys/root", "", 204);
    admin.expect("GET /status", "", 401);
    node.http.with("").expect("GET /status", "", 403);
}
