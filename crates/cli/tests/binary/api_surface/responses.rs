//! Calls every route of a running cluster, and validates the responses against the OpenAPI document that it serves.

use std::collections::BTreeSet;

use magpie_tests::{Cluster, Http, Node, Response, free_ports, until};
use serde_json::{Value, json};

use super::cluster::Survey;
use super::schema::{resolve, violations};

const NO_BODY: Value = Value::Null;

#[test]
fn responses_match_the_openapi_document() {
    let mut survey = Survey::start();
    survey.meet_clients();
    let _connected = survey.keep_clients();
    let mut cluster = survey.cluster;
    let mut api = Api::at(&cluster.nodes[0]);
    users(&mut api, &cluster);
    access_control(&mut api);
    messages(&mut api);
    history_pages(&mut api);
    delayed(&mut api);
    erasures(&mut api);
    sinks(&mut api);
    trace(&mut api);
    topic_tree(&mut api);
    clients(&mut api);
    invalid_requests(&mut api);
    nodes(&mut api, &mut cluster);
    // A cluster of the newest format cannot be upgraded, and only a very large group takes 8 s to close.
    let untested = api.untested_successes();
    assert_eq!(api.violations, BTreeSet::new());
    assert_eq!(
        untested,
        [
            "DELETE /memberships 202",
            "DELETE /upgrade 200",
            "POST /upgrade 200"
        ]
    );
}

#[test]
fn an_invalid_message_of_a_batch_fails_alone_and_names_its_field() {
    let node = Node::new(&[]).started();
    let mut api = Api::at(&node);
    for (field, value) in [
        ("key", json!(17)),
        ("key", json!("")),
        ("topic", json!(null)),
        ("topic", json!("a/".repeat(1000))),
        ("payload", json!({ "secret": 1 })),
        ("payload_base64", json!(true)),
        ("qos", json!(256)),
        ("retain", json!("secret")),
        ("expiry_s", json!(-1)),
        ("content_type", json!(1)),
        ("response_topic", json!([])),
        ("correlation_data", json!(1.5)),
        ("user_properties", json!("secret")),
        ("unknown", json!("secret")),
    ] {
        let mut wrong = json!({ "topic": "a" });
        wrong[field] = value;
        let alone = api.call("POST /publish", &wrong, 400);
        assert_eq!(alone["field"], field, "{alone}");
        let batch = json!({ "messages": [{ "topic": "a" }, wrong, { "topic": "a" }] });
        let results = &api.call("POST /publish", &batch, 207)["results"];
        assert!(
            results[0]["id"].is_string() && results[2]["id"].is_string(),
            "{results}"
        );
        assert_eq!(
            (&results[1]["field"], &results[1]["status"]),
            (&json!(field), &json!(400)),
            "{results}"
        );
        assert!(!results.to_string().contains("secret"), "{results}");
    }
    let results = &api.call("POST /publish", &json!({ "messages": [17, {}] }), 207)["results"];
    assert_eq!(
        (&results[0]["status"], &results[1]["field"]),
        (&json!(400), &json!("topic")),
        "{results}"
    );

    // The other lists are all or nothing. Their errors name the entry.
    let rule = json!({ "effect": "allow", "action": "all", "who": "everybody", "pattern": 17 });
    for (route, body, field, named) in [
        (
            "POST /publish",
            json!({ "messages": 17 }),
            "messages",
            "messages",
        ),
        (
            "POST /online",
            json!({ "users": ["a", 17] }),
            "users[1]",
            "users[1]",
        ),
        ("POST /acl", json!([rule]), "pattern", "rule 1"),
        (
            "POST /acl/preview",
            json!({ "add": [rule] }),
            "pattern",
            "rule 1",
        ),
        (
            "POST /acl/preview",
            json!({ "remove": [1, "2"] }),
            "remove[1]",
            "remove[1]",
        ),
    ] {
        let error = api.call(route, &body, 400);
        assert!(
            error["field"] == field && error["error"].as_str().unwrap().contains(named),
            "{route}: {error}"
        );
    }
    assert_eq!(api.violations, BTreeSet::new());
}

