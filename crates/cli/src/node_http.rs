//! A blocking client for the HTTP API of a node.

mod https;

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use magpie_admin::api::ErrorBody;
use magpie_admin::api::reload::Reloaded;
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::Response;
use ureq::http::header::LOCATION;
use ureq::tls::TlsConfig;
use ureq::typestate::WithoutBody;
use ureq::{Agent, RequestBuilder};

/// The method of a request with a body.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Method {
    Post,
    Put,
}

/// The address of the node, and the API token.
#[derive(Args, Debug, Clone)]
pub(crate) struct HttpArgs {
    /// The node's HTTP address, or `https://HOST:PORT`
    #[arg(
        long,
        global = true,
        default_value = "127.0.0.1:9883",
        value_name = "ADDR:PORT",
        env = "MAGPIE_HTTP_LISTEN"
    )]
    pub(crate) http: String,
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

/// A client of one node's HTTP API.
#[derive(Clone)]
pub(crate) struct NodeHttp {
    address: String,
    token: Option<String>,
    /// `None`: plain HTTP.
    tls: Option<TlsConfig>,
    agent: Agent,
    /// How long it waits for an answer.
    timeout: Duration,
}

impl HttpArgs {
    /// # Errors
    /// If the token's file or the CA file cannot be read.
    pub(crate) fn node(&self) -> anyhow::Result<NodeHttp> {
        let text = match &self.token_file {
            Some(path) => magpie_config::read_text(path)
                .with_context(|| format!("{} cannot be read", path.display()))
                .map(Some)?,
            None => std::env::var("MAGPIE_API_TOKEN").ok(),
        };
        let token = text.map(|text| magpie_config::trim_secret(&text).to_owned());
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
    /// If the CA certificates cannot be read.
    pub(crate) fn open(
        address: &str,
        cafile: Option<&Path>,
        token: Option<String>,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let tls = https::config(address, cafile)?;
        Ok(Self::with_tls(address, tls, token, timeout))
    }

    /// A client for plain HTTP.
    pub(crate) fn new(address: &str, token: Option<String>, timeout: Duration) -> Self {
        Self::with_tls(address, None, token, timeout)
    }

    fn with_tls(
        address: &str,
        tls: Option<TlsConfig>,
        token: Option<String>,
        timeout: Duration,
    ) -> Self {
        let config = Agent::config_builder()
            .tls_config(tls.clone().unwrap_or_else(|| https::trusting(&[])))
            // A redirect would turn a change into a GET, whose success would pass for that of the change.
            .max_redirects(0)
            .timeout_global(Some(timeout))
            .http_status_as_error(false)
            // Nodes are near; a proxy of the environment is for the web.
            .proxy(None)
            .build();
        Self {
            address: reachable(address, if tls.is_some() { 9443 } else { 9883 }),
            token,
            tls,
            agent: config.into(),
            timeout,
        }
    }

    /// The same node with more time to answer.
    pub(crate) fn within(&self, timeout: Duration) -> Self {
        Self::with_tls(&self.address, self.tls.clone(), self.token.clone(), timeout)
    }

    /// The same credentials for another node.
    pub(crate) fn at(&self, address: &str) -> Self {
        Self::with_tls(address, self.tls.clone(), self.token.clone(), self.timeout)
    }

    /// Whether a health check, such as `/readyz`, answers 200, and what it says.
    ///
    /// # Errors
    /// If nothing answers.
    pub(crate) fn health(&self, path: &str) -> anyhow::Result<(bool, String)> {
        let mut response = self
            .reading(path)
            .call()
            .map_err(|error| self.unreachable(&error))?;
        let text = response.body_mut().read_to_string().unwrap_or_default();
        Ok((response.status() == 200, text.trim().to_owned()))
    }

    /// A resource of the API.
    ///
    /// # Errors
    /// If nothing answers, or with the API's own sentence.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let request = self.reading(&format!("/api/v1{path}"));
        self.parse(self.accepted(self.authorized(request).call())?)
    }

