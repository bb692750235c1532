//! `ctl` at a node that answers as nodes rarely do: with very many clients, for others that are silent, late.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use magpie_tests::{output, run, shell};
use serde_json::{Value, json};

/// Answers requests, each with a connection of its own, by their method, path and body, until the test ends. Gives its address.
fn serve(answer: fn(&str) -> Value) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || converse(stream, answer));
        }
    });
    address
}

fn converse(mut stream: TcpStream, answer: fn(&str) -> Value) {
    let mut lines = BufReader::new(stream.try_clone().unwrap());
    let (mut request, mut length) = (String::new(), 0);
    lines.read_line(&mut request).unwrap();
    loop {
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        let line = line.trim().to_lowercase();
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        if line.is_empty() {
            break;
        }
    }
    let mut asked = request.replace("/api/v1", "").replace("HTTP/1.1\r\n", "");
    lines.take(length).read_to_string(&mut asked).unwrap();
    let body = answer(asked.trim_end()).to_string();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
    // Whoever asked may be gone.
    let _ = write!(
        stream,
        "{head}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
}

fn client(id: &str) -> Value {
    json!({ "id": id, "remote": "127.0.0.1:1", "version": "5.0", "connected_at_ms": 1, "last_seen_ms": 1, "keep_alive_s": 60, "epoch": 1,
            "subscriptions": 0, "messages_received": 0, "bytes_received": 0, "messages_sent": 0, "bytes_sent": 0, "waiting": 0,
            "waiting_bytes": 0, "authenticated_by": "anonymous" })
}

/// The value of a parameter.
fn parameter<'a>(asked: &'a str, name: &str) -> Option<&'a str> {
    let (_, query) = asked.split_once('?')?;
    let parameters = query.split('&').filter_map(|it| it.split_once('='));
    parameters
        .into_iter()
        .find_map(|(found, value)| (found == name).then_some(value))
}

/// An older node refuses a field that it does not know, even if it is `null`, `false` or empty.
#[test]
fn a_request_omits_what_the_command_line_leaves_unset() {
    static ASKED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let node = serve(|asked| {
        ASKED.lock().unwrap().push(asked.to_owned());
        json!({ "users": [], "total": 0, "nodes": [] })
    });
    for (line, expected) in [
        ("status", "GET /status"),
        ("remove 'a/b c?ä'", "DELETE /nodes/a%2Fb%20c%3F%C3%A4"),
        ("clients --all-nodes", "GET /clients?limit=100&nodes=all"),
        ("retained list", "GET /retained?filter=%23&limit=100"),
        (
            "diff - <<END\nacl = []\nEND",
            r#"POST /configuration/preview {"acl":[]}"#,
        ),
        ("user erase ann", "DELETE /users/ann/data"),
        (
            "user import -",
            r#"POST /users/ann {"password":"pw","superuser":false}"#,
        ),
        ("user subscribe ann a", "PUT /users/ann/subscriptions/a {}"),
        (
            "acl remove 7",
            r#"POST /acl/preview?nodes=all {"remove":[7]}"#,
        ),
        (
            "history set a --for 1s",
            r#"PUT /history-rules/a {"for_s":1}"#,
        ),
        ("membership add ann a", "PUT /users/ann/memberships/a {}"),
        // A value that removes a setting is not unset.
        (
            "sink set a --clear tls,secrets",
            r#"PUT /sinks/a {"probe":true,"secrets":[],"tls":false}"#,
        ),
    ] {
        let users = r#"[{"user_id":"ann","password":"pw"}]"#;
        let command = format!("echo '{users}' | magpie ctl --http {node} {line}");
        let (_, printed) = output(&mut shell(&command));
        let asked = std::mem::take(&mut *ASKED.lock().unwrap());
        assert!(
            asked.iter().any(|it| it == expected),
            "{line}: {asked:?}\n{printed}"
        );
    }
}

#[test]
fn json_output_keeps_the_fields_of_a_newer_node() {
    let node = serve(|_| json!({ "newer": 1 }));
    for command in ["status", "upgrade"] {
        let (code, out, error) = run(&["ctl", "--http", &node, "--json", command]);
        assert_eq!(
            (code, out.as_str()),
            (0, "{\n  \"newer\": 1\n}\n"),
            "{error}"
        );
    }
}

