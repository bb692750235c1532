//! `ctl` and `health` behind a proxy that redirects, or that balances each request.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use magpie_tests::{magpie, run, streams};
use serde_json::{Value, json};

use super::guarded;

/// Serves requests without a body, and returns its address. `answer` maps one such as `GET /readyz` to a status with any headers, and a body.
fn proxy(mut answer: impl FnMut(&str) -> (String, String) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = answer(head[0].trim_end_matches(" HTTP/1.1"));
            let response = format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    address
}

#[test]
fn reads_follow_a_redirect_and_changes_report_it() {
    let mut node = guarded(&[]);
    node.unset("api_token_file");
    node.use_token("");
    node.start();
    node.http
        .with("")
        .expect("POST /users/ann", r#"{"password": "secret"}"#, 201);
    let port = node.port + 1;
    let redirecting = |scheme: &'static str| {
        proxy(move |request| {
            let path = request.split_once(' ').unwrap().1;
            let status = format!("302 Found\r\nLocation: {scheme}://127.0.0.1:{port}{path}");
            (status, String::new())
        })
    };
    let http = redirecting("http");
    let (code, output, error) = run(&["health", "--http", &http]);
    assert_eq!((code, output.as_str()), (0, "ready\n"), "{error}");
    let (code, output, error) = run(&["ctl", "--http", &http, "user", "list"]);
    assert!(code == 0 && output.contains("ann"), "{error}");
    let (code, _, error) = run(&["ctl", "--http", &http, "user", "remove", "ann"]);
    assert!(code == 1 && error.contains("not carried out"), "{error}");

    let (code, _, error) = run(&["ctl", "--http", &redirecting("https"), "status"]);
    assert!(code == 1 && error.contains("redirects to HTTPS"), "{error}");
}

#[test]
fn a_failed_request_names_its_cause_and_no_password() {
    let check = |http: &str, expected: &str| {
        let mut command = magpie(&["ctl", "--http", http, "user", "list"]);
        let (code, _, error) = streams(command.env("MAGPIE_API_TOKEN", "token"));
        assert!(code == 1 && error.contains(expected), "{http}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    };
    check("mqtt://ann:hunter2@127.0.0.1:1", "must begin with http://");
    check(
        "http://ann:hunter2@127.0.0.1:1",
        "no node answers at http://127.0.0.1:1 ",
    );

    let moved = proxy(|request| match request {
        "GET /moved" => ("401 Unauthorized".into(), String::new()),
        _ => ("308 Moved\r\nLocation: /moved".into(), String::new()),
    });
    check(
        &format!("ann:hunter2@{moved}"),
        "the API token is not sent on",
    );

    let cut = proxy(|_| {
        (
            "200 OK\r\nTransfer-Encoding: chunked".into(),
            "ff\r\n{".into(),
        )
    });
    check(&cut, "the connection was lost");

    let closing = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = closing.local_addr().unwrap().to_string();
    std::thread::spawn(move || drop(closing.accept()));
    check(&address, "may have been carried out");
}

#[test]
fn a_script_drains_a_node_that_the_load_balancer_stops_using() {
    let node = guarded(&[]).started();
    let status = node.http.get("/status");
    let (target, mut has_moved) = (node.http.clone(), false);
    let http = proxy(move |request| {
        let response = target.call(&request.replace("/api/v1", ""), "");
        let (code, mut body) = (response.status, response.json());
        // From the drain on, it answers as if another node were there and had taken over.
        if has_moved && request.contains("/status") {
            body["node_id"] = "other".into();
            body["draining"] = false.into();
        } else if has_moved && request.contains("?node=") {
            body["leading"] = 0.into();
        }
        has_moved |= request.starts_with("POST");
        (format!("{code} Forwarded"), body.to_string())
    });
    let (code, output, error) = run(&["ctl", "--http", &http, "--json", "drain"]);
    assert_eq!((code, error.as_str()), (0, ""));
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(output, json!({ "drained": status["node_name"] }));
    assert_eq!(node.http.get("/status")["draining"], true);
}
