//! The server over real sockets, while the node starts: what needs no node.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use magpie_audit::Audit;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::connections::SPARE;
use crate::route::Route;
use crate::{Config, Limits, Metrics, Server, Tokens, api};

async fn server(listen: &str, token: Option<&str>) -> Server {
    with_limits(listen, token, Limits::default()).await
}

fn config(listen: &str, token: Option<&str>, limits: Limits) -> Config {
    Config {
        memory: magpie_broker::Memory::default(),
        listen: listen.parse().unwrap(),
        tokens: Tokens::new(token),
        // These servers never learn whether their cluster has keys.
        trusts_loopback: true,
        limits,
        sso: magpie_auth::SsoConfig::default(),
        shared_settings: [].into(),
    }
}

async fn with_limits(listen: &str, token: Option<&str>, limits: Limits) -> Server {
    let config = config(listen, token, limits);
    Server::bind(config, None, Metrics::unused(), Audit::without_file("n1"))
        .await
        .unwrap()
}

/// Sends a request, gives status and body. `headers` end each with CR LF.
async fn ask(server: &Server, request: &str, headers: &str) -> (u16, String) {
    let (status, _, body) = ask_all(server, request, headers).await;
    (status, body)
}

/// The same with the headers of the answer, in lower case.
async fn ask_all(server: &Server, request: &str, headers: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", server.address().port()))
        .await
        .unwrap();
    let host = if headers.contains("Host:") {
        ""
    } else {
        "Host: localhost\r\n"
    };
    let text = format!("{request} HTTP/1.1\r\n{host}Connection: close\r\n{headers}\r\n");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (status, head.to_lowercase(), body.to_owned())
}

async fn check(server: &Server, request: &str, headers: &str, expected: u16) -> String {
    let (status, body) = ask(server, request, headers).await;
    assert_eq!(status, expected, "{request} {headers:?}: {body}");
    body
}

#[tokio::test]
async fn a_node_that_starts_is_alive_and_not_ready() {
    let server = server("127.0.0.1:0", None).await;
    check(&server, "GET /livez", "", 200).await;
    assert_eq!(
        check(&server, "GET /readyz", "", 503).await,
        "the node is starting\n"
    );
    check(&server, "GET /metrics", "", 200).await;
    check(&server, "GET /api/v1/status", "", 503).await;
    server.begin_stop();
    assert_eq!(
        check(&server, "GET /readyz", "", 503).await,
        "the node is draining\n"
    );
}

#[tokio::test]
async fn off_loopback_only_health_and_metrics_answer_without_the_token() {
    let server = server("0.0.0.0:0", Some("secret")).await;
    for open in ["/livez", "/metrics"] {
        check(&server, &format!("GET {open}"), "", 200).await;
    }
    check(&server, "GET /readyz", "", 503).await;
    for Route { method, path, .. } in api::routes() {
        check(&server, &format!("{method} /api/v1{path}"), "", 401).await;
    }
    for guarded in ["/", "/nothing"] {
        check(&server, &format!("GET {guarded}"), "", 401).await;
    }
    for wrong in [
        "Bearer secre",
        "Bearer secret2",
        "Bearer",
        "Basic secret",
        "Basic eDp4",
    ] {
        check(
            &server,
            "GET /",
            &format!("Authorization: {wrong}\r\n"),
            401,
        )
        .await;
    }
    check(&server, "GET /", "Authorization: Bearer secret\r\n", 200).await;
    // any:secret
    check(
        &server,
        "GET /",
        "Authorization: Basic YW55OnNlY3JldA==\r\n",
        200,
    )
    .await;
}

