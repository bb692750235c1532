//! The listening sockets and their connections, each bounded in what it may cost.

use std::io;
use std::iter::once;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use magpie_audit::Audit;
use magpie_auth::Sso;
use magpie_broker::Node;
use magpie_cluster::Cluster;
use magpie_dial::{TcpListener, TcpStream};
use magpie_task::Backoff;
use magpie_transport::{Https, TrustedNetwork, begins_with_proxy_header, proxy_header};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;
use tracing::{debug, warn};

use crate::access::{self, Access};
use crate::caller::Caller;
use crate::connections::{self, Connection, Connections};
use crate::error::ApiError;
use crate::reload::ReloadRequest;
use crate::state::{SharedState, State};
use crate::{Config, Metrics, Tokens, api, background, dashboard, health, memory, peer_service};

/// The largest request body, unless a route sets its own limit.
const BODY_BYTES_MAX: usize = 64 << 10;

/// The kernel would otherwise take megabytes of each response that is not read.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Erasing a user takes as long as there are sessions and retained messages, and an erasure may wait for the disks.
const ERASE_TIMEOUT: Duration = Duration::from_secs(600);

/// A reload may wait for the URL of the key set, and for an earlier reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(45);

/// Why the server does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address cannot be opened.
    #[error("cannot listen for HTTP on {0}: {1}")]
    Bind(SocketAddr, io::Error),
}

/// A running server. It serves until [`stop`](Self::stop).
pub struct Server {
    state: SharedState,
    address: SocketAddr,
    https_address: Option<SocketAddr>,
    stop: CancellationToken,
}

impl Server {
    /// Listens and answers: alive, not ready. With `https`, a second listener serves the same over TLS.
    ///
    /// # Errors
    /// [`Error::Bind`].
    pub async fn bind(
        config: Config,
        https: Option<Https>,
        metrics: Metrics,
        audit: Audit,
    ) -> Result<Self, Error> {
        let plain = listen(config.listen).await?;
        let secure = match &https {
            Some(https) => Some(listen(https.listen).await?),
            None => None,
        };
        let (address, https_address) = (plain.1, secure.as_ref().map(|(_, address)| *address));
        let state = Arc::new(State::new(
            metrics,
            config.memory.clone(),
            config.shared_settings.clone(),
        ));
        let sso = Sso::new(&config.sso).map(Arc::new);
        let stop = CancellationToken::new();
        let connections = Connections::new(config.limits.max_connections);
        let has_loopback = once(address)
            .chain(https_address)
            .any(|it| it.ip().is_loopback());
        let is_always_guarded = config.tokens.is_set() || sso.is_some();
        for ((socket, address), https) in once((plain, None)).chain(secure.map(|it| (it, https))) {
            let access = Access {
                state: Arc::clone(&state),
                tokens: config.tokens.clone(),
                sso: sso.clone(),
                is_loopback: address.ip().is_loopback(),
                local_token: offer_local_token(&config, address, &stop),
                trusts_loopback: config.trusts_loopback,
                keys_guard_loopback: has_loopback && !is_always_guarded && !config.trusts_loopback,
            };
            let listener = Listener {
                router: router(access, &config),
                https,
                trusted_proxies: config.limits.trusted_proxies.as_slice().into(),
                header_timeout: config.limits.header_timeout,
            };
            let accepting = listener.accept(socket, Arc::clone(&connections), audit.clone());
            tokio::spawn(stop.clone().run_until_cancelled_owned(accepting));
        }
        // As long as the server lives.
        let run = |task: Pin<Box<dyn Future<Output = ()> + Send>>| {
            tokio::spawn(stop.clone().run_until_cancelled_owned(task));
        };
        run(Box::pin(background::condense_histograms(Arc::clone(
            &state,
        ))));
        run(Box::pin(background::sample(Arc::clone(&state))));
        run(Box::pin(background::sample_recent(Arc::clone(&state))));
        run(Box::pin(background::sample_latency(Arc::clone(&state))));
        run(Box::pin(background::fetch_traffic(Arc::clone(&state))));
        Ok(Self {
            state,
            address,
            https_address,
            stop,
        })
    }

    /// The address as bound: port 0 has become a real one.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bound address of the HTTPS listener, if there is one.
    pub const fn https_address(&self) -> Option<SocketAddr> {
        self.https_address
    }

    /// Sets the reason why the node cannot start yet, in one line.
    pub fn set_waiting(&self, why: String) {
        self.state.set_waiting(why);
    }

