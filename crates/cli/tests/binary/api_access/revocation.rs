//! Keys from their creation to their revocation or expiry, on all nodes.

use std::io::Write as _;
use std::thread::sleep;
use std::time::Duration;

use super::node::{Node, TOKEN, rest_of, until};
use crate::common::{Process, free_ports, room_for_a_cluster};

/// The promised delay. A slow machine only makes the wait longer, which cannot fail a test.
const REVOKED_AFTER: Duration = Duration::from_secs(1);
/// The end of a complete chunked response.
const LAST_CHUNK: &str = "0\r\n\r\n";
const MESSAGE: &str = r#"{"topic": "a"}"#;

#[test]
fn keys_hold_on_all_nodes_and_fail_closed_without_a_quorum() {
    let _permit = room_for_a_cluster();
    let ports = free_ports(9);
    let seeds = [2, 5, 8].map(|offset| format!("127.0.0.1:{}", ports + offset));
    let mut nodes = [0, 3, 6].map(|offset| {
        let mut node = Node::new(ports + offset);
        node.flag("seeds", &seeds.join(","));
        node.write("secret", "the cluster secret of a test");
        node.file_flag("cluster-secret-file", "secret");
        node.start();
        node
    });
    for node in &mut nodes {
        node.wait_for("listening");
    }
    // A new key works at once at another node.
    for number in 0..6 {
        let body = format!(r#"{{"name": "key{number}", "scope": "publish"}}"#);
        let added = nodes[number % 3].expect(TOKEN, "POST /api-keys", &body, 201);
        let key = added["key"].as_str().unwrap();
        nodes[(number + 1) % 3].expect(key, "GET /whoami", "", 200);
    }
    let ops = nodes[0].add_key("ops --scope admin");
    let monitor = nodes[0].add_key("monitor --scope read");

    // The node that receives a request records it, wherever it takes effect.
    // A busy node may be unready for a moment, and `sub` does not retry its first connection.
    until(|| {
        let _client = Process::start(nodes[2].client("sub -i phone -t a"));
        (0..50).any(|_| {
            sleep(Duration::from_millis(100));
            nodes[1].call(&ops, "DELETE /clients/phone?nodes=all", "").0 == 200
        })
    });
    nodes[1].audited(&["client.kick", r#""key":"ops""#, "phone", "done"]);
    nodes[1].expect(&monitor, "DELETE /users/ann", "", 403);
    nodes[1].audited(&[
        r#""user":"monitor""#,
        "outside the scope",
        "/api/v1/users/ann",
    ]);

    let trace = "GET /trace?topic=%23&payload=true&seconds=3600";
    let traces = [0, 1, 2].map(|number| nodes[number].begin(&ops, trace, "", 200));
    let headers = format!(
        "Content-Type: application/json\r\nContent-Length: {}\r\nExpect: 100-continue\r\n",
        MESSAGE.len()
    );
    let mut slow = nodes[2].begin(&ops, "POST /publish", &headers, 100);
    nodes[0].expect(&ops, "DELETE /api-keys/ops", "", 204);
    sleep(REVOKED_AFTER);
    slow.write_all(MESSAGE.as_bytes()).unwrap();
    assert!(rest_of(slow).starts_with("HTTP/1.1 401"));
    nodes[0].expect(TOKEN, "POST /publish", r#"{"topic": "later"}"#, 200);
    for (node, trace) in nodes.iter().zip(traces) {
        node.expect(&ops, "POST /publish", MESSAGE, 401);
        let rest = rest_of(trace);
        assert!(
            !rest.contains("later") && !rest.ends_with(LAST_CHUNK),
            "{rest}"
        );
    }

    // The last node cannot know whether the others have revoked the key.
    let trace = nodes[2].begin(&monitor, "GET /trace?topic=a&seconds=3600", "", 200);
    (nodes[0].process, nodes[1].process) = (None, None);
    sleep(REVOKED_AFTER);
    let refusal = nodes[2].expect(&monitor, "GET /users", "", 503);
    assert!(refusal.to_string().contains("no quorum"), "{refusal}");
    assert!(!rest_of(trace).ends_with(LAST_CHUNK));
    nodes[2].expect(&monitor, "GET /status", "", 200);
    nodes[2].expect(TOKEN, "GET /users", "", 200);

    // Keys and revocations survive a restart.
    nodes[1].start();
    nodes[1].wait_for("listening");
    for node in &nodes[1..] {
        until(|| node.call(&monitor, "GET /users", "").0 == 200);
        node.expect(&ops, "GET /users", "", 401);
    }
}

#[test]
fn a_key_is_shown_once_expires_and_is_then_deleted() {
    let node = Node::alone();
    let printed = node.prints("api-key add ci --scope publish --topic a/# --for 90d");
    let secret = printed.trim_end();
    node.expect(secret, "POST /publish", MESSAGE, 200);
    node.expect(
        TOKEN,
        "POST /api-keys",
        r#"{"name": "ci", "scope": "read"}"#,
        409,
    );

    let added = node.expect(
        TOKEN,
        "POST /api-keys",
        r#"{"name": "brief", "scope": "read", "for_s": 8}"#,
        201,
    );
    let brief = added["key"].as_str().unwrap();
    let trace = node.begin(brief, "GET /trace?topic=a&seconds=3600", "", 200);
    assert!(!rest_of(trace).ends_with(LAST_CHUNK));
    let output = node.ctl(brief, "status").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        error.contains(r#"the API key "brief" has expired"#),
        "{error}"
    );
    let list = node.prints("api-key list");
    assert!(list.contains("expired") && list.contains("a/#"), "{list}");
    let page = node.expect(TOKEN, "GET /api-keys?limit=1", "", 200);
    assert_eq!(page["next"], "brief");
    let page = node.expect(TOKEN, "GET /api-keys?limit=1&after=brief", "", 200);
    assert!(
        page["keys"][0]["name"] == "ci" && page["next"].is_null(),
        "{page}"
    );

    node.add_key("other --scope read");
    let list = node.prints("--json api-key list");
    assert!(!list.contains("brief") && !list.contains("hash"), "{list}");
    node.prints("api-key remove ci");
    node.expect(secret, "POST /publish", MESSAGE, 401);
    node.audited(&["api-key.add", r#""target":"ci""#, r#""scope":"publish""#]);
    let audit = node.audited(&["api-key.remove", r#""target":"ci""#]);
    assert!(!list.contains(secret) && !audit.contains(secret));
}

#[test]
fn a_key_keeps_its_scope_on_a_node_without_a_token() {
    let mut node = Node::new(free_ports(3));
    node.without_token();
    node.start();
    node.wait_for("listening");
    let key = node.add_key("monitor --scope read");
    node.expect(&key, "POST /publish", MESSAGE, 403);
    node.expect("", "POST /publish", MESSAGE, 200);
    node.prints("api-key remove monitor");
    node.expect(&key, "GET /status", "", 401);
}

#[test]
fn off_loopback_a_node_without_a_token_accepts_only_keys() {
    let mut node = Node::new(free_ports(3));
    node.without_token();
    node.start();
    node.wait_for("listening");
    let admin = node.add_key("root --scope admin");
    let reader = node.add_key("monitor --scope read");
    node.process = None;
    node.flag("http-listen", &format!("0.0.0.0:{}", node.port + 1));
    node.start();
    node.wait_for("listening");

    node.expect(&reader, "GET /users", "", 200);
    node.expect(&reader, "POST /publish", MESSAGE, 403);
    for credential in ["", TOKEN, "magpie_unknown"] {
        node.expect(credential, "GET /status", "", 401);
        node.expect(credential, "POST /publish", MESSAGE, 401);
    }
    // Removing the last key closes the API.
    node.expect(&admin, "DELETE /api-keys/monitor", "", 204);
    node.expect(&admin, "DELETE /api-keys/root", "", 204);
    node.expect(&admin, "GET /status", "", 401);
    node.expect("", "GET /status", "", 403);
}