    /// A streamed response, to be read as it arrives.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn lines(&self, path: &str, within: Duration) -> anyhow::Result<impl BufRead> {
        let patient = self.within(within);
        let request = patient.reading(&format!("/api/v1{path}"));
        let response = self.accepted(self.authorized(request).call())?;
        let body = response.into_body().into_with_config();
        Ok(BufReader::new(body.limit(u64::MAX).reader()))
    }

    /// Sends a `POST`, and returns the response as it arrives.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn download(&self, path: &str, body: &impl Serialize) -> anyhow::Result<impl Read> {
        Ok(self
            .accepted(self.post_if_supported(path, Some(body))?)?
            .into_body()
            .into_reader())
    }

    /// Has the node reload its files. The result may list failures.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn reload(&self) -> anyhow::Result<Reloaded> {
        let response = match self.post_if_supported("/reload", None::<&()>)? {
            Ok(response) if response.status() == 409 => response,
            Ok(response) if response.status() == 401 && self.token.is_some() && !self.has_key() => {
                bail!(
                    "{}: the API token is wrong. The node accepts a new token only after the reload: use the previous one, an API key, or --pid",
                    self.address
                )
            }
            answer => self.accepted(answer)?,
        };
        self.parse(response)
    }

    fn parse<T: DeserializeOwned>(&self, mut response: Response<ureq::Body>) -> anyhow::Result<T> {
        let result = response.body_mut().read_json();
        result.with_context(|| {
            format!(
                "{} sent a response of an incompatible version",
                self.address
            )
        })
    }

    /// Sends a `POST` to a route that older releases lack.
    fn post_if_supported(
        &self,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> anyhow::Result<Result<Response<ureq::Body>, ureq::Error>> {
        let request = self.agent.post(self.url(&format!("/api/v1{path}")));
        let answer = match body {
            Some(body) => self.authorized(request).send_json(body),
            None => self.authorized(request).send_empty(),
        };
        if matches!(&answer, Ok(response) if response.status() == 404) {
            bail!(
                "{} runs a release without this feature; upgrade it, or use another node",
                self.address
            );
        }
        Ok(answer)
    }

    /// Deletes a resource; false if there is none.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn delete(&self, path: &str) -> anyhow::Result<bool> {
        Ok(self.delete_with_response(path)?.is_some())
    }

    /// Deletes a resource; gives what the API answers, `null` for nothing, or `None` if there is none.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn delete_with_response(
        &self,
        path: &str,
    ) -> anyhow::Result<Option<serde_json::Value>> {
        let request = self.agent.delete(self.url(&format!("/api/v1{path}")));
        let answer = self.authorized(request).call();
        if matches!(&answer, Ok(response) if response.status() == 404) {
            return Ok(None);
        }
        let mut response = self.accepted(answer)?;
        Ok(Some(response.body_mut().read_json().unwrap_or_default()))
    }

    /// Sends a `POST` without a body.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn post(&self, path: &str) -> anyhow::Result<()> {
        let request = self.agent.post(self.url(&format!("/api/v1{path}")));
        self.accepted(self.authorized(request).send_empty())
            .map(drop)
    }

    /// Sends JSON: `POST` to add something, `PUT` to set it. Gives what the API answers, `null` for nothing.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn send(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<serde_json::Value> {
        let url = self.url(&format!("/api/v1{path}"));
        let request = match method {
            Method::Post => self.agent.post(url),
            Method::Put => self.agent.put(url),
        };
        let mut response = self.accepted(self.authorized(request).send_json(body))?;
        Ok(response.body_mut().read_json().unwrap_or_default())
    }

    /// A `GET` that follows the redirects of a proxy, without the credential. HTTPS follows none, so that it never ends in plain text.
    fn reading(&self, path: &str) -> RequestBuilder<WithoutBody> {
        let request = self.agent.get(self.url(path));
        match self.tls {
            Some(_) => request,
            None => request.config().max_redirects(10).build(),
        }
    }

    fn url(&self, path: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.address)
    }

    fn has_key(&self) -> bool {
        let token = self.token.as_deref().unwrap_or_default();
        magpie_access::ApiKey::is_secret(token.as_bytes())
    }

    fn authorized<B>(&self, request: RequestBuilder<B>) -> RequestBuilder<B> {
        match &self.token {
            Some(token) => request.header("Authorization", format!("Bearer {token}")),
            None => request,
        }
    }

    fn accepted(
        &self,
        answer: Result<Response<ureq::Body>, ureq::Error>,
    ) -> anyhow::Result<Response<ureq::Body>> {
        let mut response = answer.map_err(|error| self.unreachable(&error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let location = response.headers().get(LOCATION);
        if let Some(location) = location.filter(|_| status.is_redirection()) {
            bail!(
                "{} redirects to {location:?}, and the request was not carried out: give that server with --http",
                self.address
            );
        }
        let body = response.body_mut().read_json::<ErrorBody>();
        let sentence = body.map_or_else(|_| format!("answered {status}"), |body| body.error);
        match status.as_u16() {
            401 if !self.has_key() => bail!(
                "{}: the API token is missing or wrong: use --token-file or MAGPIE_API_TOKEN",
                self.address
            ),
            _ => bail!("{}: {sentence}", self.address),
        }
    }

    fn unreachable(&self, error: &ureq::Error) -> anyhow::Error {
        if matches!(error, ureq::Error::Timeout(_)) {
            return anyhow::anyhow!(
                "{} has not answered within {} s: the request may still be running, or no node listens there",
                self.url(""),
                self.timeout.as_secs()
            );
        }
        if let Some(why) = self.tls.as_ref().and_then(|_| https::explain(error)) {
            return anyhow::anyhow!("TLS with {} failed: {why}", self.address);
        }
        if self.tls.is_some() && https::is_failure(error) {
            return anyhow::anyhow!(
                "TLS with {} failed ({error}); is this the node's https_listen, under a name in its certificate, and is its CA trusted (--cafile)?",
                self.address
            );
        }
        if self.tls.is_none() && https::is_failure(error) {
            return anyhow::anyhow!(
                "{} redirects to HTTPS: use --http https://HOST:PORT",
                self.address
            );
        }
        if self.tls.is_none() && matches!(error, ureq::Error::Protocol(_)) {
            return anyhow::anyhow!(
                "{0} does not speak plain HTTP ({error}); if it is the node's https_listen, use --http https://{0}",
                self.address
            );
        }
        anyhow::anyhow!(
            "no node answers at {} ({error}); is it running, and is --http its address?",
            self.url("")
        )
    }
}

/// As a path segment of a URL.
pub(crate) fn segment(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                escaped.push(char::from(byte))
            }
            _ => escaped.push_str(&format!("%{byte:02X}")),
        }
    }
    escaped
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
    let address = address
        .replace("0.0.0.0:", "127.0.0.1:")
        .replace("[::]:", "[::1]:");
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
    fn a_client_id_fits_into_a_path() {
        assert_eq!(segment("a/b c?ä"), "a%2Fb%20c%3F%C3%A4");
    }
}
