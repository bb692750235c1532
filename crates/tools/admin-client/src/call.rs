//! One request to the API: the encoding of its path, query and body, and the ways to send it.
//!
//! A request fails if the node does not answer, or with the API's own error message.

use std::fmt;
use std::io::{BufRead, BufReader, Read as _};
use std::marker::PhantomData;
use std::time::Duration;

use anyhow::{Context as _, bail};
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use magpie_admin::api::ErrorBody;
use magpie_admin::api::configuration::Comparison;
use magpie_admin::api::reload::ReloadReport;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::{NodeHttp, RESPONSE_BYTES_MAX, Response, request, text};

/// A request that is not sent yet. `T` is the type of its response.
#[must_use]
pub struct Call<T> {
    node: NodeHttp,
    method: Method,
    path: String,
    pub(crate) body: Vec<u8>,
    response: PhantomData<fn() -> T>,
}

/// A response with all its fields, including those that `T` lacks. `Display` prints it as JSON.
pub struct Answer<T> {
    /// The body; `null` if the response to a change has none.
    pub json: Value,
    parsed: PhantomData<fn() -> T>,
}

/// A result whose error says whether a retry may succeed.
pub type Attempt<T> = Result<T, (anyhow::Error, bool)>;

impl<T: DeserializeOwned> Call<T> {
    pub(crate) fn new(node: &NodeHttp, method: Method, path: &str) -> Self {
        Self {
            node: node.clone(),
            method,
            path: format!("/api/v1{path}"),
            body: Vec::new(),
            response: PhantomData,
        }
    }

    pub(crate) fn query<Q: Serialize>(mut self, query: &Q) -> Self {
        let mut separator = '?';
        for (name, value) in without_unset(query).as_object().into_iter().flatten() {
            let text = value.as_str().map_or_else(|| value.to_string(), encode);
            self.path += &format!("{separator}{name}={text}");
            separator = '&';
        }
        self
    }

    pub(crate) fn body<B: Serialize + ?Sized>(mut self, body: &B) -> Self {
        self.body = without_unset(body).to_string().into_bytes();
        self
    }

    /// Sets the time that the node has for the whole response.
    pub fn within(mut self, timeout: Duration) -> Self {
        self.node.timeout = timeout;
        self
    }

    /// Sends the request, and parses the response.
    pub fn read(self) -> anyhow::Result<T> {
        self.read_as()
    }

    /// As [`read`](Self::read), for a caller with its own type for the response.
    pub fn read_as<U: DeserializeOwned>(self) -> anyhow::Result<U> {
        self.node.parse(self.node.accepted(self.response()?)?)
    }

    /// Sends the request, and keeps the response as it is.
    pub fn send(self) -> anyhow::Result<Answer<T>> {
        self.answer(self.response()?)
    }

    /// As [`send`](Self::send), but `None` if the resource does not exist.
    pub fn send_if_found(self) -> anyhow::Result<Option<Answer<T>>> {
        let response = self.response()?;
        if response.status() == 404 {
            return Ok(None);
        }
        self.answer(response).map(Some)
    }

    /// Sends the request, and returns a response of any size as it arrives.
    pub fn stream(self) -> Attempt<impl BufRead> {
        let response = self.response().map_err(|it| (it, true))?;
        let is_temporary = is_temporary(&response);
        let response = self
            .node
            .accepted(response)
            .map_err(|it| (it, is_temporary))?;
        Ok(BufReader::new(response.into_body()))
    }

    /// As [`read_as`](Self::read_as), for a response of any size.
    pub fn read_large<U: DeserializeOwned>(self) -> Attempt<U> {
        let context = format!("cannot read the response of {}", self.node.address);
        let parsed = serde_json::from_reader(self.stream()?);
        parsed.context(context).map_err(|it| (it, true))
    }

