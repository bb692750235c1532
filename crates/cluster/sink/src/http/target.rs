//! Validates an HTTP destination.

use hyper::header::{HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Uri};

use crate::signature::Signer;
use crate::{Destination, Invalid};

const HEADERS_MAX: usize = 32;
/// The headers that frame a request or belong to the formats.
const RESERVED: [&str; 11] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "expect",
    "te",
    "transfer-encoding",
    "upgrade",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// The URL, headers and keys that all requests to a receiver share.
pub(crate) struct Target {
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) signer: Signer,
}

impl Target {
    pub(crate) fn parse(destination: &Destination) -> Result<Self, Invalid> {
        Ok(Self {
            uri: uri(&destination.url)?,
            headers: headers(destination)?,
            signer: Signer::new(&destination.secrets)?,
        })
    }
}

fn uri(url: &str) -> Result<Uri, Invalid> {
    let invalid = |what: &str| Invalid::new("url", what);
    let uri: Uri = url.parse().map_err(|_| {
        invalid("is not a valid URL; percent-encode spaces and other special characters")
    })?;
    let authority = uri.authority().filter(|it| !it.host().is_empty());
    let authority = authority.ok_or_else(|| invalid("has no host"))?;
    if authority.as_str().contains('@') {
        return Err(invalid(
            "must not contain a user name or password; send an Authorization header",
        ));
    }
    // The client would use the default port in place of an invalid one.
    if authority.as_str() != authority.host() && matches!(authority.port_u16(), None | Some(0)) {
        return Err(invalid("has an invalid port"));
    }
    Ok(uri)
}

/// Errors do not quote an invalid name, which may be a misplaced secret.
fn headers(destination: &Destination) -> Result<HeaderMap, Invalid> {
    let invalid = |what: &str| Invalid::new("headers", what);
    if destination.headers.len() > HEADERS_MAX {
        return Err(invalid(&format!("a sink has at most {HEADERS_MAX}")));
    }
    let mut headers = HeaderMap::new();
    for (name, value) in &destination.headers {
        let name = HeaderName::try_from(name)
            .map_err(|_| invalid("a name must consist of letters, digits and dashes"))?;
        if RESERVED.contains(&name.as_str()) {
            return Err(invalid(&format!("{name} is set by the broker")));
        }
        let mut value = HeaderValue::try_from(value.trim()).map_err(|_| {
            invalid(&format!(
                "the value of {name} has a line break or another control character"
            ))
        })?;
        value.set_sensitive(true);
        if headers.insert(&name, value).is_some() {
            return Err(invalid(&format!("{name} is given twice")));
        }
    }
    // Web application firewalls refuse requests without a User-Agent.
    let agent = HeaderValue::from_static(concat!("magpie/", env!("CARGO_PKG_VERSION")));
    headers.entry(USER_AGENT).or_insert(agent);
    Ok(headers)
}