    /// Passes requests for a reload on to the node.
    pub fn attach_reloads(&self, requests: mpsc::Sender<ReloadRequest>) {
        // A server has one node.
        let _ = self.state.reloads.set(requests);
    }

    /// Starts to report the state of the cluster, formed or not.
    pub fn attach_cluster(&self, cluster: Cluster) {
        cluster
            .queries
            .answer_queries("", peer_service::handler(&self.state));
        self.state.set_cluster(cluster);
    }

    /// Starts to report the usage of CPU, memory, and the disk that holds `data_dir`.
    pub fn measure_resources(&self, data_dir: PathBuf) {
        let measuring = background::measure_resources(Arc::clone(&self.state), data_dir);
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(measuring));
    }

    /// Starts to serve the cluster-wide settings.
    pub fn attach_settings(&self, catalog: Arc<dyn crate::SettingsCatalog>) {
        // A server has one node.
        let _ = self.state.catalog.set(catalog);
    }

    /// Starts to report the clients too.
    pub fn attach_node(&self, node: Node) {
        self.state.set_node(node);
    }

    /// From now on the node is not ready.
    pub fn begin_stop(&self) {
        self.state.drain.stop();
    }

    /// Resolves when the node should be drained; at once if that is so already.
    pub async fn drain_asked(&self) {
        self.state.drain.until(true).await;
    }

    /// Resolves when the node should serve clients; at once if that is so already.
    pub async fn undrain_asked(&self) {
        self.state.drain.until(false).await;
    }

    /// Closes the socket; requests that run are cut off.
    pub fn stop(&self) {
        self.stop.cancel();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Lets the node's own user in without a credential, unless there is an API token.
fn offer_local_token(config: &Config, address: SocketAddr, stop: &CancellationToken) -> Tokens {
    if config.tokens.is_set() || !address.ip().is_loopback() {
        return Tokens::default();
    }
    match access::local_token::offer(address) {
        Ok((token, serving)) => {
            tokio::spawn(stop.clone().run_until_cancelled_owned(serving));
            return token;
        }
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
        Err(error) => warn!(%error, "magpie ctl needs an API key here, once the cluster has one"),
    }
    Tokens::default()
}

/// Everything that one listener serves.
fn router(access: Access, config: &Config) -> Router {
    let state = Arc::clone(&access.state);
    let open = Router::new()
        .route("/livez", get(health::livez))
        .route("/readyz", get(health::readyz))
        .route("/syncedz", get(health::syncedz))
        .route("/stoppablez", get(health::stoppablez))
        .route("/metrics", get(health::metrics))
        // The same for everybody, and without a word about this cluster: the page has to be there before it can ask for the token.
        .route(
            "/dashboard/sso",
            get(access::sso::describe).with_state(access.clone()),
        )
        .route("/dashboard/{file}", get(dashboard::file));
    let guarded = Router::new()
        .route("/", get(async || dashboard::page()))
        .nest(
            "/api/v1",
            api::routes().fold(Router::new(), |router, route| route.add_to(router, &state)),
        )
        .fallback(async || {
            ApiError::new(
                StatusCode::NOT_FOUND,
                "not found; / is the dashboard, /api/v1/openapi.json describes the API",
            )
        })
        .method_not_allowed_fallback(async || {
            ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "this resource does not support the method",
            )
        })
        .layer(from_fn_with_state(Arc::clone(&state), memory::admit))
        .layer(from_fn(connections::protect))
        .layer(from_fn_with_state(access.clone(), access::guard))
        .layer(from_fn_with_state(access, access::sso::allow_provider));
    let request_timeout = config.limits.request_timeout;
    open.merge(guarded)
        .with_state(state)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn(move |request: Request, next: Next| {
            in_time(time_for(&request, request_timeout), request, next)
        }))
}

/// How long a request may take.
fn time_for(request: &Request, usual: Duration) -> Duration {
    let path: Vec<&str> = request.uri().path().split('/').collect();
    match (request.method(), &path[..]) {
        (
            &Method::DELETE,
            ["", "api", "v1", "users", _, "data"] | ["", "api", "v1", "messages", ..],
        )
        | (&Method::POST, ["", "api", "v1", "erasures", "flush"]) => usual.max(ERASE_TIMEOUT),
        (&Method::POST, ["", "api", "v1", "configuration", ..]) => {
            usual.max(api::configuration::APPLY_TIMEOUT)
        }
        (&Method::POST, ["", "api", "v1", "reload"]) => usual.max(RELOAD_TIMEOUT),
        _ => usual,
    }
}

