//! An HTTP receiver for sinks, on loopback.

use std::sync::Arc;

use magpie_sink::Destination;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Accepts every request, unless it has a [status](Self::answer) or a payload contains `poison`.
#[derive(Clone)]
pub(crate) struct Receiver {
    /// Holding it delays all responses.
    pub(crate) responses: Arc<tokio::sync::Mutex<()>>,
    url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    status: Option<u16>,
    accepted: Vec<Value>,
    requests: usize,
}

impl Receiver {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = Self {
            url: format!("http://{}/", listener.local_addr().unwrap()),
            state: Arc::default(),
            responses: Arc::default(),
        };
        let serving = receiver.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(stream));
            }
        });
        receiver
    }

    pub(crate) fn destination(&self, batch: Option<u32>) -> Destination {
        Destination {
            url: self.url.clone(),
            batch,
            ..Destination::default()
        }
    }

    /// Sets the status of all later responses; `None` accepts again. 429 asks for a pause of an hour.
    pub(crate) fn answer(&self, status: Option<u16>) {
        self.state.lock().status = status;
    }

    /// The accepted events in the order of their arrival, with duplicates.
    pub(crate) fn events(&self) -> Vec<Value> {
        self.state.lock().accepted.clone()
    }

    pub(crate) fn requests(&self) -> usize {
        self.state.lock().requests
    }

    /// Their payloads.
    pub(crate) fn payloads(&self) -> Vec<String> {
        let payload = |event: &Value| event["data"].as_str().unwrap().to_owned();
        self.state.lock().accepted.iter().map(payload).collect()
    }

    async fn serve(self, stream: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let (mut line, mut length) = (String::new(), 0);
            while line != "\r\n" {
                line.clear();
                stream
                    .read_line(&mut line)
                    .await
                    .ok()
                    .filter(|it| *it > 0)?;
                if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                    length = value.trim().parse().unwrap();
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await.ok()?;
            let status = self.take(&body);
            drop(self.responses.lock().await);
            let wait = if status == 429 {
                "retry-after: 3600\r\n"
            } else {
                ""
            };
            let response = format!("HTTP/1.1 {status} Test\r\n{wait}content-length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.ok()?;
        }
    }

    fn take(&self, body: &[u8]) -> u16 {
        let events = match serde_json::from_slice(body).unwrap() {
            Value::Array(events) => events,
            event => vec![event],
        };
        let is_poison = |event: &Value| event["data"].as_str().unwrap().contains("poison");
        let mut state = self.state.lock();
        state.requests += 1;
        let status = state.status.unwrap_or_else(|| {
            if events.iter().any(is_poison) {
                422
            } else {
                200
            }
        });
        if status == 200 {
            state.accepted.extend(events);
        }
        status
    }
}
