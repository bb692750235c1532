//! Sinks by `ctl` and by the API: their life cycle, their errors, and where their secrets must not appear.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use magpie_tests::{Node, free_ports, until};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::history_rules::outcome;
use super::{audited, guarded};

const OLD: &str = "whsec_b2xkb2xkb2xkb2xkb2xkb2xkb2xk";
const NEW: &str = "whsec_bmV3bmV3bmV3bmV3bmV3bmV3bmV3";

/// The status that a webhook answers, and the requests that it has accepted.
struct Exchanges {
    status: u16,
    accepted: Vec<String>,
}

struct Webhook {
    url: String,
    exchanges: Arc<Mutex<Exchanges>>,
}

impl Webhook {
    fn start(status: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/in", listener.local_addr().unwrap());
        let accepted = Vec::new();
        let exchanges = Arc::new(Mutex::new(Exchanges { status, accepted }));
        let shared = Arc::clone(&exchanges);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = respond(&stream, &shared);
            }
        });
        Self { url, exchanges }
    }

    fn answer(&self, status: u16) {
        self.exchanges.lock().status = status;
    }

    fn request_with(&self, text: &str) -> Option<String> {
        let accepted = &self.exchanges.lock().accepted;
        accepted.iter().find(|it| it.contains(text)).cloned()
    }

    fn wait_for(&self, text: &str) -> String {
        until("the webhook is called", || {
            self.request_with(text).is_some()
        });
        self.request_with(text).unwrap()
    }
}

fn respond(mut stream: &TcpStream, exchanges: &Mutex<Exchanges>) -> Option<()> {
    let (mut reader, mut request) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut request).ok()? > 2 {}
    let length = header(&request, "content-length")?.parse().ok()?;
    reader.take(length).read_to_string(&mut request).ok()?;
    let mut exchanges = exchanges.lock();
    let status = exchanges.status;
    exchanges
        .accepted
        .extend((status == 200).then_some(request));
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    stream.write_all(response.as_bytes()).ok()
}

fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = request.lines().filter_map(|line| line.split_once(": "));
    headers.find_map(|(found, value)| (found == name).then_some(value))
}

fn publish(node: &Node, payload: &str) {
    let message = json!({ "topic": "chat/a", "payload": payload }).to_string();
    node.http.expect("POST /publish", &message, 200);
}

/// Writes a file, and returns its path.
fn file(node: &Node, name: &str, content: &str) -> String {
    node.write(name, content);
    node.path(name).to_str().unwrap().to_owned()
}

fn first_sink(node: &Node) -> Value {
    node.ctl("sink list")["sinks"][0].clone()
}