fn users(api: &mut Api, cluster: &Cluster) {
    let user = json!({ "password": "secret", "scram": true, "limits": { "publish_rate": 5 } });
    api.call("POST /users/bob", &user, 201);
    api.call("POST /users/bob", &user, 409);
    api.call("PUT /users/bob", &user, 204);
    let limits = json!({ "publish_rate": 0, "publish_bytes_rate": 0, "max_packet_size": 2048, "user_sessions_max": 9 });
    for (part, body) in [
        ("password", json!({ "password": "secret" })),
        ("superuser", json!({ "superuser": false })),
        ("limits", limits),
    ] {
        api.call(&format!("PUT /users/bob/{part}"), &body, 204);
        api.call(&format!("PUT /users/nobody/{part}"), &body, 404);
    }
    api.list("GET /users?limit=1", "users");
    api.call("GET /users/bob", &NO_BODY, 200);
    cluster.nodes[0].prints("sub -V 5 -q 1 -u bob -P secret -i phone -c -x 600 -E -t news");
    api.list("GET /users/bob/devices", "devices");
    api.call(
        "PUT /users/bob/subscriptions/a%2Fb",
        &json!({ "qos": 2 }),
        200,
    );
    api.call("DELETE /users/bob/subscriptions/a%2Fb", &NO_BODY, 200);
    let report = api.call("PUT /users/bob/subscriptions/secret%2Fa", &NO_BODY, 200);
    assert_eq!(report["refused"][0]["client"], "phone", "{report}");
    api.call(
        "PUT /users/bob/memberships/g%2F1",
        &json!({ "publish": true }),
        409,
    );
    let without_history = json!({ "publish": true, "history": "none" });
    api.call("PUT /users/bob/memberships/g%2F1", &without_history, 200);
    let changes = json!({ "add": [{ "user": "bob", "filter": "g/2/#", "history": "all" }], "remove": [{ "user": "ann", "filter": "g/1" }] });
    api.call("POST /memberships", &changes, 200);
    api.list("GET /users/bob/memberships", "memberships");
    api.list("GET /memberships?filter=g%2F1", "memberships");
    api.call("DELETE /users/bob/memberships/g%2F1", &NO_BODY, 200);
    let deny = json!({ "add": [{ "effect": "deny", "action": "all", "who": "everybody", "pattern": "#" }] });
    api.call("POST /acl/preview", &deny, 200);
    until("the preview has a connected and an offline client", || {
        let preview = api.call("POST /acl/preview?nodes=all", &deny, 200);
        preview["clients"][0].is_object() && preview["away"]["clients"][0].is_object()
    });
    api.call("DELETE /users/bob/tokens?for_s=60", &NO_BODY, 200);
    api.call("DELETE /users/bob/data", &NO_BODY, 200);
    api.delete("/users/bob/revocation", 204);
    api.call("DELETE /lowest-iat", &NO_BODY, 204);
    api.delete("/users/bob", 204);
    api.call("GET /users/bob", &NO_BODY, 404);
}

