//! An HTTP server that answers from a script.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;

use super::{ByteStream, listener, secure};

pub(super) enum Reply {
    /// A status code, and further header lines.
    Status(u16, &'static str),
    /// 200 with a body that never ends.
    Endless,
    Close,
    Stall,
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) line: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
    /// The number of its connection.
    pub(super) connection: usize,
}

#[derive(Default)]
struct State {
    /// The answer is 200 once they are used up.
    replies: VecDeque<Reply>,
    requests: Vec<Request>,
}

pub(super) struct WebServer {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

impl WebServer {
    pub(super) async fn start(tls: Option<TlsAcceptor>) -> Self {
        let (listener, port) = listener().await;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            for connection in 0..usize::MAX {
                let (socket, _) = listener.accept().await.unwrap();
                let tls = tls.clone();
                let state = Arc::clone(&shared);
                tokio::spawn(
                    async move { serve(secure(socket, tls).await?, connection, &state).await },
                );
            }
        });
        let url = format!("{scheme}://127.0.0.1:{port}/hook?token=hunter2");
        Self { url, state }
    }

    pub(super) fn reply(&self, replies: impl IntoIterator<Item = Reply>) {
        self.state.lock().replies = replies.into_iter().collect();
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.state.lock().requests.clone()
    }
}

async fn serve(stream: Box<dyn ByteStream>, connection: usize, state: &Mutex<State>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let request = read(&mut stream, connection).await?;
        state.lock().requests.push(request);
        let reply = state.lock().replies.pop_front();
        match reply.unwrap_or(Reply::Status(200, "")) {
            Reply::Status(code, headers) => {
                let text =
                    format!("HTTP/1.1 {code} X\r\n{headers}content-length: 8\r\n\r\nhunter2!");
                stream.write_all(text.as_bytes()).await.ok()?;
                stream.flush().await.ok()?;
            }
            Reply::Endless => {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok()?;
                loop {
                    stream.write_all(&[b'x'; 4096]).await.ok()?;
                }
            }
            Reply::Close => return None,
            Reply::Stall => std::future::pending().await,
        }
    }
}

async fn read(stream: &mut BufReader<Box<dyn ByteStream>>, connection: usize) -> Option<Request> {
    let mut lines = (&mut *stream).lines();
    let line = lines.next_line().await.ok()??;
    let mut headers = BTreeMap::new();
    while let Some((name, value)) = lines.next_line().await.ok()??.split_once(": ") {
        headers.insert(name.to_owned(), value.to_owned());
    }
    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.ok()?;
    Some(Request {
        line,
        headers,
        body,
        connection,
    })
}
