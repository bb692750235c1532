//! Blocking HTTP requests on hyper, which the node uses too. Paths are sent as given: reqwest would resolve a client id such as `..` in them.
//!
//! Proxy variables are ignored, because they are meant for the internet, and nodes are usually on a private network.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioExecutor;
use rustls::RootCertStore;
use tokio::runtime::{self, Handle};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Below the idle timeouts of load balancers, which may drop a connection silently.
const IDLE_MAX: Duration = Duration::from_secs(15);

/// A pool of connections, which its clones share.
#[derive(Clone)]
pub(super) struct Transport {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Handle,
    /// The runtime's thread ends when the last clone is dropped.
    _alive: Arc<oneshot::Sender<()>>,
}

/// The reason why a request has no response.
pub(super) enum Error {
    Timeout,
    Failed(legacy::Error),
}

/// The body of a response. Reads fail after the request's deadline.
pub(super) struct Body {
    incoming: Incoming,
    unread: Bytes,
    deadline: Instant,
    transport: Transport,
}

impl Transport {
    pub(super) fn new(roots: RootCertStore) -> io::Result<Self> {
        let tls = magpie_tls::client(&magpie_tls::Clock::default()).with_root_certificates(roots);
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls.with_no_client_auth())
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (alive, dropped) = oneshot::channel();
        let transport = Self {
            client: Client::builder(TokioExecutor::new())
                .pool_idle_timeout(IDLE_MAX)
                .build(connector),
            runtime: runtime.handle().clone(),
            _alive: Arc::new(alive),
        };
        // The runtime also runs between requests, so that the pool notices a connection that closes while a prompt waits.
        std::thread::Builder::new().spawn(move || runtime.block_on(dropped))?;
        Ok(transport)
    }

    pub(super) fn send(
        &self,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<Body>, Error> {
        let response = self.wait(deadline, self.client.request(request.map(Full::new)));
        let response = response.ok_or(Error::Timeout)?.map_err(Error::Failed)?;
        Ok(response.map(|incoming| Body {
            incoming,
            unread: Bytes::new(),
            deadline,
            transport: self.clone(),
        }))
    }

    fn wait<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        self.runtime
            .block_on(async { timeout_at(deadline, work).await.ok() })
    }
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let frame = self.transport.wait(self.deadline, self.incoming.frame());
            let Some(frame) = frame.ok_or(io::ErrorKind::TimedOut)? else {
                return Ok(0);
            };
            // The causes name details of TLS and of the chunked encoding, which do not help a user.
            let frame = frame.map_err(|_| io::Error::other("the connection was lost"))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
        let count = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