fn access_control(api: &mut Api) {
    let rule = |pattern| json!({ "effect": "deny", "action": "publish", "who": "user:eve", "pattern": pattern });
    let id = api.call("POST /acl", &rule("a"), 201)["id"].clone();
    api.call("POST /acl", &json!([rule("b"), rule("c")]), 201);
    api.list("GET /acl?limit=1", "rules");
    api.list("GET /explain?action=subscribe&topic=secret%2Fa", "rules");
    let id = api.call(&format!("PUT /acl/{id}"), &rule("d"), 200)["id"].clone();
    api.call("PUT /acl/999", &rule("e"), 404);
    api.call(&format!("DELETE /acl/{id}"), &NO_BODY, 200);
    api.call("DELETE /acl/999", &NO_BODY, 404);
    api.call("DELETE /acl/first", &NO_BODY, 400);
    api.list("GET /bans/client:sleeper/preview", "clients");
    api.call("GET /bans/nobody/preview", &NO_BODY, 400);
    api.call("GET /users/ann/removal/preview", &NO_BODY, 200);
    api.call("GET /users/nobody/removal/preview", &NO_BODY, 404);
    api.call("PUT /bans/user:eve", &json!({}), 200);
    api.call(
        "PUT /bans/user:eve",
        &json!({ "reason": "x".repeat(257) }),
        409,
    );
    api.list("GET /bans", "bans");
    api.delete("/bans/user:eve", 204);
    let key = json!({ "name": "feed", "scope": "publish", "topics": ["a/#"], "for_s": 600 });
    api.call("POST /api-keys", &key, 201);
    api.call("POST /api-keys", &key, 409);
    api.list("GET /api-keys", "keys");
    api.call("GET /configuration", &NO_BODY, 200);
    let keys = json!({ "api_keys": { "feed": { "key": "<hidden>", "scope": "read" } } });
    api.call("POST /configuration/preview", &keys, 200);
    api.call("POST /configuration", &keys, 200);
    api.delete("/api-keys/feed", 204);
    api.call("GET /whoami", &NO_BODY, 200);
}

fn messages(api: &mut Api) {
    let keyed = json!({ "topic": "chat/a", "payload": "x", "key": "k", "expiry_s": 60, "user_properties": { "a": "b" } });
    api.call("POST /publish", &keyed, 200);
    api.call(
        "POST /publish",
        &json!({ "topic": "chat/a", "payload": "other", "key": "k" }),
        409,
    );
    api.call(
        "POST /publish",
        &json!({ "messages": [keyed, { "topic": "chat/a", "qos": 0 }] }),
        200,
    );
    api.call(
        "POST /publish",
        &json!({ "messages": [keyed, { "topic": "#" }] }),
        207,
    );
    api.call(
        "POST /publish",
        &json!({ "messages": vec![&keyed; 1001] }),
        413,
    );
    api.list("GET /topics", "topics");
    api.list("GET /receivers?topic=chat%2Fa", "receivers");
    api.list("GET /retained?limit=1", "messages");
    api.call("GET /retained/kept%2Fa", &NO_BODY, 200);
    api.delete("/retained/kept%2Fa", 204);
    api.call("GET /retained/kept%2Fa", &NO_BODY, 404);
}

fn history_pages(api: &mut Api) {
    api.call("GET /messages/paged", &NO_BODY, 404);
    api.call("PUT /history-rules/paged", &json!({ "for_s": 3600 }), 200);
    let message = json!({
        "topic": "paged", "payload_base64": "/w==", "expiry_s": 600, "content_type": "a", "response_topic": "b", "correlation_data": "c",
        "user_properties": { "a": "b" },
    });
    let id = api.call("POST /publish", &message, 200)["id"].take();
    api.call(
        "POST /publish",
        &json!({ "topic": "paged", "payload": "x", "sender": "ann" }),
        200,
    );
    api.list("GET /messages/paged?limit=1", "messages");
    api.call("POST /dump", &json!({ "topic": "paged" }), 200);
    api.call(
        &format!("GET /messages/paged/{}", id.as_str().unwrap()),
        &NO_BODY,
        200,
    );
    api.call(
        "PUT /users/ann/memberships/paged",
        &json!({ "history": "all", "receipts": true, "data": "d", "if": "absent" }),
        200,
    );
    api.call(
        "PUT /users/ann/chats/paged",
        &json!({ "read": id, "muted_until_ms": 1_u64 << 50, "private": "p" }),
        200,
    );
    api.list("GET /users/ann/chats", "chats");
    api.call("GET /users/ann/timeline", &NO_BODY, 200);
    let explain = format!(
        "GET /explain/message?user=ann&topic=paged&id={}",
        id.as_str().unwrap()
    );
    api.list(&explain, "findings");
    api.call("GET /memberships/count?filter=paged", &NO_BODY, 200);
    api.list("GET /memberships?filter=paged", "memberships");
    api.call("POST /unread", &json!({ "users": ["ann"] }), 200);
    api.call("DELETE /users/ann/memberships/paged", &NO_BODY, 200);
    api.call("DELETE /memberships?filter=paged", &NO_BODY, 200);
    api.list("GET /history-rules", "rules");
    api.delete("/history-rules/paged", 204);
}

