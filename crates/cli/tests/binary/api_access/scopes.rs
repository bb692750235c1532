//! What each scope may do, and what it must not see.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};

use magpie_tests::{Response, until};
use serde_json::{Value, json};

use super::{TOKEN, add_key, audited, guarded};

const SCOPES: [&str; 5] = ["read", "publish", "backend", "backup", "admin"];

/// Every route, by the scopes that may call it. This is written from the manual, not derived from the declarations.
const EXPECTED: [(&str, &[&str]); 8] = [
    (
        "read publish backend backup admin",
        &["GET /whoami", "GET /openapi.json"],
    ),
    ("publish backend admin", &["POST /publish"]),
    (
        "backup admin",
        &[
            "POST /backup",
            "POST /backup/part",
            "GET /backup/last",
            "PUT /backup/last",
        ],
    ),
    (
        "backend backup admin",
        &["GET /erasures/record", "POST /dump"],
    ),
    (
        "read admin",
        &[
            "GET /status",
            "GET /alarms",
            "GET /top",
            "GET /history",
            "GET /resources",
            "GET /latency",
            "GET /nodes",
            "GET /replication",
            "GET /settings",
            "GET /upgrade",
            "GET /restore/history",
            "GET /clients",
            "GET /sessions",
            "GET /trace",
            "GET /topics",
            "GET /receivers",
            "GET /users",
            "GET /users/{name}",
            "GET /acl",
            "GET /share-groups",
            "GET /bans",
            "GET /bans/{target}/preview",
            "GET /users/{name}/removal/preview",
            "GET /drain",
            "GET /rebalance",
        ],
    ),
    (
        "read backend admin",
        &[
            "GET /clients/{id}",
            "GET /clients/{id}/connections",
            "GET /clients/{id}/subscriptions",
            "GET /sessions/{id}",
            "GET /users/{name}/devices",
            "POST /online",
            "GET /erasures",
            "GET /retained",
            "GET /users/{name}/memberships",
            "GET /memberships",
            "GET /memberships/count",
            "GET /history-rules",
            "GET /explain",
        ],
    ),
    (
        "backend admin",
        &[
            "GET /messages/{topic}",
            "GET /messages/{topic}/{id}",
            "DELETE /clients/{id}",
            "DELETE /sessions/{id}",
            "PUT /users/{name}/subscriptions/{filter}",
            "DELETE /users/{name}/subscriptions/{filter}",
            "GET /delayed",
            "DELETE /delayed/{id}",
            "GET /users/{name}/chats",
            "GET /users/{name}/timeline",
            "GET /explain/message",
            "DELETE /memberships",
            "PUT /users/{name}/chats/{topic}",
            "POST /unread",
            "PUT /users/{name}/memberships/{filter}",
            "DELETE /users/{name}/memberships/{filter}",
            "POST /memberships",
            "DELETE /users/{name}/tokens",
            "DELETE /users/{name}/data",
            "DELETE /messages/{topic}",
            "DELETE /messages/{topic}/{id}",
            "POST /erasures/flush",
            "PUT /users/{name}/memberships/{filter}",
            "DELETE /users/{name}/memberships/{filter}",
            "POST /memberships",
        ],
    ),
    (
        "admin",
        &[
            "GET /topic-tree",
            "GET /retained/{topic}",
            "DELETE /retained/{topic}",
            "POST /users/{name}",
            "PUT /users/{name}",
            "DELETE /users/{name}",
            "PUT /users/{name}/password",
            "PUT /users/{name}/superuser",
            "PUT /users/{name}/limits",
            "PUT /history-rules/{filter}",
            "DELETE /history-rules/{filter}",
            "GET /dead-letters",
            "POST /dead-letters/retry",
            "POST /dead-letters/drop",
            "POST /sink-preview",
            "GET /sinks",
            "POST /sinks/{name}",
            "PUT /sinks/{name}",
            "DELETE /sinks/{name}",
            "POST /sinks/{name}/pause",
            "POST /sinks/{name}/resume",
            "POST /sinks/{name}/skip",
            "POST /acl",
            "PUT /acl/{id}",
            "DELETE /acl/{id}",
            "DELETE /lowest-iat",
            "DELETE /users/{name}/revocation",
            "POST /acl/preview",
            "PUT /bans/{target}",
            "DELETE /bans/{target}",
            "GET /configuration",
            "POST /configuration",
            "POST /configuration/preview",
            "GET /api-keys",
            "POST /api-keys",
            "DELETE /api-keys/{name}",
            "DELETE /nodes/{id}",
            "PUT /replication",
            "POST /settings",
            "POST /upgrade",
            "DELETE /upgrade",
            "POST /restore/history",
            "DELETE /restore/history",
            "DELETE /missing-files",
            "POST /reload",
            "POST /rebalance",
            "DELETE /drain",
            "POST /drain",
        ],
    ),
];

