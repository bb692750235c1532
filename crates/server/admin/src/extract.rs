//! Extractors for the path, the query and the body of a request. Unlike axum's, they reject with the API's error body and name the field.
//!
//! Unknown parameters are rejected: a script that deletes what it lists would delete the wrong things if its filter were ignored. Errors never quote
//! a value from a body, which may be a password.

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};

use crate::access::Credential;
use crate::error::ApiError;
use crate::keywords::lower_keywords;

/// The body limit of a route that takes a list: enough for the 10,000 ACL rules of a cluster at their usual length, or for 1,000 user names.
pub const LIST_BYTES_MAX: usize = 2 << 20;

/// The parameters in the path.
pub(crate) struct Path<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match axum::extract::Path::from_request_parts(parts, state).await {
            Ok(path) => Ok(Self(path.0)),
            Err(rejection) => Err(ApiError::bad_request(&rejection.body_text())),
        }
    }
}

/// The parameters of the query. `T` denies unknown fields.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let mut uri = parts.uri.clone();
        loop {
            let error = match Self::parse(&uri) {
                Ok(query) => return Ok(query),
                Err(error) => error,
            };
            // Any text is a valid name or topic, so this changes only keywords.
            let name = error.body.field.as_deref();
            uri = name.and_then(|it| with_lower_case(&uri, it)).ok_or(error)?;
        }
    }
}

impl<T: DeserializeOwned> Query<T> {
    fn parse(uri: &Uri) -> Result<Self, ApiError> {
        let query = axum::extract::Query::try_from_uri(uri);
        query.map(|query| Self(query.0)).map_err(|rejection| {
            // "Failed to deserialize query string: NAME: what is wrong"
            let text = rejection.body_text();
            let prefixed = text.split(": ").nth(1).filter(|name| !name.contains(' '));
            let name = quoted_field(&text).map(|(_, name)| name).or(prefixed);
            ApiError::bad_request(&text).field_if_known(name.map(str::to_owned))
        })
    }
}

/// The query with the value of one parameter in lower case; `None` if that changes nothing.
fn with_lower_case(uri: &Uri, name: &str) -> Option<Uri> {
    let query = uri.query()?;
    let pairs = query.split('&').map(|pair| match pair.split_once('=') {
        Some((key, value)) if key == name => format!("{key}={}", value.to_ascii_lowercase()),
        _ => pair.to_owned(),
    });
    let lowered = Vec::from_iter(pairs).join("&");
    (lowered != query).then(|| format!("/?{lowered}").parse().ok())?
}

/// Middleware for routes without query parameters.
pub(crate) async fn reject_query(request: Request, next: Next) -> Response {
    let query = request.uri().query().unwrap_or_default();
    if query.is_empty() {
        return next.run(request).await;
    }
    let name = query.split(['=', '&']).next().unwrap_or_default();
    let error = format!("unknown parameter \"{name}\": this request takes none");
    ApiError::bad_request(&error).field(name).into_response()
}

/// A JSON body.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        RawBody::from_request(request, state)
            .await?
            .parse_any_case()
            .map(Self)
    }
}

/// A JSON body that may be left out.
pub(crate) struct OptionalBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Default, S: Send + Sync> FromRequest<S> for OptionalBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body = RawBody::from_request(request, state).await?;
        match body.bytes.trim_ascii() {
            // Generated clients send `null` for a body that they leave out.
            b"" | b"null" => Ok(Self(T::default())),
            _ => body.parse_any_case().map(Self),
        }
    }
}

/// Refuses a body with content. Without it, a caller that put its selection there would select everything.
pub(crate) struct NoBody;

impl<S: Send + Sync> FromRequest<S> for NoBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        match RawBody::from_request(request, state)
            .await?
            .bytes
            .trim_ascii()
        {
            b"" | b"null" | b"{}" => Ok(Self),
            _ => Err(ApiError::bad_request(
                &"this request takes no body: give its parameters in the query",
            )),
        }
    }
}

/// A JSON body that the handler parses itself, because it has several forms.
pub(crate) struct RawBody {
    bytes: Bytes,
    is_json: bool,
}

impl<S: Send + Sync> FromRequest<S> for RawBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_json = content_type
            .and_then(|it| it.to_str().ok())
            .is_some_and(is_json);
        let credential = request.extensions().get::<Credential>().cloned();
        let bytes = Bytes::from_request(request, state).await.map_err(|rejection| {
            let error = match rejection.status() {
                StatusCode::PAYLOAD_TOO_LARGE => {
                    "the body is too large: the limit is 64 KiB, 2 MiB for ACL rules, configurations and lists of users, and 16 MiB for messages"
                }
                _ => "the body could not be read",
            };
            ApiError::new(rejection.status(), error)
        })?;
        // A slow body must not outlast a revocation.
        if let Some(credential) = credential {
            credential.recheck().await?;
        }
        // Some editors begin a file with a byte order mark, which JSON does not allow.
        let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
        Ok(Self {
            bytes: bytes.slice_ref(text),
            is_json,
        })
    }
}