#[test]
fn a_sink_is_probed_paused_rotated_and_removed_without_showing_its_secrets() {
    let (mut node, webhook) = (guarded(&[]).started(), Webhook::start(401));
    let add = format!(
        "sink add archive --filter chat/# --url-file {} --secret-file {} --header-file {}",
        file(&node, "url", &format!("{}?token=CANARY\n", webhook.url)),
        file(&node, "secret", &format!("\u{feff}{OLD}\r\n")),
        file(
            &node,
            "headers",
            "\u{feff}Authorization: Bearer CANARY\r\n\r\nX-Tenant:a:b\r\n"
        ),
    );
    let (code, mut seen) = outcome(&node, &add);
    assert!(code == 1 && seen.contains("401"), "{seen}");
    assert_eq!(first_sink(&node), Value::Null);
    webhook.answer(200);
    seen += &node.prints(&format!("ctl {add}"));
    let signatures = |payload| {
        let request = webhook.wait_for(payload);
        assert!(request.starts_with("POST /in?token=CANARY "), "{request}");
        assert_eq!(header(&request, "authorization"), Some("Bearer CANARY"));
        assert_eq!(header(&request, "x-tenant"), Some("a:b"));
        let signatures = header(&request, "webhook-signature");
        signatures.map_or(0, |it| it.split(' ').count())
    };
    publish(&node, "first-message");
    assert_eq!(signatures("first-message"), 1);

    webhook.answer(503);
    publish(&node, "second-message");
    until("the sink retries", || {
        let sink = first_sink(&node);
        sink["state"] == "retrying" && sink["lag_messages"] == 1
    });
    let table = node.prints("ctl sink list");
    assert!(
        table.contains("retrying") && table.contains("503"),
        "{table}"
    );
    seen += &table;
    node.prints("ctl sink pause archive");
    let both = file(&node, "secret", &format!("{OLD}\r\n\u{feff}{NEW} \r\n\r\n"));
    let rotate = format!("--json sink set archive --secret-file {both}");
    assert_eq!(outcome(&node, &rotate).0, 1);
    assert_eq!(first_sink(&node)["secret_count"], 1);
    seen += &node.prints(&format!("ctl {rotate} --no-probe"));
    assert_eq!(first_sink(&node)["state"], "paused");
    webhook.answer(200);
    node.prints("ctl sink resume archive");
    assert_eq!(signatures("second-message"), 2);
    seen += &node.prints("ctl sink set archive --clear secrets --bytes 5GiB");
    publish(&node, "third-message");
    assert_eq!(signatures("third-message"), 0);
    assert_eq!(first_sink(&node)["bytes_max"], 5_u64 << 30);

    seen += &first_sink(&node).to_string();
    node.prints("ctl sink remove archive");
    assert_eq!(first_sink(&node), Value::Null);
    audited(
        &node,
        &["sink.add", r#""target":"archive""#, "done", "chat/#"],
    );
    audited(&node, &["sink.set", r#""credentials_set":["secrets"]"#]);
    seen += &audited(&node, &["sink.remove", "done"]);
    node.stop();
    seen += &node.process().log();
    for secret in ["CANARY", &OLD[6..], &NEW[6..]] {
        assert!(!seen.contains(secret), "{secret} is in {seen}");
    }
}

#[test]
fn a_sink_starts_from_history() {
    let (node, webhook) = (guarded(&[]).started(), Webhook::start(200));
    let add = format!(
        "sink add a --filter chat/# --url {} --batch 10 --from all",
        webhook.url
    );
    let (code, error) = outcome(&node, &add);
    assert!(code == 1 && error.contains("history"), "{error}");
    node.prints("ctl history set chat/# --for 1d");
    publish(&node, "earlier-message");
    let (code, warnings) = outcome(&node, &add);
    assert!(code == 0 && !warnings.contains("may miss"), "{warnings}");
    assert!(webhook.wait_for("earlier-message").contains("\r\n\r\n[{"));
    let early = add
        .replace("add a", "add b")
        .replace("--from all", "--from 2020-01-01T00:00:00Z");
    let (code, warnings) = outcome(&node, &early);
    assert!(code == 0 && warnings.contains("may miss"), "{warnings}");
}

#[test]
fn an_invalid_sink_is_refused_by_field_and_without_quoting_a_secret() {
    let node = guarded(&[]).started();
    let closed = format!("127.0.0.1:{}", free_ports(1));
    let url = format!("http://{closed}/");
    for (field, value, status) in [
        ("url", json!(url), 422),
        ("url", json!(format!("kafka://{closed}/topic")), 422),
        ("url", json!(format!("http://a:CANARY@{closed}/")), 400),
        ("url", json!(format!("{url}?...")), 400),
        ("url", json!(null), 400),
        ("filters", json!(["a/#/b"]), 400),
        ("filters", json!([]), 400),
        ("from", json!("yesterday"), 400),
        ("from", json!("2999-01-01T00:00:00Z"), 400),
        ("secrets", json!(["CANARY"]), 400),
        ("secrets", json!("CANARY"), 400),
        ("headers", json!({ "a": "CANARY\nb" }), 400),
        ("ca", json!("CANARY"), 400),
        ("sasl_mechanism", json!("CANARY"), 400),
        ("batch", json!(10_001), 400),
        ("bytes_max", json!(50), 400),
        ("dead_letter_topic", json!("a/#"), 400),
    ] {
        let mut sink = json!({ "filters": ["a"], "url": url });
        sink[field] = value;
        let error = node.http.expect("POST /sinks/a", &sink, status);
        assert!(
            error["field"] == field && !error.to_string().contains("CANARY"),
            "{sink}: {error}"
        );
    }
    assert_eq!(first_sink(&node), Value::Null);

    let kafka = format!(
        "sink add k --filter a --url kafka://{closed}/t --no-probe --tls --sasl PLAIN --sasl-user ann"
    );
    let password = file(&node, "password", "CANARY\r\n");
    for (line, expected) in [
        (
            kafka.clone(),
            "SASL needs a mechanism, a user and a password",
        ),
        (
            format!("sink set k --secret-file {}", file(&node, "blank", " \n")),
            "is empty",
        ),
        (
            format!("sink set k --header-file {password}"),
            "line 1: expected `Name: value`",
        ),
        (
            format!("sink set k --receiver-ca {password}"),
            "must have PEM certificates",
        ),
        (
            "sink set k --batch 5 --clear batch".to_owned(),
            "both set and cleared",
        ),
        ("sink set k".to_owned(), "at least one setting"),
        ("sink pause k".to_owned(), "there is no sink"),
    ] {
        let (code, error) = outcome(&node, &line);
        assert!(
            code == 1 && error.contains(expected) && !error.contains("CANARY"),
            "{line}: {error}"
        );
    }
    let sasl = |line: &str| {
        let sink = node.ctl(line);
        json!([sink["tls"], sink["sasl_mechanism"], sink["sasl_username"]])
    };
    let expected = json!([true, "plain", "ann"]);
    assert_eq!(
        sasl(&format!("{kafka} --sasl-password-file {password}")),
        expected
    );
    assert_eq!(
        sasl(&format!(
            "sink set k --no-probe --sasl-password-file {password}"
        )),
        expected
    );
    assert_eq!(
        sasl("sink set k --no-probe --clear sasl,tls"),
        json!([false, null, null])
    );
    let refusal = node
        .http
        .expect("PUT /sinks/k", r#"{"filters": ["b"]}"#, 400);
    assert_eq!(refusal["field"], "filters");
}
