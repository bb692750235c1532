//! The rotation of the API token.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use magpie_tests::{Settings, until};
use parking_lot::RwLock;

use super::{TOKEN, check_config, guarded, rest_of};

const NEW: &str = "the-second-token-of-a-test";

const SECOND_FILE: Settings<'_> = &[("second_api_token_file", "token.old")];

#[test]
fn no_publish_fails_while_the_token_is_rotated() {
    let mut node = guarded(SECOND_FILE);
    node.start();
    // Each backend holds its token for the whole of a request. `None` stops it.
    let tokens = [(); 3].map(|()| Arc::new(RwLock::new(Some(TOKEN))));
    let published = Arc::new(AtomicUsize::new(0));
    let backends = tokens.clone().map(|token| {
        let (http, published) = (node.http.clone(), Arc::clone(&published));
        std::thread::spawn(move || {
            while let Some(token) = *token.read() {
                http.with(token)
                    .expect("POST /publish", r#"{"topic": "a"}"#, 200);
                published.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let keep_publishing = || {
        let enough = published.load(Ordering::Relaxed) + 20;
        until("the backends publish", || {
            published.load(Ordering::Relaxed) >= enough
        });
    };
    keep_publishing();
    node.http.with(NEW).expect("GET /status", "", 401);
    let trace = node.http.begin("GET /trace?client=x&seconds=3600", 200);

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
        node.http.get("/status");
        keep_publishing();
        node.write(file, restored);
    }

    std::fs::remove_file(node.path("token.old")).unwrap();
    node.reload("reloaded the API token");
    node.http.expect("GET /status", "", 401);
    assert_eq!(rest_of(trace), "", "the old token's stream is aborted");
    keep_publishing();
    for (token, backend) in tokens.iter().zip(backends) {
        *token.write() = None;
        backend.join().unwrap();
    }

    // Two lines are one token.
    node.write("token.old", "first-of-two-lines\nsecond-of-two-lines\n");
    node.reload("reloaded the API token");
    node.http
        .with("first-of-two-lines")
        .expect("GET /status", "", 401);
    node.http
        .with("second-of-two-lines")
        .expect("GET /status", "", 401);
}

#[test]
fn a_short_token_causes_a_warning() {
    let mut node = guarded(SECOND_FILE);
    assert_eq!(check_config(&node), (0, String::new()));
    node.write("token", "§");
    node.write("token.old", "¶");
    let (code, warnings) = check_config(&node);
    assert_eq!(
        (code, warnings.matches("too short").count()),
        (0, 2),
        "{warnings}"
    );
    assert!(!warnings.contains(['§', '¶']), "{warnings}");
    node.write("token.old", "");
    node.spawn();
    assert!(node.wait_for("too short").contains(" api_token_file"));
    node.write("token", TOKEN);
    node.write("token.old", "x");
    assert!(node.reload("too short").contains("second_api_token_file"));

    node.unset("api_token_file");
    let (code, error) = check_config(&node);
    assert!(
        code == 1 && error.contains("needs a first secret"),
        "{error}"
    );
}