async fn in_time(limit: Duration, request: Request, next: Next) -> Response {
    use axum::response::IntoResponse as _;
    tokio::time::timeout(limit, next.run(request))
        .await
        .unwrap_or_else(|_| {
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, "the request took too long").into_response()
        })
}

/// Returns the socket and its address as bound.
async fn listen(address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let failed = |error| Error::Bind(address, error);
    let socket = TcpListener::bind(&address.to_string())
        .await
        .map_err(failed)?;
    let bound = socket.local_addr().map_err(failed)?;
    Ok((socket, bound))
}

/// Discards a PROXY header, which AWS's NLB also sends with its health checks. Any caller can send
/// one, so its address is ignored. Returns `false` if the header is invalid.
async fn skip_proxy_header(stream: &mut TcpStream) -> bool {
    !begins_with_proxy_header(stream).await || proxy_header(stream).await.is_ok()
}

/// How the connections of one socket are served.
#[derive(Clone)]
struct Listener {
    router: Router,
    https: Option<Https>,
    trusted_proxies: Arc<[TrustedNetwork]>,
    /// Also bounds the TLS handshake.
    header_timeout: Duration,
}

impl Listener {
    /// Accepts connections until the task is cancelled.
    async fn accept(self, socket: TcpListener, connections: Arc<Connections>, audit: Audit) {
        loop {
            let (stream, remote) = match socket.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    warn!(%error, "an HTTP connection was not accepted");
                    Backoff::Background.pause().await;
                    continue;
                }
            };
            if let Some(socket) = stream.real() {
                // If this fails, the socket is already broken.
                let _ = magpie_platform::net::limit_unsent_bytes(socket, UNSENT_BYTES_MAX);
            }
            let admitted = connections.admit().await;
            let caller = Caller {
                remote,
                local: stream.real().and_then(|it| it.local_addr().ok()),
                audit: audit.clone(),
            };
            let displaced = admitted.displaced.clone();
            let serving = self.clone().open(stream, caller, admitted);
            tokio::spawn(displaced.run_until_cancelled_owned(serving));
        }
    }

    async fn open(self, mut stream: TcpStream, caller: Caller, admitted: Arc<Connection>) {
        let skipping = tokio::time::timeout(self.header_timeout, skip_proxy_header(&mut stream));
        if skipping.await != Ok(true) {
            return debug!(remote = %caller.remote, "an HTTP connection sent no request");
        }
        let Some(https) = &self.https else {
            return self.serve(stream, caller, admitted).await;
        };
        let handshake = tokio::time::timeout(self.header_timeout, https.accept(stream)).await;
        match handshake.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => self.serve(stream, caller, admitted).await,
            Err(error) => debug!(%error, remote = %caller.remote, "an HTTPS handshake failed"),
        }
    }

    async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        caller: Caller,
        admitted: Arc<Connection>,
    ) {
        let router = self.router;
        let router = router.map_request(move |mut request: hyper::Request<Incoming>| {
            admitted.mark_used();
            request.extensions_mut().insert(Arc::clone(&admitted));
            let caller = caller.of_request(request.headers(), &self.trusted_proxies);
            request.extensions_mut().insert(caller);
            request
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.header_timeout)
            .max_buf_size(64 * 1024)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
        if let Err(error) = connection.await {
            debug!(%error, "an HTTP connection failed");
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use axum::body::Body;

    use super::*;

    #[test]
    fn only_erasing_and_reloading_may_take_long() {
        let usual = Duration::from_secs(15);
        for (method, path, expected) in [
            ("DELETE", "/api/v1/users/a%2Fb/data", ERASE_TIMEOUT),
            ("DELETE", "/api/v1/users/ann/subscriptions/data", usual),
            ("DELETE", "/api/v1/users/data", usual),
            ("DELETE", "/api/v1/messages/a/1?wait=true", ERASE_TIMEOUT),
            ("POST", "/api/v1/erasures/flush", ERASE_TIMEOUT),
            ("POST", "/api/v1/reload", RELOAD_TIMEOUT),
            ("GET", "/api/v1/messages/a", usual),
            ("GET", "/api/v1/users/ann/data", usual),
        ] {
            let request = Request::builder().method(method).uri(path);
            let request = request.body(Body::empty()).unwrap();
            assert_eq!(time_for(&request, usual), expected, "{method} {path}");
        }
    }
}
