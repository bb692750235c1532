//! A blocking client for the HTTP API of a node.
//!
//! [`NodeHttp`] has one method for each route (`routes.rs`), which takes the server's own request
//! types and returns a [`Call`]. The call encodes and sends the request, and reads the response
//! (`call.rs`). This file has what all requests share: the address, credentials and error messages.

mod call;
mod https;
mod routes;
mod transport;

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use clap::Args;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, USER_AGENT};
use hyper::{Method, Request, Uri};
use hyper_util::client::legacy::connect::HttpInfo;
use magpie_admin::api::ErrorBody;
use magpie_admin::api::confirmation::UNCONFIRMED;
use rustls::RootCertStore;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use url::Url;

pub use call::{Answer, Attempt, Call};
use transport::Transport;

/// The largest response that is read into memory.
const RESPONSE_BYTES_MAX: u64 = 10 << 20;
const REDIRECTS_MAX: usize = 10;

type Response = hyper::Response<transport::Body>;

/// The address of the node, and the API token.
#[derive(Args, Debug, Clone)]
pub struct HttpArgs {
    /// The node's HTTP address, or `https://HOST:PORT`
    #[arg(
        long,
        global = true,
        default_value = "127.0.0.1:9883",
        value_name = "ADDR:PORT",
        env = "MAGPIE_HTTP_LISTEN"
    )]
    pub http: String,
    /// File with the API token or an API key; or set MAGPIE_API_TOKEN
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "MAGPIE_API_TOKEN_FILE"
    )]
    token_file: Option<PathBuf>,
    /// Use HTTPS, and trust the CA certificates in this PEM file instead of the system's
    #[arg(long, global = true, value_name = "FILE")]
    cafile: Option<PathBuf>,
}

/// The error of a request that the node carries out only with a confirmation.
#[derive(Debug)]
pub struct Unconfirmed {
    /// The harm that the request could do.
    pub risk: String,
}

/// A health check of a node.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "the variants are named after their paths")]
pub enum Check {
    Live,
    Ready,
    Synced,
    Stoppable,
}

/// A client of one node's HTTP API.
#[derive(Clone)]
pub struct NodeHttp {
    address: String,
    /// The `user:password@` of the address, or empty. It is kept apart, so that no message shows it.
    login: String,
    token: Option<String>,
    is_https: bool,
    transport: Transport,
    /// How long it waits for an answer.
    timeout: Duration,
}

impl std::fmt::Display for Unconfirmed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{UNCONFIRMED}", self.risk)
    }
}

impl HttpArgs {
    /// # Errors
    /// If the token's file or the CA file cannot be read.
    pub fn node(&self) -> anyhow::Result<NodeHttp> {
        let text = match &self.token_file {
            Some(path) => magpie_config::read_text(path)
                .with_context(|| format!("{} cannot be read", path.display()))
                .map(Some)?,
            None => std::env::var("MAGPIE_API_TOKEN").ok(),
        };
        // A node trims its own token in the same way.
        let token = text.map(|text| magpie_config::trim_secret(&text).trim_ascii().to_owned());
        let token = token.filter(|token| !token.is_empty());
        if let Some(what) = token.as_deref().and_then(unfit) {
            bail!("the API token may only contain printable ASCII characters; {what}");
        }
        let cafile = self.cafile.as_deref();
        NodeHttp::open(&self.http, cafile, token, Duration::from_secs(15))
    }
}

/// Which character keeps a token out of a header, if any.
fn unfit(token: &str) -> Option<String> {
    let odd = token.chars().find(|it| !matches!(it, '\t' | ' '..='~'))?;
    let disguised = magpie_config::confusable::find(token);
    Some(disguised.unwrap_or_else(|| format!("U+{:04X} is not one", u32::from(odd))))
}

impl NodeHttp {
    /// A client for an address as a user gives it, over HTTP or HTTPS.
    ///
    /// # Errors
    /// If the scheme is unknown, or the CA certificates cannot be read.
    pub fn open(
        address: &str,
        cafile: Option<&Path>,
        token: Option<String>,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        if let Some((scheme, _)) = address.split_once("://")
            && !["http", "https"].contains(&scheme)
        {
            bail!("--http must begin with http://, https:// or a host, and not with {scheme:?}");
        }
        let roots = https::roots(address, cafile)?;
        let node = Self {
            address: String::new(),
            login: String::new(),
            token,
            is_https: roots.is_some(),
            transport: Transport::new(roots.unwrap_or_else(RootCertStore::empty))?,
            timeout,
        };
        Ok(node.at(address))
    }

