//! The HTTP client for the HTTP authenticator, key sets and the publish check. It reuses connections, bounds responses, and follows no redirects.
//!
//! A server may close an idle connection just as it is reused. A request that fails without a response is therefore retried once, on a new
//! connection; all our requests are idempotent.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::header::{self, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, StatusCode, Uri};
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use magpie_clock::Clock;
use magpie_dial::{Connector, Names};
use parking_lot::RwLock;
use tracing::debug;

use crate::Error;

/// The largest response body, apart from a payload.
pub(crate) const ANSWER_BYTES_MAX: usize = 1 << 20;
pub(crate) const TOO_LARGE: &str = "the response is too large";
/// The timeout for connecting, after DNS resolution.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// The DNS timeout. A dead DNS server takes five seconds before the system tries the next.
const FIND_WITHIN: Duration = Duration::from_secs(8);
/// How long an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Web application firewalls refuse requests without a User-Agent.
const USER_AGENT: HeaderValue =
    HeaderValue::from_static(concat!("magpie/", env!("CARGO_PKG_VERSION")));

type Connections = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// An HTTP client. Clones share their connections and CA certificates.
#[derive(Debug, Clone)]
pub(crate) struct Web {
    names: Names,
    /// Certificates and the credentials that it fetches are checked against this.
    pub(crate) clock: Clock,
    /// The setting for the CAs, which errors name.
    ca_setting: &'static str,
    clients: Arc<RwLock<Arc<Clients>>>,
}

#[derive(Debug)]
struct Clients {
    kept: Connections,
    /// One connection for each request.
    new: Connections,
}

impl Clients {
    fn new(names: &Names, ca_file: Option<&Path>, clock: &Clock) -> Result<Self, Error> {
        let wrong = |what: String| Error::Value {
            key: "ca_file",
            what,
        };
        let tls = magpie_tls::client(clock);
        let tls = match ca_file {
            Some(path) => {
                let roots = magpie_tls::authorities(path);
                tls.with_root_certificates(roots.map_err(|error| wrong(error.to_string()))?)
            }
            None => tls.with_native_roots().map_err(|error| {
                wrong(format!(
                    "cannot read the system's CA certificates ({error}); set it to a PEM file"
                ))
            })?,
        };
        let builder = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth());
        let http = names.connector(CONNECT_WITHIN);
        let connector = builder.https_or_http().enable_http1().wrap_connector(http);
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT);
        Ok(Self {
            kept: builder.build(connector.clone()),
            new: builder.pool_max_idle_per_host(0).build(connector),
        })
    }
}

impl Web {
    /// `ca_file` replaces the system's CA certificates.
    pub(crate) fn new(ca_file: Option<&Path>, clock: &Clock) -> Result<Self, Error> {
        Self::with_setting(ca_file, "auth.ca_file", clock)
    }

    pub(crate) fn with_setting(
        ca_file: Option<&Path>,
        ca_setting: &'static str,
        clock: &Clock,
    ) -> Result<Self, Error> {
        let names = Names::default();
        let clients = Arc::new(RwLock::new(Arc::new(Clients::new(&names, ca_file, clock)?)));
        Ok(Self {
            names,
            clock: clock.clone(),
            ca_setting,
            clients,
        })
    }

    /// Reads the CA certificates again. Later requests use new connections.
    pub(crate) fn reload(&self, ca_file: Option<&Path>) -> Result<(), Error> {
        let clients = Arc::new(Clients::new(&self.names, ca_file, &self.clock)?);
        *self.clients.write() = clients;
        Ok(())
    }

    /// Waits until the URL's host has been resolved once, so that DNS does not count towards a request's timeout.
    pub(crate) async fn found(&self, url: &str) {
        let url = url.parse::<Uri>();
        if let Some(host) = url.ok().as_ref().and_then(Uri::host) {
            let host = host.trim_matches(['[', ']']);
            // The request reports any failure.
            let _ = tokio::time::timeout(FIND_WITHIN, self.names.found(host)).await;
        }
    }

    /// Fetches a document. The caller sets a time limit.
    ///
    /// # Errors
    /// A description of the failure, for the log.
    pub(crate) async fn get(&self, url: &str) -> Result<Bytes, String> {
        let (status, body) = self
            .ask(Method::GET, url, None, Bytes::new(), ANSWER_BYTES_MAX)
            .await?;
        match status {
            StatusCode::OK => body.ok_or_else(|| TOO_LARGE.to_owned()),
            status => Err(format!("HTTP status {status}")),
        }
    }

    /// Posts a JSON document, and returns the status of the response, and its body unless that exceeds `bytes_max`. The caller sets a time limit.
    ///
    /// # Errors
    /// A description of the failure, for the log.
    pub(crate) async fn post(
        &self,
        url: &str,
        authorization: Option<HeaderValue>,
        document: Bytes,
        bytes_max: usize,
    ) -> Result<(StatusCode, Option<Bytes>), String> {
        self.ask(Method::POST, url, authorization, document, bytes_max)
            .await
    }

    async fn ask(
        &self,
        method: Method,
        url: &str,
        authorization: Option<HeaderValue>,
        document: Bytes,
        bytes_max: usize,
    ) -> Result<(StatusCode, Option<Bytes>), String> {
        let mut request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::USER_AGENT, USER_AGENT);
        if !document.is_empty() {
            request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request
            .body(Full::new(document))
            .map_err(|error| error.to_string())?;
        let clients = Arc::clone(&self.clients.read());
        let answer = match clients.kept.request(request.clone()).await {
            Err(error) if !error.is_connect() => {
                debug!(
                    error = explain(&error, self.ca_setting),
                    "retrying on a new connection"
                );
                clients.new.request(request).await
            }
            answer => answer,
        };
        let answer = answer.map_err(|error| explain(&error, self.ca_setting))?;
        let status = answer.status();
        match Limited::new(answer.into_body(), bytes_max).collect().await {
            Ok(body) => Ok((status, Some(body.to_bytes()))),
            Err(error) if error.is::<LengthLimitError>() => Ok((status, None)),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// The error with its causes; the last is usually the most specific.
fn explain(error: &(dyn std::error::Error + 'static), ca_setting: &str) -> String {
    if let Some(text) = magpie_tls::explain(error, ca_setting, None) {
        return text;
    }
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Whether a text is an HTTP or HTTPS URL.
pub(crate) fn is_url(text: &str) -> bool {
    text.parse::<Uri>().is_ok_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|host| !host.is_empty())
    })
}