impl RawBody {
    /// The bytes of a body that is not JSON.
    pub(crate) fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// As [`parse`](Self::parse), with keywords in any letter case.
    fn parse_any_case<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        self.parse().or_else(|error| {
            let mut document = self.parse()?;
            if !lower_keywords::<T>(&mut document) {
                return Err(error);
            }
            serde_path_to_error::deserialize(document).map_err(|it| invalid_field("the body", &it))
        })
    }

    pub(crate) fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ApiError> {
        if !self.is_json {
            return Err(ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "the Content-Type must be application/json",
            ));
        }
        let not_json = || ApiError::bad_request(&"the body is not valid JSON");
        let mut json = serde_json::Deserializer::from_slice(&self.bytes);
        let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
            // The parser reports a syntax error for a value of the wrong type in place of an enum.
            match error.inner().is_data() || is_well_formed(&self.bytes) {
                true => invalid_field("the body", &error),
                false => not_json(),
            }
        })?;
        json.end().map_err(|_| not_json())?;
        Ok(value)
    }
}

fn is_well_formed(json: &[u8]) -> bool {
    std::str::from_utf8(json).is_ok_and(|it| serde_json::from_str::<IgnoredAny>(it).is_ok())
}

/// Deserializes a field in which `null` differs from its absence. The field needs `default`.
pub(crate) fn nullable<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

fn is_json(content_type: &str) -> bool {
    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let subtype = media_type.strip_prefix("application/").unwrap_or_default();
    subtype.starts_with("json") || subtype.ends_with("+json")
}

pub(crate) type JsonError = serde_path_to_error::Error<serde_json::Error>;

/// Says which field of `subject` is wrong, without its value.
pub(crate) fn invalid_field(subject: &str, error: &JsonError) -> ApiError {
    let field = field_of(error);
    let text = error.inner().to_string();
    let problem = match (quoted_field(&text), &field) {
        (Some((problem, name)), _) => format!("has {problem} field {name:?}"),
        (None, Some(name)) => match expectation(&text) {
            Some(expected) => {
                format!("has an invalid value in field {name:?}: expected {expected}")
            }
            None => format!("has an invalid value in field {name:?}"),
        },
        (None, None) => "is not a JSON object".to_owned(),
    };
    ApiError::bad_request(&format!("{subject} {problem}; see /api/v1/openapi.json"))
        .field_if_known(field)
}

/// The end of a message of serde such as "invalid type: map, expected a string", unless it names a
/// type of Rust.
fn expectation(text: &str) -> Option<&str> {
    // These messages quote the value before the expectation. Any other might end with the value.
    if !text.starts_with("invalid type: ") && !text.starts_with("unknown variant ") {
        return None;
    }
    let (_, expected) = text.rsplit_once(", expected ")?;
    let expected = expected.split(" at line ").next()?;
    let is_plain = ["a ", "`", "one of "]
        .iter()
        .any(|it| expected.starts_with(it));
    is_plain.then_some(expected)
}

/// The name of a field that is unknown, missing or given twice; else the path to the invalid value, as in `users[3]`.
pub(crate) fn field_of(error: &JsonError) -> Option<String> {
    match quoted_field(&error.inner().to_string()) {
        Some((_, name)) => Some(name.to_owned()),
        None => error.path().iter().next().map(|_| error.path().to_string()),
    }
}

/// The problem and the name in a message of serde such as "missing field `topic`".
fn quoted_field(text: &str) -> Option<(&'static str, &str)> {
    // Any other message may quote a value, in which these words mean nothing.
    let unquoted = text.split('"').next()?;
    let kinds = [
        ("unknown field `", "an unknown"),
        ("missing field `", "a missing"),
        ("duplicate field `", "a duplicate"),
    ];
    kinds.into_iter().find_map(|(before, problem)| {
        let (name, _) = text[unquoted.find(before)? + before.len()..].split_once('`')?;
        Some((problem, name))
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_error_names_the_field_and_never_its_value() {
        #[derive(Debug, Deserialize)]
        #[serde(deny_unknown_fields)]
        #[expect(dead_code, reason = "only errors are looked at")]
        struct Request {
            numbers: Vec<u8>,
        }
        for (body, field) in [
            (r#"{"numbers": [1, "secret"]}"#, Some("numbers[1]")),
            (r#"{"numbers": "missing field `secret`"}"#, Some("numbers")),
            (r#"{"numbers": [], "numbers": []}"#, Some("numbers")),
            (r#"{"numbres": "secret"}"#, Some("numbres")),
            (r#"{"numbers": "a, expected a secret"}"#, Some("numbers")),
            ("{}", Some("numbers")),
            (r#""a: secret""#, None),
            (r#"{"numbers": []} secret"#, None),
        ] {
            let raw = RawBody {
                bytes: body.into(),
                is_json: true,
            };
            let error = raw.parse::<Request>().unwrap_err();
            assert_eq!(error.status, StatusCode::BAD_REQUEST, "{body}");
            assert_eq!(error.body.field.as_deref(), field, "{body}");
            assert!(!error.body.error.contains("secret"), "{error:?}");
        }
    }
}