fn delayed(api: &mut Api) {
    let scheduled = api.call(
        "POST /publish",
        &json!({ "topic": "later", "payload": "x", "delay_s": 3600 }),
        200,
    );
    api.list("GET /delayed", "messages");
    api.delete(
        &format!("/delayed/{}", scheduled["id"].as_str().unwrap()),
        204,
    );
}

fn erasures(api: &mut Api) {
    let published = api.call(
        "POST /publish",
        &json!({ "topic": "chat/e", "payload": "x" }),
        200,
    );
    let id = published["id"].as_str().unwrap();
    api.call(&format!("DELETE /messages/chat%2Fe/{id}"), &NO_BODY, 200);
    for (request, field) in [
        ("messages/chat%2Fe/17", "id"),
        ("messages/chat%2F%23", "topic"),
        ("users/eve/data?wait=true", "wait"),
    ] {
        assert_eq!(
            api.call(&format!("DELETE /{request}"), &NO_BODY, 400)["field"],
            field
        );
    }
    api.call("DELETE /messages/chat%2Fe", &NO_BODY, 200);
    api.call("DELETE /users/eve/data?messages=true", &NO_BODY, 200);
    api.list("GET /erasures", "partitions");
    api.call("POST /erasures/flush", &NO_BODY, 200);
    api.list("GET /erasures/record", "erasures");
}

fn sinks(api: &mut Api) {
    let url = format!("http://127.0.0.1:{}/", free_ports(1));
    let mut sink = json!({ "filters": ["sent/#"], "url": url, "headers": { "a": "b" } });
    api.call("POST /sinks/a", &sink, 422);
    sink["probe"] = json!(false);
    api.call("POST /sinks/a", &sink, 201);
    api.call("POST /sinks/a", &sink, 409);
    api.call("PUT /sinks/a", &json!({ "batch": 10 }), 422);
    api.call("PUT /sinks/a", &json!({ "bytes_max": 1 << 20 }), 200);
    api.call("POST /sinks/a/skip", &json!({ "message_id": "7" }), 400);
    api.call(
        "POST /sinks/a/skip",
        &json!({ "message_id": "000000000w004003nf6y" }),
        409,
    );
    api.call("POST /sinks/a/pause", &NO_BODY, 204);
    api.list("GET /sinks", "sinks");
    api.call("POST /sinks/a/resume", &NO_BODY, 204);
    // This receiver never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", silent.local_addr().unwrap());
    let moved = json!({ "url": url, "timeout_ms": 100, "probe": false });
    api.call("PUT /sinks/a", &moved, 409);
    api.call("PUT /sinks/a?confirm=true", &moved, 200);
    let message = json!({ "topic": "sent/a", "payload": "x", "qos": 1 });
    let id = api.http.expect("POST /publish", message, 200)["id"].take();
    until("it blocks", || {
        api.http.get("/sinks")["sinks"][0]["blocking"][0]["id"] == id
    });
    api.list("GET /sinks", "sinks");
    api.call("POST /sinks/a/skip", &json!({ "message_id": id }), 204);
    until("the letter is kept", || {
        api.http.get("/dead-letters?sink=a")["letters"][0]["id"] == id
    });
    api.list("GET /dead-letters?sink=a", "letters");
    api.call("POST /dead-letters/retry?sink=a", &NO_BODY, 200);
    api.call(
        "POST /dead-letters/drop?sink=a&id=000000000w004003nf6y",
        &NO_BODY,
        409,
    );
    api.call("POST /dead-letters/drop?sink=a", &NO_BODY, 200);
    api.call("POST /dead-letters/drop?sink=absent", &NO_BODY, 404);
    api.call("POST /dead-letters/retry?share=jobs", &NO_BODY, 400);
    api.call("GET /share-groups", &NO_BODY, 200);
    api.call("POST /sink-preview", &json!({ "where": "json.t > 0" }), 200);
    api.call("POST /sink-preview", &json!({ "where": "json.t >" }), 400);
    api.delete("/sinks/a", 204);
    api.call("PUT /sinks/a", &json!({}), 404);

    let full =
        json!({ "filters": ["full"], "url": sink["url"], "bytes_max": 64 << 10, "probe": false });
    api.call("POST /sinks/full", &full, 201);
    let large = json!({ "topic": "full", "payload": "x".repeat(60 << 10), "retain": true });
    until("the sink has used up its budget", || {
        api.call("POST /publish", &large, 200);
        api.http.get("/sinks")["sinks"][0]["suspended"] == true
    });
    api.delete("/retained/full", 200);
    api.delete("/sinks/full", 204);
}