fn routes() -> impl Iterator<Item = (&'static str, &'static str)> {
    let groups = EXPECTED.into_iter();
    groups.flat_map(|(scopes, routes)| routes.iter().map(move |route| (*route, scopes)))
}

/// The request with `value` for each parameter of its path.
fn filled(route: &str, value: &str) -> String {
    let segments = route.split('/');
    let segments = segments.map(|it| if it.starts_with('{') { value } else { it });
    segments.collect::<Vec<_>>().join("/")
}

#[test]
fn every_route_accepts_exactly_its_scopes() {
    let node = guarded(&[]).started();
    let keys = SCOPES.map(|scope| add_key(&node, &format!("{scope} --scope {scope}")));
    let unknown = format!("{}x", keys[3]);
    for (route, expected) in routes() {
        let request = filled(route, "x");
        node.http.with("").expect(&request, "", 401);
        node.http.with(&unknown).expect(&request, "", 401);
        let is_accepted = |credential: &str| {
            let Response {
                status, text: body, ..
            } = node.http.with(credential).call(&request, "");
            let is_routed = status != 405 && !body.contains("/ is the dashboard");
            assert!(
                is_routed && status != 401 && status < 500,
                "{route}: {status} {body}"
            );
            status != 403
        };
        let accepted = SCOPES
            .into_iter()
            .zip(&keys)
            .filter(|(_, key)| is_accepted(key));
        let accepted: Vec<_> = accepted.map(|(scope, _)| scope).collect();
        assert_eq!(accepted.join(" "), expected, "{route}");
        assert!(is_accepted(TOKEN), "{route}");
    }

    // The table is complete, and the document agrees with it.
    let document = node.http.get("/openapi.json");
    let mut documented = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let scopes = operation["x-scopes"].as_array().into_iter().flatten();
            let scopes: Vec<_> = scopes.filter_map(Value::as_str).collect();
            documented.insert(format!(
                "{} {path}: {}",
                method.to_uppercase(),
                scopes.join(" ")
            ));
        }
    }
    let expected = routes()
        .map(|(route, scopes)| format!("{route}: {scopes}"))
        .collect();
    let differences: Vec<_> = documented.symmetric_difference(&expected).collect();
    assert!(
        differences.is_empty(),
        "EXPECTED and the OpenAPI document differ in {differences:#?}"
    );
}