    /// The same node with more time to answer.
    pub fn within(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// The same credentials for another node.
    pub fn at(&self, address: &str) -> Self {
        let address = reachable(address, if self.is_https { 9443 } else { 9883 });
        let host_end = address.find('/').unwrap_or(address.len());
        let (login, address) =
            address.split_at(address[..host_end].rfind('@').map_or(0, |at| at + 1));
        Self {
            address: address.to_owned(),
            login: login.to_owned(),
            ..self.clone()
        }
    }

    /// Whether a health check answers 200, and what it says.
    ///
    /// # Errors
    /// If nothing answers.
    pub fn health(&self, check: Check) -> anyhow::Result<(bool, String)> {
        let path = match check {
            Check::Live => "/livez",
            Check::Ready => "/readyz",
            Check::Synced => "/syncedz",
            Check::Stoppable => "/stoppablez",
        };
        let response = self.fetch(path, None)?;
        let is_good = response.status() == 200;
        Ok((
            is_good,
            text(response).unwrap_or_default().trim().to_owned(),
        ))
    }

    /// Whether requests are known to pass a proxy or an address translation, which may choose the
    /// node: they arrive at another address than they were sent to.
    pub fn is_proxied(&self) -> bool {
        let compare = |response: Response| {
            let sent = response.extensions().get::<HttpInfo>()?.remote_addr();
            let caller: serde_json::Value = json(response).ok()?;
            let arrived: SocketAddr = caller["local"].as_str()?.parse().ok()?;
            let canonical = |it: SocketAddr| (it.ip().to_canonical(), it.port());
            Some(canonical(sent) != canonical(arrived))
        };
        let response = self.whoami().response();
        response.ok().and_then(compare).unwrap_or(false)
    }

    fn parse<T: DeserializeOwned>(&self, response: Response) -> anyhow::Result<T> {
        let text = text(response)
            .with_context(|| format!("cannot read the response of {}", self.address))?;
        self.parse_text(&text)
    }

    fn parse_text<T: DeserializeOwned>(&self, text: &str) -> anyhow::Result<T> {
        serde_json::from_str(text).with_context(|| {
            format!(
                "{} sent a response of an incompatible version, or is no node's HTTP port",
                self.address
            )
        })
    }

    /// A `GET` that follows the redirects of a proxy, without the credential. HTTPS follows none, so that it never ends in plain text.
    fn fetch(&self, path: &str, token: Option<&str>) -> anyhow::Result<Response> {
        let (mut url, began) = (self.url(path), Instant::now());
        for redirects in 0..=REDIRECTS_MAX {
            let sent = token.filter(|_| redirects == 0);
            let response = self.call(request(Method::GET, &url, sent, Vec::new()), began)?;
            if response.status() == 401 && sent != token {
                bail!(
                    "{} redirects, and the API token is not sent on: give the target with --http",
                    self.address
                );
            }
            let location = redirect(&response).filter(|_| !self.is_https);
            let Some(next) = location.and_then(|it| Url::parse(&url).ok()?.join(it).ok()) else {
                return Ok(response);
            };
            if next.scheme() == "https" {
                bail!(
                    "{} redirects to HTTPS: use --http https://HOST:PORT",
                    self.address
                );
            }
            url = next.into();
        }
        bail!(
            "{} redirects more than {REDIRECTS_MAX} times: give a node's address with --http",
            self.address
        )
    }

    fn call(
        &self,
        request: hyper::http::Result<Request<Bytes>>,
        began: Instant,
    ) -> anyhow::Result<Response> {
        let request = request.with_context(|| {
            format!(
                "cannot make a request to {}; check --http and the arguments",
                self.origin()
            )
        })?;
        let deadline = began
            .checked_add(self.timeout)
            .context("the duration is too long")?;
        let response = self.transport.send(request, deadline);
        response.map_err(|error| self.unreachable(error))
    }

    fn url(&self, path: &str) -> String {
        format!("{}://{}{}{path}", self.scheme(), self.login, self.address)
    }

    /// The node's URL for messages.
    fn origin(&self) -> String {
        format!("{}://{}", self.scheme(), self.address)
    }

    const fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    /// The user's token, or else the one that a node on this machine gives its own user.
    fn credential(&self) -> Option<String> {
        let local = || {
            self.login
                .is_empty()
                .then(|| magpie_admin::local_token(&self.address))?
        };
        self.token.clone().or_else(local)
    }

    fn has_key(&self) -> bool {
        let token = self.token.as_deref().unwrap_or_default();
        magpie_access::ApiKey::is_secret(token.as_bytes())
    }

    fn accepted(&self, response: Response) -> anyhow::Result<Response> {
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        if let Some(location) = redirect(&response) {
            bail!(
                "{} redirects to {location:?}, and the request was not carried out: give that server with --http",
                self.address
            );
        }
        let body = json::<ErrorBody>(response);
        let sentence = body.map_or_else(|_| format!("answered {status}"), |body| body.error);
        match status.as_u16() {
            409 if let Some(risk) = sentence.strip_suffix(UNCONFIRMED) => bail!(Unconfirmed {
                risk: risk.to_owned()
            }),
            401 if !self.has_key()
                && !["single sign-on", "proxy"]
                    .iter()
                    .any(|it| sentence.contains(it)) =>
            {
                bail!(
                    "{}: the API token is missing or wrong: use --token-file or MAGPIE_API_TOKEN",
                    self.address
                )
            }
            _ => bail!("{}: {sentence}", self.address),
        }
    }

    fn unreachable(&self, error: transport::Error) -> anyhow::Error {
        let transport::Error::Failed(error) = error else {
            return anyhow::anyhow!(
                "{} has not answered within {} s: the request may still be running, or no node listens there",
                self.origin(),
                self.timeout.as_secs()
            );
        };
        if let Some(why) = magpie_tls::explain(&error, "--cafile", None) {
            return anyhow::anyhow!("TLS with {} failed: {why}", self.address);
        }
        let was_connected = !error.is_connect();
        let error = anyhow::Error::new(error);
        let error = error.root_cause();
        if !self.is_https && error.downcast_ref().is_some_and(hyper::Error::is_parse) {
            return anyhow::anyhow!(
                "{0} does not speak plain HTTP ({error}); if it is the node's https_listen, use --http https://{0}",
                self.address
            );
        }
        if was_connected {
            return anyhow::anyhow!(
                "the connection to {} ended without a response ({error}); the request may have been carried out",
                self.origin()
            );
        }
        anyhow::anyhow!(
            "no node answers at {} ({error}); is it running, and is --http its address?",
            self.origin()
        )
    }
}

/// Without a token, a `user:password@` in the URL is sent for a proxy's basic authentication.
fn request(
    method: Method,
    url: &str,
    token: Option<&str>,
    json: Vec<u8>,
) -> hyper::http::Result<Request<Bytes>> {
    let url: Uri = url.parse()?;
    let mut request =
        Request::builder().header(USER_AGENT, concat!("magpie/", env!("CARGO_PKG_VERSION")));
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    } else if let Some((login, _)) = url.authority().and_then(|it| it.as_str().rsplit_once('@')) {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let login = BASE64_STANDARD.encode(format!("{user}:{password}"));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    if !json.is_empty() {
        request = request.header(CONTENT_TYPE, "application/json");
    } else if method == Method::POST {
        // Some load balancers refuse a POST without a length.
        request = request.header(CONTENT_LENGTH, 0);
    }
    request.method(method).uri(url).body(json.into())
}

fn redirect(response: &Response) -> Option<&str> {
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    response.status().is_redirection().then_some(location)
}

fn text(response: Response) -> anyhow::Result<String> {
    let mut body = response.into_body().take(RESPONSE_BYTES_MAX + 1);
    let text = io::read_to_string(&mut body);
    if body.limit() == 0 {
        bail!("the response has more than {RESPONSE_BYTES_MAX} bytes");
    }
    Ok(text?)
}

fn json<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
    Ok(serde_json::from_str(&text(response)?)?)
}