/// A browser that is told `Basic` would ask by itself, and the page would never be seen.
#[tokio::test]
async fn the_dashboard_comes_without_the_token_to_ask_for_it() {
    let server = server("0.0.0.0:0", Some("secret")).await;
    let browser = "Accept: text/html,application/xhtml+xml\r\n";
    let (status, head, body) = ask_all(&server, "GET /", browser).await;
    assert_eq!(status, 401, "{body}");
    assert!(head.contains("www-authenticate: bearer"), "{head}");
    assert!(head.contains("script-src 'self'"), "{head}");
    assert!(body.contains("dashboard/main.js"), "{body}");
    check(&server, "GET /dashboard/main.js", "", 200).await;
    check(&server, "GET /dashboard/other.js", "", 404).await;

    let page = "Magpie-Dashboard: 1\r\n";
    for (headers, challenge) in [(page, "bearer"), (browser, "basic"), ("", "basic")] {
        let (status, head, body) = ask_all(&server, "GET /api/v1/status", headers).await;
        assert_eq!(status, 401, "{headers}");
        let expected = format!("www-authenticate: {challenge}");
        assert!(head.contains(&expected), "{headers}: {head}");
        assert!(body.contains("token"), "{body}");
    }
}

#[tokio::test]
async fn who_has_no_token_is_in_the_audit_log_once_and_no_token_is() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.jsonl");
    let audit = Audit::start("n1", Some(&path)).unwrap();
    let config = config("127.0.0.1:0", Some("secret"), Limits::default());
    let server = Server::bind(config, None, Metrics::unused(), audit.clone())
        .await
        .unwrap();
    for _ in 0..5 {
        let wrong = "Authorization: Bearer guessed\r\n";
        check(&server, "DELETE /api/v1/clients/x", wrong, 401).await;
    }
    // What an operator tries is told with what came of it.
    let right = "Authorization: Bearer secret\r\n";
    check(&server, "DELETE /api/v1/clients/a%2Fb", right, 503).await;
    audit.flush(Duration::from_secs(10));
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(
        !text.contains("guessed") && !text.contains("secret"),
        "{text}"
    );
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), 3, "{text}");
    assert_eq!(lines[0]["what"], "api");
    assert_eq!(lines[0]["topic"], "/api/v1/clients/x");
    assert!(
        lines[0]["remote"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:")
    );
    assert_eq!(lines[1]["action"], "client.kick");
    assert_eq!(lines[1]["target"], "a/b");
    assert_eq!(lines[1]["outcome"], "the node is not part of a cluster yet");
    assert_eq!(lines[2]["repeated"], 4);
}