#[test]
fn a_read_key_sees_no_payloads_and_no_secrets() {
    let node = guarded(&[]).started();
    let key = add_key(&node, "grafana --scope read");
    node.http
        .expect("POST /users/x", r#"{"password": "CANARY"}"#, 201);
    let trace = node.http.with(&key).begin("GET /trace?client=x", 200);
    // The user, the client and the topic are all called x. It has a will, a retained message and a queued one.
    let client = "sub -i x -u x -P CANARY -c -x 600 -q 1 -t x --will-topic x --will-payload CANARY";
    let mut client = node.background(client);
    until("the client has subscribed", || {
        node.http
            .with(&key)
            .call("GET /receivers?topic=x", "")
            .text
            .contains(r#""client":"x""#)
    });
    let message = r#"{"topic": "x", "payload": "CANARY", "retain": true}"#;
    node.http.expect("POST /publish", message, 200);
    client.wait_for("CANARY");
    let mut lines = BufReader::new(trace).lines().map(Result::unwrap);
    let mut seen = String::new();
    while !seen.contains("PUBLISH") {
        seen += &lines.next().unwrap();
    }
    assert!(seen.contains("CONNECT"), "{seen}");

    let queries = BTreeMap::from([
        ("GET /receivers", "?topic=x"),
        ("GET /memberships", "?filter=x"),
        ("GET /memberships/count", "?filter=x"),
        ("GET /explain", "?action=publish&topic=x&user=x"),
        ("GET /trace", "?topic=x&seconds=1"),
    ]);
    let readable =
        routes().filter(|(route, scopes)| route.starts_with("GET") && scopes.contains("read"));
    let requests =
        readable.map(|(route, _)| filled(route, "x") + queries.get(route).unwrap_or(&""));
    let requests = requests.map(|it| it.replace("/bans/x", "/bans/user:x"));
    let requests: Vec<_> = requests.filter(|it| !it.contains("openapi")).collect();
    for request in &requests {
        seen += &node.http.with(&key).expect(request, "", 200).to_string();
    }
    drop(client);
    until("the client is offline", || {
        node.http.with(&key).call("GET /clients/x", "").status == 404
    });
    node.http.expect("POST /publish", message, 200);
    until("a message is queued", || {
        node.http.with(&key).get("/sessions/x")["waiting_messages"] != 0
    });
    seen.extend(
        requests
            .iter()
            .map(|request| node.http.with(&key).call(request, "").text),
    );
    for secret in ["CANARY", "Q0FOQVJZ", "$argon2", TOKEN, &key] {
        assert!(!seen.contains(secret), "{secret} is in {seen}");
    }

    let refusal = node
        .http
        .with(&key)
        .expect("GET /trace?topic=x&payload=true", "", 403);
    assert_eq!(refusal["field"], "payload");
    let retained = node.http.get("/retained/x");
    assert_eq!(retained["payload_base64"], "Q0FOQVJZ");
}

#[test]
fn a_publish_key_stays_within_its_topics_and_names_no_sender() {
    let node = guarded(&[]).started();
    let key = add_key(
        &node,
        "feed --scope publish --topic news/# --topic +/feed --topic $own/a",
    );
    let everywhere = add_key(&node, "all --scope publish --topic #");
    let backend = add_key(&node, "app --scope backend");
    let message = |topic: &str| json!({ "topic": topic, "payload": "x", "retain": true });
    let publish =
        |key: &str, body: &Value, status| node.http.with(key).expect("POST /publish", body, status);
    let outside = [
        "chat/1",
        "newsletter",
        "a/b/feed",
        "$own/feed",
        "$events/feed",
        "$SYS/feed",
    ];
    for topic in outside {
        assert_eq!(publish(&key, &message(topic), 403)["field"], "topic");
    }
    publish(&everywhere, &message("$own/b"), 403);
    publish(&backend, &message("$SYS/a"), 400);

    let topics = ["news/1", "chat/1", "a/feed", "$own/feed", "$own/a"];
    let results = publish(&key, &json!({ "messages": topics.map(message) }), 207);
    let statuses = results["results"].as_array().unwrap().iter();
    let statuses: Vec<_> = statuses
        .map(|it| it["status"].as_u64().unwrap_or(200))
        .collect();
    assert_eq!(statuses, [200, 403, 200, 403, 200]);
    for (topic, status) in topics.into_iter().zip([200, 404, 200, 404, 200]) {
        node.http.expect(
            &format!("GET /retained/{}", topic.replace('/', "%2F")),
            "",
            status,
        );
    }
    // An empty retained message would delete one.
    publish(&backend, &message("chat/1"), 200);
    publish(&key, &json!({ "topic": "chat/1", "retain": true }), 403);
    node.http.get("/retained/chat%2F1");

    let signed = json!({ "topic": "news/1", "sender": "ann" });
    assert_eq!(publish(&key, &signed, 403)["field"], "sender");
    assert_eq!(
        publish(&key, &json!({ "messages": [&signed] }), 207)["results"][0]["status"],
        403
    );
    publish(&backend, &signed, 200);
    audited(&node, &[r#""user":"feed""#, "outside the topics", "chat/1"]);
    let caller = json!({ "name": "feed", "scope": "publish", "topics": ["news/#", "+/feed", "$own/a"], "expires_ms": null });
    let found = node.http.with(&key).get("/whoami");
    for (field, value) in caller.as_object().unwrap() {
        assert_eq!(found.get(field), Some(value), "{field}");
    }
}

#[test]
fn an_invalid_key_is_refused_by_field() {
    let node = guarded(&[]).started();
    for (field, value) in [
        ("name", json!("a/b")),
        ("scope", json!("root")),
        ("topics", json!(["a/#/b"])),
        ("for_s", json!(0)),
        ("expires_ms", json!(1)),
    ] {
        let mut key = json!({ "name": "a", "scope": "publish" });
        key[field] = value;
        assert_eq!(
            node.http.expect("POST /api-keys", &key, 400)["field"],
            field
        );
    }
    assert_eq!(node.http.get("/api-keys")["keys"], json!([]));
}