/// Where a node that listens on all addresses is reached from its own machine.
fn reachable(address: &str, default_port: u16) -> String {
    // As in any URL.
    let default_port = if address.starts_with("https://") {
        443
    } else {
        default_port
    };
    let address = address
        .strip_prefix("http://")
        .or_else(|| address.strip_prefix("https://"))
        .unwrap_or(address)
        .trim_end_matches('/');
    // Where IPv6 is disabled, a socket on [::] still serves IPv4.
    let lacks_ipv6 = address.contains("[::]:") && std::net::UdpSocket::bind("[::1]:0").is_err();
    let address = address
        .replace("0.0.0.0:", "127.0.0.1:")
        .replace("[::]:", if lacks_ipv6 { "127.0.0.1:" } else { "[::1]:" });
    if address.contains(':') {
        address
    } else {
        format!("{address}:{default_port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_completed() {
        assert_eq!(reachable("0.0.0.0:9884", 9883), "127.0.0.1:9884");
        assert_eq!(reachable("[::]:9884", 9883), "[::1]:9884");
        assert_eq!(reachable("http://n1:1/", 9883), "n1:1");
        assert_eq!(reachable("n1", 9883), "n1:9883");
        assert_eq!(reachable("https://n1/", 9443), "n1:443");
    }

    #[test]
    fn a_token_is_checked_before_it_is_sent() {
        assert_eq!(unfit("c2VjcmV0/+="), None);
        assert!(unfit("a\u{a0}b").is_some_and(|what| what.contains("non-breaking space")));
        assert!(unfit("clé").is_some_and(|what| what.contains("U+00E9")));
    }

    #[test]
    fn blank_lines_around_a_token_are_ignored() -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let arguments = HttpArgs {
            http: "127.0.0.1:9883".to_owned(),
            token_file: Some(file.path().to_owned()),
            cafile: None,
        };
        for text in ["a b\n   \n", "\u{feff}\r\na b \r\n\t"] {
            std::fs::write(&file, text)?;
            assert_eq!(arguments.node()?.token.as_deref(), Some("a b"));
        }
        std::fs::write(&file, "a\nb\n")?;
        assert!(arguments.node().is_err());
        Ok(())
    }
}
