//! Calls of the HTTP API, by backends and the operator.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

use super::receiver;
use crate::machine::{HTTP_PORT, Machine, SECRET, name_of};
use crate::os::random;
use crate::plan::{CHATS, Call};
use crate::record::{At, HistoryRead, Span};
use crate::story::{count, tell};
use crate::world::{CLIENTS, World};

const RESPONSE_WITHIN: Duration = Duration::from_secs(40);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// One request to one node. An error means that the outcome is unknown.
pub(super) async fn request(
    node: usize,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> anyhow::Result<(u16, Value)> {
    let request = hyper::Request::builder()
        .method(method)
        .uri(format!("/api/v1{path}"))
        .header("host", name_of(node))
        .header("authorization", format!("Bearer {SECRET}"))
        .header("content-type", "application/json")
        .body(Full::new(Bytes::from(
            body.map(Value::to_string).unwrap_or_default(),
        )))?;
    let exchange = async {
        let socket = TcpStream::connect((name_of(node), HTTP_PORT)).await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::task::spawn_local(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = serde_json::from_slice(&body.collect().await?.to_bytes());
        anyhow::Ok((head.status.as_u16(), body.unwrap_or(Value::Null)))
    };
    let result = timeout(RESPONSE_WITHIN, exchange)
        .await
        .unwrap_or_else(|late| Err(late.into()));
    let outcome = match &result {
        Ok((status, body)) => format!("{status} {}", body["error"].as_str().unwrap_or_default()),
        Err(error) => error.to_string(),
    };
    tell(
        "backend",
        format_args!("{method} {path} at {}: {outcome}", name_of(node)),
    );
    result
}

/// One request to any node; `None` unless it succeeds. Only a lack of availability may make it fail.
async fn attempt(world: &World, method: &str, path: &str, body: Option<&Value>) -> Option<Value> {
    let node = random().usize(..world.machines.len());
    match request(node, method, path, body).await {
        Ok((200..300, body)) => return Some(body),
        Ok((503 | 504, _)) | Err(_) => {}
        Ok((status, body)) => {
            let detail = format_args!("{method} {path}: {status} {body}");
            world
                .record
                .borrow_mut()
                .violate("a valid request is accepted", detail);
        }
    }
    sleep(RETRY_AFTER).await;
    None
}

async fn insist(world: &World, method: &str, path: &str, body: Option<&Value>) -> Value {
    loop {
        if let Some(response) = attempt(world, method, path, body).await {
            return response;
        }
    }
}

fn in_path(topic: &str) -> String {
    topic.replace('/', "%2F").replace('#', "%23")
}

pub(crate) async fn set_up(world: &World) {
    if world.plan.has_history {
        let path = format!("/history-rules/{}", in_path(CHATS));
        insist(world, "PUT", &path, Some(&json!({"for_s": 86_400}))).await;
    }
    if world.plan.has_sink {
        let url = format!("http://{CLIENTS}:{}/", receiver::PORT);
        let sink = json!({"url": url, "filters": [CHATS], "batch": 3, "probe": false});
        insist(world, "POST", "/sinks/archive", Some(&sink)).await;
    }
}

pub(crate) async fn call(world: Rc<World>, call: Call) {
    match call {
        Call::Publish { topic } => {
            let id = world
                .record
                .borrow_mut()
                .add_message(&topic, 1, false, None);
            tell("backend", format_args!("publishes {id} to {topic}"));
            let payload = id.to_string();
            let body = json!({"topic": topic, "payload": payload, "qos": 1, "key": payload});
            while attempt(&world, "POST", "/publish", Some(&body))
                .await
                .is_none()
            {
                count("publish: a retry with an idempotency key");
            }
            world.record.borrow_mut().messages[id.0].span.answered = At::now();
        }
        Call::ReadHistory { topic, limit } => read_history(&world, &topic, limit).await,
        Call::EraseTopic { topic } => {
            let path = format!("/messages/{}", in_path(&topic));
            tell("backend", format_args!("erases {topic}"));
            let index = world.record.borrow().erasures.len();
            world
                .record
                .borrow_mut()
                .erasures
                .push((topic, Span::begin()));
            if attempt(&world, "DELETE", &path, None).await.is_some() {
                count("erasure: done");
                world.record.borrow_mut().erasures[index].1.answered = At::now();
            }
        }
        Call::FlushErasures => drop(attempt(&world, "POST", "/erasures/flush", None).await),
    }
}

/// Reads all pages, newest first, each from any node.
pub(crate) async fn read_history(world: &World, topic: &str, limit: u32) {
    let mut read = HistoryRead {
        topic: topic.to_owned(),
        span: Span::begin(),
        messages: Vec::new(),
        has_gap: false,
    };
    let mut before = String::new();
    loop {
        let path = format!("/messages/{}?limit={limit}{before}", in_path(topic));
        let page = insist(world, "GET", &path, None).await;
        count("history: a page");
        read.has_gap |= page["gap"] != false;
        for message in page["messages"].as_array().into_iter().flatten() {
            let payload = message["payload"].as_str().unwrap_or_default();
            read.messages
                .extend(world.record.borrow_mut().identify(payload.as_bytes()));
        }
        match page["next"].as_str() {
            Some(next) => before = format!("&before={next}"),
            None => break,
        }
    }
    read.messages.reverse();
    read.span.answered = At::now();
    let numbers: Vec<_> = read.messages.iter().map(|it| it.0).collect();
    tell("backend", format_args!("history of {topic}: {numbers:?}"));
    world.record.borrow_mut().reads.push(read);
}

/// Waits until the API says that no erased message is on any disk.
pub(crate) async fn finish_erasures(world: &World) {
    while insist(world, "POST", "/erasures/flush", None).await["pending"] != 0 {
        sleep(RETRY_AFTER * 2).await;
    }
}

/// Waits as an operator does before replacing a disk: until every node says that the cluster can do without it.
pub(super) async fn await_redundancy(world: &World) {
    loop {
        sleep(RETRY_AFTER * 2).await;
        let mut is_redundant = world.machines.iter().all(Machine::is_ready);
        for node in 0..world.machines.len() {
            let answer = request(node, "GET", "/drain", None).await;
            is_redundant &=
                answer.is_ok_and(|(status, it)| status == 200 && it["refusal"].is_null());
        }
        let nodes = insist(world, "GET", "/nodes", None).await;
        let members = nodes["nodes"].as_array().map_or(0, Vec::len);
        if is_redundant && members == world.machines.len() {
            return;
        }
    }
}
