//! The upgrade from HTTP to WebSocket: the client's request and the server's response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use sha1::{Digest as _, Sha1};

/// The maximum size of a request or response. Browsers send all of a site's cookies, and web servers accept this much.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// The maximum number of header fields.
pub(crate) const FIELDS_MAX: usize = 100;

/// The supported MQTT subprotocols, in order of preference.
const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

/// The GUID that is appended to the client's key (RFC 6455, 1.3).
const MAGIC: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The conditions under which a server accepts an upgrade.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    /// The path of the request, without its query.
    pub path: &'a str,
    /// The allowed origins, such as `https://example.com`. If empty, all are allowed, subject to the next two fields.
    ///
    /// React Native sends the server's own address as its origin. Such an origin is not allowed in
    /// general, because a web page could then reach the server through DNS rebinding.
    pub origins: &'a [String],
    /// The listener is reachable only from this machine. Any page in a local browser could then act as a local client, so if `origins` is empty, only
    /// pages served from this machine are allowed.
    pub is_loopback: bool,
    /// The client has presented a certificate. A browser does so for any page, so if `origins` is
    /// empty, only local pages and those of the requested host are allowed. Many libraries send
    /// that host as their origin, and TLS keeps a page from reaching the server under another name.
    pub has_certificate: bool,
}

impl Rules<'_> {
    /// `authority` is the request's `Host` field.
    fn admits(&self, origin: &str, authority: &str) -> bool {
        if self.origins.is_empty() {
            let is_own = |host: &str| host.eq_ignore_ascii_case(without_port(authority));
            let may_be_remote = !self.has_certificate || host_of(origin).is_some_and(is_own);
            return is_local(origin) || (!self.is_loopback && may_be_remote);
        }
        self.origins.iter().any(|it| match it.as_str() {
            LOCAL_ORIGINS => is_local(origin),
            allowed => allowed.eq_ignore_ascii_case(origin),
        })
    }
}

/// This entry of [`Rules::origins`] stands for all pages that the browser's own machine serves.
pub const LOCAL_ORIGINS: &str = "local";

/// Whether the origin is this machine: a loopback address or `localhost`.
fn is_local(origin: &str) -> bool {
    host_of(origin).is_some_and(|host| {
        let address = host.parse::<core::net::IpAddr>();
        host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
    })
}

/// An opaque origin (`null`) has no host.
fn host_of(origin: &str) -> Option<&str> {
    let (_, authority) = origin.split_once("://")?;
    Some(without_port(authority))
}

fn without_port(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    }
}

/// The result of checking a complete request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The HTTP response to send.
    pub response: String,
    /// The size of the request in bytes.
    pub length: usize,
    /// `Ok` if WebSocket frames follow. Otherwise the caller must close the connection, and can log the reason.
    pub upgraded: Result<(), Refusal>,
    /// The refused path or origin, for the log. A query and subprotocols are left out, because clients put tokens there.
    pub detail: Option<String>,
}

/// Why an upgrade is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The request cannot be parsed as HTTP.
    Malformed,
    /// The request is too large, usually because of cookies.
    TooLong,
    /// The request has another method or HTTP version, or does not ask for WebSocket.
    NoWebSocket,
    /// The client asks for another version of WebSocket.
    Version,
    /// The path is not that of [`Rules`].
    Path,
    /// The page's origin may not connect.
    Origin,
    /// The client offers no MQTT subprotocol.
    Subprotocol,
    /// The client's address is banned. The caller decides this, not [`answer`].
    Banned,
    /// The client exceeds a connection limit. The caller decides this, not [`answer`].
    Limit,
}

impl Refusal {
    /// The text for the response and the log.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Malformed => "WebSocket upgrade refused: the request is not valid HTTP",
            Self::TooLong => {
                "WebSocket upgrade refused: the request exceeds 16 KiB or 100 header fields"
            }
            Self::NoWebSocket => {
                "WebSocket upgrade refused: expected an HTTP/1.1 GET with valid Host, Connection, Upgrade and Sec-WebSocket-Key headers"
            }
            Self::Version => "WebSocket upgrade refused: the WebSocket version is not 13",
            Self::Path => "WebSocket upgrade refused: the path is not websocket.path",
            Self::Origin => "WebSocket upgrade refused: the origin is not in websocket.origins",
            Self::Subprotocol => {
                "WebSocket upgrade refused: the client does not offer the subprotocol mqtt or mqttv3.1"
            }
            Self::Banned => "WebSocket upgrade refused: the address is banned",
            Self::Limit => "WebSocket upgrade refused: too many connections",
        }
    }

    /// The complete HTTP response.
    pub fn response(self) -> String {
        let status = match self {
            Self::Malformed | Self::NoWebSocket | Self::Subprotocol => "400 Bad Request",
            Self::TooLong => "431 Request Header Fields Too Large",
            Self::Version => "426 Upgrade Required",
            Self::Path => "404 Not Found",
            Self::Origin | Self::Banned => "403 Forbidden",
            Self::Limit => "429 Too Many Requests",
        };
        let hint = match self {
            Self::Version => "Sec-WebSocket-Version: 13\r\n",
            _ => "",
        };
        let body = format!("{}\n", self.reason());
        format!(
            "HTTP/1.1 {status}\r\n{hint}Connection: close\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }
}

/// Answers an upgrade request. Returns `None` while the request is incomplete.
#[must_use]
pub fn answer(bytes: &[u8], rules: Rules<'_>) -> Option<Verdict> {
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let mut request = httparse::Request::new(&mut fields);
    let (length, outcome) = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) if length <= HEAD_BYTES_MAX => {
            (length, check(&request, rules))
        }
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return None,
        Ok(_) | Err(httparse::Error::TooManyHeaders) => (bytes.len(), Err(Refusal::TooLong)),
        Err(_) => (bytes.len(), Err(Refusal::Malformed)),
    };
    let detail = match outcome {
        Err(Refusal::Path) => Some(path(&request)),
        Err(Refusal::Origin) => refused_origin(&request, rules),
        _ => None,
    };
    let (response, upgraded) = match outcome {
        Ok(response) => (response, Ok(())),
        Err(refusal) => (refusal.response(), Err(refusal)),
    };
    Some(Verdict {
        response,
        length,
        upgraded,
        detail: detail.map(str::to_owned),
    })
}