fn trace(api: &mut Api) {
    let http = api.http.clone();
    until("the trace has an event", || {
        std::thread::scope(|scope| {
            let tracing = scope.spawn(|| {
                api.call(
                    "GET /trace?topic=chat%2F%23&payload=true&seconds=1",
                    &NO_BODY,
                    200,
                )
            });
            while !tracing.is_finished() {
                http.expect(
                    "POST /publish",
                    json!({ "topic": "chat/a", "payload": "x" }),
                    200,
                );
            }
            tracing.join().unwrap()[0].is_object()
        })
    });
}

fn topic_tree(api: &mut Api) {
    let message = json!({ "topic": "tree/a", "payload": "x", "retain": true });
    api.call("POST /publish", &message, 200);
    let lines = api.call("GET /topic-tree?filter=tree%2F%23&seconds=1", &NO_BODY, 200);
    assert_eq!(lines[0]["topics"][0]["payload_base64"], "eA==");
    api.call("GET /topic-tree?filter=%23%2Fa", &NO_BODY, 400);
}

fn clients(api: &mut Api) {
    api.list("GET /clients", "clients");
    api.list("GET /clients?nodes=all&order=waiting&limit=1", "clients");
    api.call("GET /clients/sleeper", &NO_BODY, 200);
    api.call("GET /clients/sleeper/connections", &NO_BODY, 200);
    api.list("GET /clients/sleeper/subscriptions", "subscriptions");
    api.call("POST /online", &json!({ "users": ["ann"] }), 200);
    api.list("GET /sessions", "sessions");
    api.list("GET /sessions/sleeper", "cursors");
    api.call("DELETE /clients/sleeper", &NO_BODY, 204);
    api.call("DELETE /clients/awake?nodes=all", &NO_BODY, 200);
    api.call("DELETE /sessions/sleeper", &NO_BODY, 204);
    for route in [
        "GET /clients/nobody",
        "GET /clients/nobody/subscriptions",
        "DELETE /clients/nobody",
        "GET /sessions/nobody",
        "DELETE /sessions/nobody",
    ] {
        api.call(route, &NO_BODY, 404);
    }
}

/// The errors that every route has, each in the form that the document gives it.
fn invalid_requests(api: &mut Api) {
    for (method, template, operation) in api.operations() {
        let route = format!("{method} {}", with_parameters(&template, "1"));
        api.call(&format!("{route}?unknown=1"), &NO_BODY, 400);
        if template.contains('{') {
            api.call(
                &format!("{method} {}", with_parameters(&template, "%FF")),
                &NO_BODY,
                400,
            );
        }
        api.send(&route, ("Host", "proxy.example"), &NO_BODY, 403);
        if operation.get("requestBody").is_some() {
            api.call(&route, &json!(17), 400);
            api.send(&route, ("Content-Type", "text/plain"), &json!({}), 415);
        }
    }
    api.call(
        "PUT /bans/user:eve",
        &json!({ "reason": "x".repeat(66_000) }),
        413,
    );
}