#[tokio::test]
async fn what_is_sent_is_never_repeated_in_an_answer() {
    let server = server("127.0.0.1:0", None).await;
    for (body, status) in [
        (r#"{"password": "secret of anna", "surprise": 1}"#, 400),
        (r#"{"password": ["secret of anna"]}"#, 400),
        (r#"{"password": "secret of anna""#, 400),
        ("secret of anna", 400),
        // As editors save it: good, and there is no cluster yet.
        ("\u{feff}{\"password\": \"secret of anna\"}", 503),
    ] {
        let headers = format!(
            "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let answer = check(&server, "POST /api/v1/users/anna", &headers, status).await;
        assert!(!answer.contains("secret"), "{answer}");
    }
    let untyped = "Content-Length: 2\r\n\r\n{}";
    check(&server, "POST /api/v1/users/anna", untyped, 415).await;
}

#[tokio::test]
async fn off_loopback_and_without_a_token_the_api_is_closed() {
    let server = server("0.0.0.0:0", None).await;
    check(&server, "GET /livez", "", 200).await;
    let body = check(&server, "GET /api/v1/status", "", 403).await;
    assert!(body.contains("--api-token-file"), "{body}");
}

#[tokio::test]
async fn a_token_counts_on_loopback_too() {
    let server = server("127.0.0.1:0", Some("secret")).await;
    check(&server, "GET /", "", 401).await;
    check(&server, "GET /", "Authorization: Bearer secret\r\n", 200).await;
}

/// As it comes out of a file that somebody wrote by hand.
#[tokio::test]
async fn spaces_around_a_token_mean_nothing() {
    // "any:secret " in Base64.
    let basic = "Authorization: Basic YW55OnNlY3JldCA=\r\n";
    let bearer = "Authorization: Bearer secret \r\n";
    let spaced = server("127.0.0.1:0", Some("secret ")).await;
    check(&spaced, "GET /", bearer, 200).await;
    check(&spaced, "GET /", basic, 200).await;
    let blank = server("127.0.0.1:0", Some(" ")).await;
    for nothing in [
        "",
        "Authorization: Bearer \r\n",
        "Authorization: Basic Og==\r\n",
    ] {
        check(&blank, "GET /", nothing, 401).await;
    }
}

#[tokio::test]
async fn a_thousand_users_may_have_long_names() {
    let server = server("127.0.0.1:0", None).await;
    let users: Vec<_> = (0..1000).map(|number| format!("{number:0>1024}")).collect();
    let body = serde_json::json!({ "users": users }).to_string();
    let headers = format!(
        "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // There is no cluster yet that could answer.
    check(&server, "POST /api/v1/online", &headers, 503).await;
}

#[tokio::test]
async fn pages_of_other_sites_cannot_use_a_browser_on_this_machine() {
    let server = server("127.0.0.1:0", None).await;
    let name = format!("Host: localhost:{}\r\n", server.address().port());
    check(&server, "GET /", &name, 200).await;
    check(&server, "GET /", "Host: [::1]:9883\r\n", 200).await;
    // A name that was made to resolve to 127.0.0.1; or that of a proxy.
    let told = check(&server, "GET /", "Host: evil.example\r\n", 403).await;
    for what in ["evil.example", "--api-token-file"] {
        assert!(told.contains(what), "{told}");
    }
    let headers = "Origin: http://evil.example\r\n";
    let told = check(&server, "POST /api/v1/drain", headers, 403).await;
    for what in ["http://evil.example", "\\\"localhost\\\"", "Host header"] {
        assert!(told.contains(what), "{what} is not in {told}");
    }
    check(&server, "POST /api/v1/drain", "Origin: null\r\n", 403).await;
    check(
        &server,
        "POST /api/v1/drain",
        "Origin: http://localhost\r\n",
        503,
    )
    .await;
}

#[tokio::test]
async fn what_does_not_exist_is_told_in_json() {
    let server = server("127.0.0.1:0", None).await;
    for (request, status) in [
        ("GET /nothing", 404),
        ("GET /api/v1/nothing", 404),
        ("PUT /api/v1/status", 405),
        ("DELETE /api/v1/acl/first", 400),
        ("GET /api/v1/users/%FF", 400),
        ("DELETE /api/v1/users/%FF", 400),
    ] {
        let body = check(&server, request, "", status).await;
        assert!(serde_json::from_str::<Value>(&body).unwrap()["error"].is_string());
    }
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_caller() {
    let headers = "Authorization: Bearer secret\r\nX-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 192.0.2.2, 192.0.2.3\r\n";
    for (proxy, expected) in [("127.0.0.1", "192.0.2.3:"), ("192.0.2.3", "127.0.0.1:")] {
        let limits = Limits {
            trusted_proxies: vec![proxy.parse().unwrap()],
            ..Limits::default()
        };
        let server = with_limits("127.0.0.1:0", Some("secret"), limits).await;
        let body = check(&server, "GET /api/v1/whoami", headers, 200).await;
        assert!(body.contains(&format!("\"remote\":\"{expected}")), "{body}");
    }
}

#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "abstract sockets need Linux")]
async fn a_starting_node_serves_only_its_own_user_and_the_diagnostic_paths() {
    let config = Config {
        trusts_loopback: false,
        ..config("127.0.0.1:0", None, Limits::default())
    };
    let server = Server::bind(config, None, Metrics::unused(), Audit::without_file("n1"));
    let server = server.await.unwrap();
    check(&server, "GET /api/v1/whoami", "", 200).await;
    check(&server, "GET /nothing", "", 503).await;
    let address = server.address().to_string();
    let token = tokio::task::spawn_blocking(move || crate::local_token(&address));
    let header = format!(
        "Authorization: Bearer {}\r\n",
        token.await.unwrap().unwrap()
    );
    check(&server, "GET /nothing", &header, 404).await;
}

/// A server on which nothing times out during a test.
async fn with_two_connections() -> Server {
    let limits = Limits {
        max_connections: 2,
        header_timeout: Duration::from_secs(3600),
        request_timeout: Duration::from_secs(3600),
        ..Limits::default()
    };
    with_limits("127.0.0.1:0", None, limits).await
}

async fn open(server: &Server, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

/// The next bytes from the server; empty if it has closed the connection.
async fn next_text(stream: &mut TcpStream) -> String {
    let mut bytes = [0; 1024];
    let read = tokio::time::timeout(Duration::from_secs(60), stream.read(&mut bytes));
    let length = read.await.unwrap().unwrap_or(0);
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

#[tokio::test]
async fn health_checks_displace_idle_and_slow_connections() {
    for sent in [
        "",
        "GET /livez HT",
        "GET /livez HTTP/1.1\r\nHost: a\r\n\r\n",
    ] {
        let server = with_two_connections().await;
        let mut held = Vec::new();
        for _ in 0..2 * SPARE {
            let mut stream = open(&server, sent).await;
            if sent.ends_with('\n') {
                assert!(next_text(&mut stream).await.ends_with("ok\n"));
            }
            held.push(stream);
        }
        check(&server, "GET /livez", "", 200).await;
        let why = check(&server, "GET /readyz", "", 503).await;
        assert_eq!(why, "the node is starting\n");
        assert_eq!(next_text(&mut held[0]).await, "", "the oldest is closed");
    }
}

#[tokio::test]
async fn running_requests_are_limited_and_not_displaced() {
    let server = with_two_connections().await;
    let head = "PUT /api/v1/bans/user:a HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n";
    let mut running = Vec::new();
    for _ in 0..2 {
        let mut stream = open(&server, head).await;
        assert!(next_text(&mut stream).await.starts_with("HTTP/1.1 100"));
        running.push(stream);
    }
    let mut idle = Vec::new();
    for _ in 0..2 * SPARE {
        idle.push(open(&server, "").await);
    }
    check(&server, "GET /livez", "", 200).await;
    let refusal = check(&server, "GET /api/v1/openapi.json", "", 503).await;
    assert!(refusal.contains("http.max_connections"), "{refusal}");
    for stream in &mut running {
        stream.write_all(b"?").await.unwrap();
        assert!(next_text(stream).await.starts_with("HTTP/1.1 400"));
    }
    check(&server, "GET /api/v1/openapi.json", "", 200).await;
}

#[tokio::test]
async fn a_connection_that_sends_nothing_is_closed() {
    let limits = Limits {
        header_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = with_limits("127.0.0.1:0", None, limits).await;
    assert_eq!(next_text(&mut open(&server, "").await).await, "");
}

#[tokio::test]
async fn what_a_request_does_not_know_is_refused_by_name() {
    let server = server("127.0.0.1:0", None).await;
    for (request, name) in [
        ("GET /api/v1/sessions?user=x", "user"),
        ("GET /api/v1/clients?prefix=a&limt=5", "limt"),
        ("GET /api/v1/retained?topic=a", "topic"),
        ("GET /api/v1/users?page=2", "page"),
        ("GET /api/v1/acl?after=a", "after"),
        ("GET /api/v1/status?verbose=1", "verbose"),
        (
            "GET /api/v1/explain?action=publish&topic=a&username=x",
            "username",
        ),
        ("DELETE /api/v1/sessions/a?dry_run=true", "dry_run"),
        ("GET /api/v1/clients?limit=many", "limit"),
        ("GET /api/v1/clients?nodes=some", "nodes"),
        ("GET /api/v1/receivers", "topic"),
    ] {
        let answer = check(&server, request, "", 400).await;
        let answer: Value = serde_json::from_str(&answer).unwrap();
        assert!(answer["error"].as_str().unwrap().contains(name));
        assert_eq!(answer["field"], name, "{request}: {answer}");
    }
}