    /// Sends a binary body, and returns that of the response.
    pub fn exchange(self, body: &[u8]) -> Attempt<Vec<u8>> {
        let node = &self.node;
        let url = node.url(&self.path);
        let mut request = request(
            self.method,
            &url,
            node.credential().as_deref(),
            body.to_vec(),
        );
        if let Ok(request) = &mut request {
            let binary = HeaderValue::from_static("application/octet-stream");
            request.headers_mut().insert(CONTENT_TYPE, binary);
        }
        let response = node
            .call(request, Instant::now())
            .map_err(|it| (it, true))?;
        let is_temporary = is_temporary(&response);
        let response = node.accepted(response).map_err(|it| (it, is_temporary))?;
        let mut bytes = Vec::new();
        let mut body = response.into_body().take(RESPONSE_BYTES_MAX);
        body.read_to_end(&mut bytes)
            .map_err(|it| (it.into(), true))?;
        Ok(bytes)
    }

    fn answer(&self, response: Response) -> anyhow::Result<Answer<T>> {
        let response = self.node.accepted(response)?;
        let json = match self.method {
            Method::GET => self.node.parse(response)?,
            // A web server that is no node may answer any request with 200.
            _ => {
                let unknown = "it is unknown whether the change was made";
                let text = text(response).context(unknown)?;
                let json = if text.is_empty() { "null" } else { &text };
                self.node.parse_text(json).context(unknown)?
            }
        };
        Ok(Answer {
            json,
            parsed: PhantomData,
        })
    }

    /// A change follows no redirect: that would turn it into a `GET`, whose success would pass for
    /// that of the change.
    pub(crate) fn response(&self) -> anyhow::Result<Response> {
        let credential = self.node.credential();
        let token = credential.as_deref();
        if self.method == Method::GET {
            return self.node.fetch(&self.path, token);
        }
        let url = self.node.url(&self.path);
        let request = request(self.method.clone(), &url, token, self.body.clone());
        self.node.call(request, Instant::now())
    }
}

impl Call<Comparison> {
    /// Sends a configuration that only the node can check. The inner error is its objection.
    pub fn submit(mut self, document: &str) -> Attempt<Result<Comparison, ErrorBody>> {
        self.body = document.into();
        let response = self.response().map_err(|it| (it, true))?;
        let is_temporary = is_temporary(&response);
        let node = &self.node;
        let outcome = match response.status().as_u16() {
            400 | 409 | 422 => node.parse(response).map(Err),
            _ => node
                .accepted(response)
                .and_then(|it| node.parse(it).map(Ok)),
        };
        outcome.map_err(|error| (error, is_temporary))
    }
}

impl Call<ReloadReport> {
    /// As [`read`](Self::read), but it also returns a report that lists failures.
    pub fn report(self) -> anyhow::Result<ReloadReport> {
        let response = self.response()?;
        let node = &self.node;
        let response = match response.status().as_u16() {
            409 => response,
            401 if node.token.is_some() && !node.has_key() => bail!(
                "{}: the API token is wrong. The node accepts a new token only after the reload: use the previous one, an API key, or --pid",
                node.address
            ),
            _ => node.accepted(response)?,
        };
        let body: Value = node.parse(response)?;
        if let (Some(error), None) = (body["error"].as_str(), body.get("failed")) {
            bail!("{}: {error}", node.address);
        }
        Ok(serde_json::from_value(body)?)
    }
}

impl<T: DeserializeOwned> Answer<T> {
    /// The fields that this release knows.
    pub fn parse(&self) -> anyhow::Result<T> {
        T::deserialize(&self.json).context(
            "the node sent a response of an incompatible version: use the magpie of its release",
        )
    }
}

impl<T> fmt::Display for Answer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.json)
    }
}

/// Omits the fields of a request that are `None`, because an older node refuses a field that it
/// does not know, whatever its value. A `null` inside of a field's value stays, and so does one
/// that clears a text of a membership.
fn without_unset(request: &(impl Serialize + ?Sized)) -> Value {
    let mut request = serde_json::json!(request);
    if let Some(fields) = request.as_object_mut() {
        fields.retain(|name, value| !value.is_null() || matches!(&**name, "data" | "private"));
    }
    request
}

/// Encodes a path segment, or the value of a query parameter.
pub(crate) fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

fn is_temporary(response: &Response) -> bool {
    response.status().is_server_error() || response.status() == 429
}
