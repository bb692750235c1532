//! A blocking client for a node's HTTP port. It also works in tests on a multi-threaded runtime.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::LazyLock;

use reqwest::blocking::Client;
use serde_json::Value;

use crate::wait::LONG;

/// It keeps no idle connections, because nodes are restarted on their ports.
static CLIENT: LazyLock<Client> = LazyLock::new(|| {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let local = Client::builder().no_proxy().tls_certs_only([]);
    let builder = local.pool_max_idle_per_host(0).timeout(2 * LONG);
    builder.build().unwrap()
});

/// The address and the headers of requests. A request of the API is written as `GET /status`, without `/api/v1`.
#[derive(Clone)]
pub struct Http {
    /// `127.0.0.1:PORT`
    pub address: String,
    headers: BTreeMap<&'static str, String>,
}

/// A complete response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The content type without its parameters; empty if there is none.
    pub media_type: String,
    /// The body, with invalid UTF-8 replaced.
    pub text: String,
}

impl Http {
    /// A client for a port on loopback.
    pub fn at(port: u16) -> Self {
        Self {
            address: format!("127.0.0.1:{port}"),
            headers: BTreeMap::from([("Content-Type", "application/json".to_owned())]),
        }
    }

    /// A client that sets or replaces this header.
    pub fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut changed = self.clone();
        changed.headers.insert(name, value.to_owned());
        changed
    }

    /// A client with this API token or key.
    pub fn with(&self, credential: &str) -> Self {
        self.with_header("Authorization", &format!("Bearer {credential}"))
    }

    /// Sends a request of the API.
    #[track_caller]
    pub fn call(&self, request: &str, body: impl Display) -> Response {
        let (method, path) = request.split_once(' ').unwrap();
        let response = self.send(method, &format!("/api/v1{path}"), body.to_string());
        response.expect(request)
    }

    /// The JSON of a response that must have this status.
    #[track_caller]
    pub fn expect(&self, request: &str, body: impl Display, status: u16) -> Value {
        let found = self.call(request, &body);
        assert_eq!(found.status, status, "{request} {body}: {}", found.text);
        found.json()
    }

    /// The JSON of a `GET` of the API that must succeed.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.expect(&format!("GET {path}"), "", 200)
    }

    /// Gets a full path, such as `/readyz`; `None` if there is no response.
    pub fn fetch(&self, path: &str) -> Option<Response> {
        self.send("GET", path, String::new()).ok()
    }

    /// Whether the readiness check passes.
    pub fn is_ready(&self) -> bool {
        self.fetch("/readyz").is_some_and(|it| it.status == 200)
    }

    /// The text of `/metrics`.
    pub fn metrics(&self) -> String {
        let response = self.fetch("/metrics").unwrap();
        assert_eq!(response.status, 200, "{}", response.text);
        response.text
    }

    /// The sum of the series that begin with `name`; `None` if there are none.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let metrics = self.metrics();
        let series = metrics.lines().filter(|line| line.starts_with(name));
        let values = series.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap());
        values.reduce(u64::saturating_add)
    }

    /// Sends only the head of a request of the API, and reads the head of a response with this status. Returns the raw connection.
    pub fn begin(&self, request: &str, status: u16) -> TcpStream {
        let mut head = request.replacen(' ', " /api/v1", 1);
        head += " HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(LONG)).unwrap();
        stream.write_all((head + "\r\n").as_bytes()).unwrap();
        let (mut head, mut byte) = (String::new(), [0]);
        while !head.ends_with("\r\n\r\n") {
            stream.read_exact(&mut byte).unwrap();
            head.push(char::from(byte[0]));
        }
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        stream
    }

    fn send(&self, method: &str, path: &str, body: String) -> reqwest::Result<Response> {
        tokio::task::block_in_place(|| {
            let url = format!("http://{}{path}", self.address);
            let mut request = CLIENT.request(method.parse().unwrap(), url).body(body);
            for (name, value) in &self.headers {
                request = request.header(*name, value);
            }
            let response = request.send()?;
            let content_type = response.headers().get("content-type");
            let media_type = content_type.and_then(|it| it.to_str().ok()?.split(';').next());
            Ok(Response {
                status: response.status().as_u16(),
                media_type: media_type.unwrap_or_default().to_owned(),
                text: String::from_utf8_lossy(&response.bytes()?).into_owned(),
            })
        })
    }
}

impl Response {
    /// The body as JSON; null if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }
}