#[test]
fn a_limit_may_be_more_than_a_node_tells_at_once() {
    const CLIENTS: usize = 25_000;
    let node = serve(|asked| {
        if asked == "GET /status" {
            let log = json!({ "fsyncs_within_s": [], "fsyncs": 0, "fsyncs_s": 0, "written_bytes": 0, "segments": 0, "space": "ok" });
            return json!({ "version": "0.7.0", "uptime_s": 1, "ready": true, "not_ready": "", "draining": false, "connections": 0, "clients": 0,
                           "subscriptions": 0, "filters": 0, "node_id": "1", "node_name": "node1", "members": [], "groups": [], "routes": 0,
                           "log": log, "foreign_seeds": [], "under_replicated_partitions": [], "missing_history": {}, "awaits_history": false });
        }
        // A load balancer may send each page to another node.
        assert_eq!(parameter(asked, "node"), Some("1"));
        let limit = parameter(asked, "limit").unwrap().parse::<usize>().unwrap();
        let from = parameter(asked, "after").map_or(0, |after| after.parse::<usize>().unwrap());
        let upto = CLIENTS.min(from + limit.clamp(1, 10_000));
        let clients: Vec<Value> = (from + 1..=upto)
            .map(|id| client(&format!("{id:05}")))
            .collect();
        json!({ "clients": clients, "total": CLIENTS, "missing": [], "next": (upto < CLIENTS).then(|| format!("{upto:05}")) })
    });
    for (limit, expected) in [("50000", CLIENTS), ("12000", 12_000), ("7", 7)] {
        let (code, out, error) = run(&["ctl", "--http", &node, "clients", "--limit", limit]);
        assert_eq!(code, 0, "{error}");
        let told = out.lines().filter(|line| line.contains("127.0.0.1:1"));
        assert_eq!(told.count(), expected);
        assert_eq!(out.contains("--limit shows more"), expected < CLIENTS);
    }
    let line = [
        "ctl", "--http", &node, "--json", "clients", "--limit", "50000",
    ];
    let told: Value = serde_json::from_str(&run(&line).1).unwrap();
    assert_eq!(told["clients"].as_array().unwrap().len(), CLIENTS);
    assert_eq!(told["total"], CLIENTS);
}

#[test]
fn a_client_is_away_only_if_every_node_says_so() {
    let node = serve(|asked| match asked.contains("/subscriptions") {
        true => json!({ "subscriptions": [], "next": null }),
        false if asked.contains("/connections") => json!({ "connections": [], "recorded": false }),
        false => {
            let silent = json!([{ "node": "node2", "error": "does not answer" }]);
            let missing = if asked.contains("lost") {
                silent
            } else {
                json!([])
            };
            json!({ "clients": [], "total": 0, "next": null, "missing": missing })
        }
    });
    let show = |id| run(&["ctl", "--http", &node, "clients", "show", id]);
    let (_, out, error) = show("lost");
    assert!(
        out.contains("connected to node2, which did not answer"),
        "{out}"
    );
    assert!(error.contains("node2"), "{error}");
    let (_, out, error) = show("away");
    assert!(out.contains("client away is offline;"), "{out}");
    assert_eq!(error, "");
    let (_, out, _) = run(&["ctl", "--http", &node, "--json", "clients", "show", "lost"]);
    let told: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(told["missing"][0]["node"], "node2");
}

#[test]
fn what_a_client_calls_itself_does_not_command_the_terminal() {
    let node = serve(|_| {
        let refused = json!([{ "client": "\u{1b}[2Jphone", "error": "it may not" }]);
        json!({ "changed": [], "unchanged": [], "refused": refused, "missing": [] })
    });
    let (code, _, error) = run(&["ctl", "--http", &node, "user", "subscribe", "ann", "a"]);
    assert_eq!(code, 1);
    assert!(error.contains("[2Jphone: it may not"), "{error}");
    assert!(!error.contains('\u{1b}'), "{error:?}");
}

/// Longer than other requests may take.
#[test]
fn erasing_is_waited_for_and_a_late_answer_is_told_as_one() {
    let node = serve(|_| {
        std::thread::sleep(Duration::from_secs(17));
        json!({ "sessions": 70_000, "connections": 0, "retained": 0, "memberships": 0, "missing": [] })
    });
    let started = Instant::now();
    let late = std::thread::spawn({
        let node = node.clone();
        move || run(&["ctl", "--http", &node, "status"])
    });
    let (code, out, error) = run(&["ctl", "--http", &node, "user", "erase", "ann"]);
    assert_eq!(code, 0, "{error}");
    assert!(out.contains("70000 sessions"), "{out}");
    assert!(started.elapsed() >= Duration::from_secs(17));
    let (code, _, error) = late.join().unwrap();
    assert_eq!(code, 1);
    assert!(error.contains("not answered within 15 s"), "{error}");
}
