//! Access to the HTTP API: keys and their scopes, revocation, the rotation of the token, HTTPS, and proxies.

mod history_rules;
mod https;
mod proxy;
mod reload;
mod revocation;
mod rotation;
mod scopes;
mod sinks;

use std::net::TcpStream;

use magpie_tests::{Node, Settings, streams, until};

const TOKEN: &str = "the-first-token-of-a-test";

/// A stopped node with an API token and an audit log.
fn guarded(settings: Settings<'_>) -> Node {
    let mut node = Node::new(settings);
    guard(&mut node);
    node
}

fn guard(node: &mut Node) {
    node.set("allow_anonymous", true);
    node.set("audit_log", "audit");
    node.set("api_token_file", "token");
    node.write("token", TOKEN);
    node.use_token(TOKEN);
}

/// Adds an API key, and returns its secret.
fn add_key(node: &Node, arguments: &str) -> String {
    let added = node.ctl(&format!("api-key add {arguments}"));
    added["key"].as_str().unwrap().to_owned()
}

/// The exit code of `check-config`, and its errors and warnings.
fn check_config(node: &Node) -> (i32, String) {
    let (code, _, error) = streams(&mut node.configured("check-config"));
    let lines = error.split_inclusive('\n');
    (code, lines.filter(|it| !it.starts_with("note: ")).collect())
}

/// Waits for a line of the audit log that has all these parts, and returns the whole log.
#[track_caller]
fn audited(node: &Node, parts: &[&str]) -> String {
    let read = || std::fs::read_to_string(node.path("audit")).unwrap();
    let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
    until("the audit log has the line", || read().lines().any(has_all));
    read()
}

/// Reads until the node closes the connection.
fn rest_of(stream: TcpStream) -> String {
    std::io::read_to_string(stream).unwrap()
}