fn check(request: &httparse::Request<'_, '_>, rules: Rules<'_>) -> Result<String, Refusal> {
    let fields = &*request.headers;
    if path(request) != rules.path {
        return Err(Refusal::Path);
    }
    let is_upgrade = request.method == Some("GET")
        && request.version == Some(1)
        && one(fields, "host").is_some()
        && tokens(fields, "connection").any(|it| it.eq_ignore_ascii_case("upgrade"))
        && tokens(fields, "upgrade").any(|it| it.eq_ignore_ascii_case("websocket"));
    if !is_upgrade {
        return Err(Refusal::NoWebSocket);
    }
    if one(fields, "sec-websocket-version") != Some("13") {
        return Err(Refusal::Version);
    }
    let key = one(fields, "sec-websocket-key").unwrap_or_default();
    if !BASE64.decode(key).is_ok_and(|key| key.len() == 16) {
        return Err(Refusal::NoWebSocket);
    }
    if refused_origin(request, rules).is_some() {
        return Err(Refusal::Origin);
    }
    // [MQTT-6.0.0-3], [MQTT-6.0.0-4], [MQTT-6.0.0-4 v3.1.1]: the client must offer `mqtt`, and the server selects it. MQTT 3.1 libraries offer `mqttv3.1`
    // instead.
    let subprotocol = SUBPROTOCOLS
        .into_iter()
        .find(|known| tokens(fields, "sec-websocket-protocol").any(|it| it == *known))
        .ok_or(Refusal::Subprotocol)?;
    Ok(format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {}\r\n\
         Sec-WebSocket-Protocol: {subprotocol}\r\n\r\n",
        accept_key(key)
    ))
}

/// The request's path, without the query.
fn path<'a>(request: &httparse::Request<'_, 'a>) -> &'a str {
    let target = request.path.unwrap_or_default();
    target.split_once('?').map_or(target, |(path, _)| path)
}

fn refused_origin<'a>(request: &httparse::Request<'_, 'a>, rules: Rules<'_>) -> Option<&'a str> {
    let authority = one(request.headers, "host").unwrap_or_default();
    values(request.headers, "origin").find(|origin| !rules.admits(origin, authority))
}

/// Builds a client's upgrade request. The key is 16 random bytes.
pub fn request(host: &str, path: &str, key: [u8; 16]) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: {}\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n",
        BASE64.encode(key)
    )
}

/// Parses a server's response to [`request`], and returns its length, or `None` while it is incomplete.
///
/// # Errors
/// The server does not offer MQTT over WebSocket at this path. The text describes the failure.
pub fn accepted(bytes: &[u8], key: [u8; 16]) -> Result<Option<usize>, String> {
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let mut response = httparse::Response::new(&mut fields);
    let length = match response.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return Ok(None),
        _ => return Err("the answer is not HTTP".to_owned()),
    };
    let fields = &*response.headers;
    match response.code {
        Some(101) => {}
        Some(code) => {
            let reason = response.reason.unwrap_or_default();
            return Err(format!("the upgrade was refused: {code} {reason}"));
        }
        None => return Err("the answer has no status".to_owned()),
    }
    if one(fields, "sec-websocket-accept") != Some(&accept_key(&BASE64.encode(key))) {
        return Err("the answer does not belong to the request".to_owned());
    }
    if one(fields, "sec-websocket-protocol") != Some("mqtt") {
        return Err("the server does not speak MQTT there".to_owned());
    }
    Ok(Some(length))
}

fn accept_key(key: &str) -> String {
    let mut hash = Sha1::new();
    hash.update(key.as_bytes());
    hash.update(MAGIC.as_bytes());
    BASE64.encode(hash.finalize())
}

/// The value of a header field that occurs exactly once, as text.
fn one<'a>(fields: &[httparse::Header<'a>], name: &str) -> Option<&'a str> {
    let mut values = values(fields, name);
    values.next().filter(|_| values.next().is_none())
}

/// The elements of a list that may be spread over several fields.
fn tokens<'a>(fields: &[httparse::Header<'a>], name: &str) -> impl Iterator<Item = &'a str> {
    values(fields, name).flat_map(|value| value.split(',').map(str::trim))
}

fn values<'a>(fields: &[httparse::Header<'a>], name: &str) -> impl Iterator<Item = &'a str> {
    fields
        .iter()
        .filter(move |field| field.name.eq_ignore_ascii_case(name))
        .filter_map(|field| std::str::from_utf8(field.value).ok())
}

#[cfg(test)]
mod tests;
