//! Requests to webhooks, and the meaning of their answers.

use std::time::Duration;

use serde_json::Value;

use super::web_server::{Reply, WebServer};
use super::{
    SECRET, assert_failure, certificate, closed_port, destination, event, full_event, sender,
};
use crate::FailureKind::{Gone, Refused, RejectedBatch, Temporary};
use crate::signature::Signer;
use crate::{ContentType, Destination};

fn batched(url: &str) -> Destination {
    Destination {
        batch: Some(100),
        ..destination(url)
    }
}

#[tokio::test]
async fn each_request_holds_one_signed_event_and_reuses_the_connection() {
    let server = WebServer::start(None).await;
    let mut destination = destination(&server.url);
    destination.secrets = vec![SECRET.to_owned(), "0123456789abcdef".repeat(4)];
    destination.headers = [("Authorization".to_owned(), "Bearer t\r\n".to_owned())].into();
    let sender = sender(&destination);
    assert_eq!(sender.batch_max(), 1);
    let events = [full_event(), event(8, "b", "2")];
    assert_eq!(sender.send(&events).await, Ok(()));

    let requests = server.requests();
    assert_eq!(requests.len(), 2);
    for (request, event) in requests.iter().zip(&events) {
        let (headers, id) = (&request.headers, event.id.to_string());
        assert_eq!(request.line, "POST /hook?token=hunter2 HTTP/1.1");
        assert_eq!(request.connection, 0);
        assert_eq!(headers.len(), 8, "{headers:?}");
        assert_eq!(headers["authorization"], "Bearer t");
        assert!(headers["content-type"].starts_with("application/cloudevents+json"));
        assert_eq!(headers["webhook-id"], id);
        let timestamp_s = headers["webhook-timestamp"].parse().unwrap();
        let signer = Signer::new(&destination.secrets).unwrap();
        let signature = signer.sign(&id, timestamp_s, &request.body).unwrap();
        assert_eq!(headers["webhook-signature"], signature);
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        assert_eq!(body["id"], id);
    }
}

#[tokio::test]
async fn a_batch_is_an_array_whose_id_depends_on_its_content() {
    let server = WebServer::start(None).await;
    let sender = sender(&batched(&server.url));
    let events = [event(1, "a", "1"), event(2, "a", "2"), event(3, "a", "3")];
    let batches = [&events[..], &events[..], &events[..2], &events[..1]];
    for batch in batches {
        assert_eq!(sender.send(batch).await, Ok(()));
    }
    let requests = server.requests();
    for (request, batch) in requests.iter().zip(batches) {
        assert!(request.headers["content-type"].starts_with("application/cloudevents-batch+json"));
        assert!(!request.headers.contains_key("webhook-signature"));
        let body: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
        let data: Vec<_> = body.iter().map(|it| it["data"].as_u64().unwrap()).collect();
        assert_eq!(data, [1, 2, 3][..batch.len()]);
    }
    let id = |at: usize| &requests[at].headers["webhook-id"];
    assert!(id(0) == id(1) && id(1) != id(2) && id(2) != id(3));
}

#[tokio::test]
async fn the_status_decides_and_no_reason_quotes_the_receiver() {
    let server = WebServer::start(None).await;
    let sender = sender(&destination(&server.url));
    let events = [event(1, "a", "")];
    for (kind, codes) in [
        (Gone, &[410][..]),
        (Temporary, &[408, 409, 429, 500, 503, 599][..]),
        (RejectedBatch, &[400, 413, 422][..]),
        (Refused, &[301, 307, 401, 403, 404, 405, 415][..]),
    ] {
        for &code in codes {
            let before = server.requests().len();
            server.reply([Reply::Status(code, "location: /elsewhere\r\n")]);
            let outcome = sender.send(&events).await;
            assert_failure(&outcome, kind, &code.to_string());
            assert!(!format!("{outcome:?}").contains("hunter2"));
            assert_eq!(server.requests().len(), before + 1);
        }
    }
    server.reply([Reply::Status(429, "retry-after: 7\r\n")]);
    let failure = sender.send(&events).await.unwrap_err();
    assert_eq!(failure.retry_after, Some(Duration::from_secs(7)));
    assert!(
        failure
            .reason
            .contains(&format!("{} until 20", events[0].id))
    );
    // A message that gets nothing but 429 is listed in the end, so that it can be skipped.
    let mut link = sender.link(0);
    for is_listed in [false, true] {
        server.reply([Reply::Status(429, "")]);
        let failure = link.send(&events).await.failure.unwrap();
        assert_eq!(failure.may_concern_message, is_listed);
        super::pass(70).await;
    }
    server.reply([Reply::Status(202, "")]);
    assert_eq!(sender.send(&events).await, Ok(()));
}

