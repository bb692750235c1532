//! The rotation of the API token.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::node::{Node, TOKEN, call, rest_of, until};
use crate::common::free_ports;

const NEW: &str = "the-second-token-of-a-test";

fn with_second_file() -> Node {
    let mut node = Node::new(free_ports(3));
    node.file_flag("second-api-token-file", "token.old");
    node
}

#[test]
fn no_publish_fails_while_the_token_is_rotated() {
    let mut node = with_second_file();
    node.start();
    node.wait_for("listening");
    // Each backend holds its token for the whole of a request. `None` stops it.
    let tokens = [(); 3].map(|()| Arc::new(RwLock::new(Some(TOKEN))));
    let published = Arc::new(AtomicUsize::new(0));
    let backends = tokens.clone().map(|token| {
        let (port, published) = (node.port, Arc::clone(&published));
        std::thread::spawn(move || {
            while let Some(token) = *token.read() {
                let (status, body) = call(port, token, "POST /publish", r#"{"topic": "a"}"#);
                assert_eq!(status, 200, "{token}: {body}");
                published.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let keep_publishing = || {
        let enough = published.load(Ordering::Relaxed) + 20;
        until(|| published.load(Ordering::Relaxed) >= enough);
    };
    keep_publishing();
    node.expect(NEW, "GET /status", "", 401);
    let trace = node.begin(TOKEN, "GET /trace?client=x&seconds=3600", "", 200);

    node.write("token.old", TOKEN);
    node.write("token", format!("\u{feff}{NEW}\r\n"));
    node.reload("reloaded the API token");
    for token in &tokens {
        keep_publishing();
        *token.write() = Some(NEW);
    }

    // An unusable file changes neither token.
    for (file, content, restored) in [
        ("token", "", NEW),
        ("token", " \n", NEW),
        ("token.old", "a\0b", TOKEN),
    ] {
        node.write(file, content);
        node.reload("the previous API tokens stay in use");
        node.expect(TOKEN, "GET /status", "", 200);
        keep_publishing();
        node.write(file, restored);
    }

    std::fs::remove_file(node.path("token.old")).unwrap();
    node.reload("reloaded the API token");
    node.expect(TOKEN, "GET /status", "", 401);
    assert_eq!(rest_of(trace), "", "the old token's stream is aborted");
    keep_publishing();
    for (token, backend) in tokens.iter().zip(backends) {
        *token.write() = None;
        backend.join().unwrap();
    }

    // Two lines are one token.
    node.write("token.old", "first-of-two-lines\nsecond-of-two-lines\n");
    node.reload("reloaded the API token");
    node.expect("first-of-two-lines", "GET /status", "", 401);
    node.expect("second-of-two-lines", "GET /status", "", 401);
}

#[test]
fn a_short_token_causes_a_warning() {
    let mut node = with_second_file();
    assert_eq!(node.check_config(), (0, String::new()));
    node.write("token", "§");
    node.write("token.old", "¶");
    let (code, warnings) = node.check_config();
    assert_eq!(
        (code, warnings.matches("too short").count()),
        (0, 2),
        "{warnings}"
    );
    assert!(!warnings.contains(['§', '¶']), "{warnings}");
    node.write("token.old", "");
    node.start();
    assert!(node.wait_for("too short").contains(" api_token_file"));
    node.write("token", TOKEN);
    node.write("token.old", "x");
    assert!(node.reload("too short").contains("second_api_token_file"));

    node.without_token();
    let (code, error) = node.check_config();
    assert!(
        code == 1 && error.contains("needs a first secret"),
        "{error}"
    );
}