fn nodes(api: &mut Api, cluster: &mut Cluster) {
    for route in [
        "GET /openapi.json",
        "GET /status",
        "GET /nodes",
        "GET /history",
        "GET /resources",
        "GET /latency",
        "GET /upgrade",
    ] {
        api.call(route, &NO_BODY, 200);
    }
    api.call("POST /reload", &NO_BODY, 200);
    api.call("POST /backup", &NO_BODY, 200);
    let cluster_id = api.call("GET /backup/last", &NO_BODY, 200)["cluster_id"].clone();
    let mut part = json!({ "cluster_id": cluster_id, "started_ms": 1, "omits_history": false, "partition": 0, "base_index": null, "index": 1 });
    api.call("POST /backup/part", &part, 200);
    part["partition"] = json!(999);
    api.call("POST /backup/part", &part, 409);
    for method in ["GET", "POST", "DELETE"] {
        api.call(&format!("{method} /restore/history"), &NO_BODY, 200);
    }
    api.call("DELETE /missing-files", &NO_BODY, 200);
    api.call("PUT /backup/last", &json!({ "started_ms": 1 }), 204);
    api.call(
        "PUT /backup/last",
        &json!({ "started_ms": 1_u64 << 60 }),
        400,
    );
    api.list("GET /settings", "settings");
    let change = json!({ "set": { "cluster.message_hold_age": "1h" }, "dry_run": true });
    api.call("POST /settings", &change, 200);
    let raised = api.call("PUT /replication", &json!({ "factor": 5 }), 200);
    assert_eq!(raised["factor"], 5);
    api.call("PUT /replication", &json!({ "factor": 8 }), 400);
    api.call("PUT /replication", &json!({ "factor": 3 }), 409);
    api.call(
        "PUT /replication",
        &json!({ "factor": 3, "confirm": true }),
        200,
    );
    assert_eq!(api.call("GET /replication", &NO_BODY, 200)["factor"], 3);
    api.call("POST /upgrade", &NO_BODY, 409);
    api.call("DELETE /upgrade", &NO_BODY, 409);
    api.call("DELETE /nodes/node3", &NO_BODY, 409);
    api.http = cluster.nodes[2].http.clone();
    api.call("GET /rebalance", &NO_BODY, 200);
    api.call("POST /rebalance", &json!({ "rate": 0 }), 200);
    api.call("GET /drain", &NO_BODY, 200);
    api.call("DELETE /drain", &NO_BODY, 202);
    api.call("POST /drain?force=true", &NO_BODY, 202);
    api.http = cluster.nodes[0].http.clone();
    api.call("POST /drain", &NO_BODY, 409);
    api.call("POST /rebalance", &json!({}), 409);
    cluster.nodes[2].kill();
    until("the node is declared down", || {
        api.call("GET /clients?nodes=all", &NO_BODY, 200);
        api.call("GET /nodes", &NO_BODY, 200)
            .to_string()
            .contains(r#""down""#)
    });
    api.list("GET /alarms", "alarms");
    api.list("GET /top", "limits");
    let status = api.call("GET /status", &NO_BODY, 200);
    assert_eq!(status["failures_tolerated"], 0);
    assert_eq!(status["replication"]["down"][0]["rebuild"], "no_spare_node");
    api.call("POST /drain", &NO_BODY, 409);
    api.delete("/nodes/node3", 204);
    // Without a quorum.
    cluster.nodes[1].kill();
    api.list("GET /topics", "missing");
    api.call("DELETE /clients/nobody?nodes=all", &NO_BODY, 503);
}

fn with_parameters(template: &str, value: &str) -> String {
    let segments = template
        .split('/')
        .map(|it| if it.starts_with('{') { value } else { it });
    segments.collect::<Vec<_>>().join("/")
}

/// A client that validates each exchange.
struct Api {
    http: Http,
    document: Value,
    /// As `GET /clients/{id} 200`.
    seen: BTreeSet<String>,
    violations: BTreeSet<String>,
}

impl Api {
    fn at(node: &Node) -> Self {
        Self {
            http: node.http.clone(),
            document: node.http.get("/openapi.json"),
            seen: BTreeSet::new(),
            violations: BTreeSet::new(),
        }
    }

    /// Method, path template and description.
    fn operations(&self) -> Vec<(String, String, Value)> {
        let paths = self.document["paths"].as_object().unwrap().iter();
        let operations = paths.flat_map(|(path, methods)| {
            let methods = methods.as_object().unwrap().iter();
            methods
                .map(|(method, operation)| (method.to_uppercase(), path.clone(), operation.clone()))
        });
        operations.collect()
    }

    fn untested_successes(&self) -> Vec<String> {
        let mut untested = Vec::new();
        for (method, template, operation) in self.operations() {
            let successes = operation["responses"]
                .as_object()
                .unwrap()
                .keys()
                .filter(|status| status.starts_with('2'));
            untested.extend(successes.map(|status| format!("{method} {template} {status}")));
        }
        untested.retain(|it| !self.seen.contains(it));
        untested
    }

    /// Gets a list. An empty one would not test the schema of its entries.
    fn list(&mut self, route: &str, name: &str) {
        until(&format!("{route} has {name}"), || {
            !self.call(route, &NO_BODY, 200)[name][0].is_null()
        });
    }

    /// Deletes something, and again.
    fn delete(&mut self, path: &str, status: u16) {
        self.call(&format!("DELETE {path}"), &NO_BODY, status);
        self.call(&format!("DELETE {path}"), &NO_BODY, 404);
    }

    fn call(&mut self, route: &str, body: &Value, status: u16) -> Value {
        self.send(route, ("Content-Type", "application/json"), body, status)
    }

    /// Returns the body of the response; the lines of a stream as an array.
    fn send(
        &mut self,
        route: &str,
        (header, value): (&'static str, &str),
        body: &Value,
        expected: u16,
    ) -> Value {
        let (method, target) = route.split_once(' ').unwrap();
        let sent = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let Response {
            status,
            media_type,
            text,
        } = self.http.with_header(header, value).call(route, sent);
        assert_eq!(status, expected, "{route}: {text}");
        let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| json!(text));
        let is_stream = media_type == "application/x-ndjson";
        let values: Vec<Value> = match is_stream || text.is_empty() {
            true => text.lines().map(parse).collect(),
            false => vec![parse(&text)],
        };
        self.validate(method, target, body, expected, &media_type, &values);
        match is_stream {
            true => Value::Array(values),
            false => values.into_iter().next().unwrap_or_default(),
        }
    }

    fn validate(
        &mut self,
        method: &str,
        target: &str,
        request: &Value,
        status: u16,
        media_type: &str,
        values: &[Value],
    ) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let matches = |template: &str| {
            let mut segments = template.split('/').zip(path.split('/'));
            template.matches('/').count() == path.matches('/').count()
                && segments.all(|(of, it)| of == it || of.starts_with('{'))
        };
        let paths = self.document["paths"].as_object().unwrap().iter();
        let (template, operation) = paths
            .filter(|(template, _)| matches(template))
            .find_map(|(template, methods)| Some((template, methods.get(method.to_lowercase())?)))
            .unwrap();
        let place = format!("{method} {template} {status}");
        let mut found = Vec::new();
        let response = resolve(&self.document, &operation["responses"][status.to_string()]);
        match response["content"][media_type].get("schema") {
            _ if response.is_null() => found.push(format!("{place} is not documented")),
            Some(schema) => found.extend(
                values
                    .iter()
                    .flat_map(|value| violations(&self.document, schema, value, &place)),
            ),
            None if values.is_empty() && response.get("content").is_none() => {}
            None => found.push(format!(
                "{place}: a body of type {media_type:?} is not documented"
            )),
        }
        // A request that the node accepts whole must be valid too.
        if status < 207 {
            if !request.is_null() {
                let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
                found.extend(violations(
                    &self.document,
                    schema,
                    request,
                    &format!("{place} request"),
                ));
            }
            for (name, _) in query.split('&').filter_map(|it| it.split_once('=')) {
                if !operation["parameters"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|it| it["name"] == name)
                {
                    found.push(format!("{place}: the parameter {name} is not documented"));
                }
            }
        }
        self.violations.extend(found);
        self.seen.insert(place);
    }
}
