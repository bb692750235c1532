//! A client of the HTTP API.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

use crate::machine::{HTTP_PORT, SECRET, name_of};
use crate::story::tell;
use crate::world::World;

const RESPONSE_WITHIN: Duration = Duration::from_secs(40);
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A method, a path from the root or below `/api/v1/`, and a body.
pub(crate) struct Request {
    method: &'static str,
    path: String,
    body: Bytes,
    /// The statuses besides 2xx that are a valid answer.
    accepted: &'static [u16],
}

/// A topic or filter as a part of a path.
pub(super) fn in_path(topic: &str) -> String {
    topic.replace('/', "%2F").replace('#', "%23")
}

impl Request {
    pub(crate) fn new(method: &'static str, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            body: Bytes::new(),
            accepted: &[],
        }
    }

    pub(super) fn with(self, body: Value) -> Self {
        self.with_bytes(body.to_string().into())
    }

    pub(super) fn with_bytes(self, body: Vec<u8>) -> Self {
        Self {
            body: body.into(),
            ..self
        }
    }

    pub(super) fn accepting(self, accepted: &'static [u16]) -> Self {
        Self { accepted, ..self }
    }

    /// Sends it to one node. An error means that the outcome is unknown.
    pub(super) async fn send(&self, node: usize) -> anyhow::Result<(u16, Bytes)> {
        let Self { method, path, .. } = self;
        let prefix = if path.starts_with('/') {
            ""
        } else {
            "/api/v1/"
        };
        let request = hyper::Request::builder()
            .method(*method)
            .uri(format!("{prefix}{path}"))
            .header("host", name_of(node))
            .header("authorization", format!("Bearer {SECRET}"))
            .header("content-type", "application/json")
            .body(Full::new(self.body.clone()))?;
        let exchange = async {
            let socket = TcpStream::connect((name_of(node), HTTP_PORT)).await?;
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            tokio::task::spawn_local(connection);
            let (head, body) = sender.send_request(request).await?.into_parts();
            anyhow::Ok((head.status.as_u16(), body.collect().await?.to_bytes()))
        };
        let result = timeout(RESPONSE_WITHIN, exchange).await;
        let result = result.unwrap_or_else(|late| Err(late.into()));
        let outcome = match &result {
            Ok((status @ ..300, _)) => status.to_string(),
            Ok((status, body)) => format!("{status} {}", String::from_utf8_lossy(body).trim()),
            Err(error) => error.to_string(),
        };
        tell(
            "backend",
            format_args!("{method} {path} at {}: {outcome}", name_of(node)),
        );
        result
    }

    /// The body of a successful answer from this node.
    pub(crate) async fn ask(&self, node: usize) -> Option<Value> {
        let (_, body) = self.send(node).await.ok().filter(|it| it.0 < 300)?;
        Some(serde_json::from_slice(&body).unwrap_or_default())
    }

    /// The body of this node's answer, if it has one.
    pub(crate) async fn text(&self, node: usize) -> String {
        let body = self.send(node).await.map(|it| it.1).unwrap_or_default();
        String::from_utf8_lossy(&body).into()
    }

    /// Sends it to any node; `None` if its outcome is unknown. Only a lack of availability or of disk space may make it fail.
    pub(super) async fn attempt(&self, world: &World) -> Option<Value> {
        match self.send(world.any_node()).await {
            Ok((status, body)) if status < 300 || self.accepted.contains(&status) => {
                return Some(serde_json::from_slice(&body).unwrap_or_default());
            }
            Ok((503 | 504 | 507, _)) | Err(_) => {}
            Ok((status, body)) => {
                let detail = format_args!("{} {}: {status} {body:?}", self.method, self.path);
                world
                    .record
                    .borrow_mut()
                    .violate("a valid request is accepted", detail);
            }
        }
        sleep(RETRY_AFTER).await;
        None
    }

    pub(super) async fn insist(&self, world: &World) -> Value {
        self.insist_noting(world, || ()).await
    }

    /// Repeats it until it is answered, and calls `failed` after each attempt that is not.
    pub(super) async fn insist_noting(&self, world: &World, mut failed: impl FnMut()) -> Value {
        loop {
            match self.attempt(world).await {
                Some(response) => return response,
                None => failed(),
            }
        }
    }
}