#[tokio::test]
async fn plain_json_changes_only_the_content_type() {
    let server = WebServer::start(None).await;
    for content_type in [ContentType::CloudEvents, ContentType::Json] {
        let sender = sender(&Destination {
            content_type,
            ..batched(&server.url)
        });
        assert_eq!(sender.send(&[full_event()]).await, Ok(()));
        assert_eq!(sender.probe().await, Ok(None));
    }
    let requests = server.requests();
    assert_eq!(requests[0].body, requests[2].body);
    for request in &requests[2..] {
        assert_eq!(request.headers["content-type"], "application/json");
    }
}

#[tokio::test]
async fn events_after_a_failure_are_not_sent() {
    let server = WebServer::start(None).await;
    server.reply([Reply::Status(503, "")]);
    let events = [event(1, "a", ""), event(2, "a", "")];
    let outcome = sender(&destination(&server.url)).send(&events).await;
    assert_failure(&outcome, Temporary, "503");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn a_receiver_that_misbehaves_holds_no_send_for_ever() {
    let server = WebServer::start(None).await;
    let events = [event(1, "a", "")];
    let patient = sender(&destination(&server.url));
    server.reply([Reply::Endless]);
    assert_eq!(patient.send(&events).await, Ok(()));
    server.reply([Reply::Close]);
    assert_eq!(patient.send(&events).await, Ok(()));
    server.reply([Reply::Close, Reply::Close]);
    assert_failure(&patient.send(&events).await, Temporary, "no HTTP response");

    server.reply([Reply::Stall]);
    let impatient = sender(&Destination {
        timeout_ms: Some(100),
        ..destination(&server.url)
    });
    assert_failure(&impatient.send(&events).await, Temporary, "within 100ms");
}

#[tokio::test]
async fn https_trusts_only_the_given_ca() {
    let (tls, ca) = certificate();
    let server = WebServer::start(Some(tls)).await;
    let with_ca = |ca| {
        sender(&Destination {
            ca: Some(ca),
            ..destination(&server.url)
        })
    };
    let events = [event(1, "a", "")];
    let outcome = with_ca(certificate().1).send(&events).await;
    assert_failure(&outcome, Temporary, "certificate");
    assert!(server.requests().is_empty());
    let windows = format!("\u{feff}{}", ca.replace('\n', "\r\n"));
    assert_eq!(with_ca(windows).send(&events).await, Ok(()));
}

#[tokio::test]
async fn the_probe_is_a_signed_empty_batch() {
    let server = WebServer::start(None).await;
    let mut destination = batched(&server.url);
    destination.secrets = vec![SECRET.to_owned()];
    assert_eq!(sender(&destination).probe().await, Ok(None));
    let requests = server.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].body, b"[]");
    assert!(requests[0].headers.contains_key("webhook-signature"));
}

#[tokio::test]
async fn the_probe_says_what_is_wrong() {
    let server = WebServer::start(None).await;
    let (single, batch) = (destination(&server.url), batched(&server.url));
    let status = |code| Reply::Status(code, "");
    for (destination, replies, problem) in [
        (&single, vec![status(401)], Some("secret")),
        (&single, vec![status(404)], Some("URL")),
        (&single, vec![status(308)], Some("redirects")),
        (&single, vec![status(503)], Some("503")),
        (&single, vec![status(500), status(500)], Some("500")),
        (&batch, vec![status(400)], Some("400")),
        (&batch, vec![status(500)], Some("500")),
        // These receivers may work, and expect no array.
        (&single, vec![status(400)], None),
        (&single, vec![status(500), status(405)], None),
        (&single, vec![Reply::Close, Reply::Close, status(501)], None),
    ] {
        server.reply(replies);
        match (sender(destination).probe().await, problem) {
            (Ok(Some(warning)), None) if warning.contains("proves nothing") => {}
            (Err(reason), Some(part)) if reason.contains(part) => {}
            other => panic!("{other:?}"),
        }
    }
    // The server's body is the secret.
    server.reply([status(400), status(400)]);
    let warning = sender(&single).probe().await.unwrap().unwrap();
    assert!(
        warning.contains(r#"400 Bad Request: "hunter2!""#),
        "{warning}"
    );
    let echoed = destination(&format!("{}&key=hunter2!", server.url));
    let warning = sender(&echoed).probe().await.unwrap().unwrap();
    assert!(warning.contains(r#"400 Bad Request: "...""#), "{warning}");
    let (_socket, port) = closed_port();
    let absent = destination(&format!("http://127.0.0.1:{port}/?token=hunter2"));
    let reason = sender(&absent).probe().await.unwrap_err();
    assert!(reason.contains("refused"), "{reason}");
    assert!(!reason.contains("hunter2"), "{reason}");
}
