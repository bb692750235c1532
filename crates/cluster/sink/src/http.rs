//! Posts CloudEvents, or the lines of a template, to a webhook. Headers carry only ids, times and the operator's own values; all text of publishers is in the body.

mod answer;
mod target;

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use magpie_clock::Clock;
use magpie_dial::{Connector, Names};

use tokio::time::{Instant, timeout_at};

use self::answer::Answer;
pub(crate) use self::target::Target;
use crate::cloud_event::Encoder;
use crate::outcome::{Accepted, one_line};
use crate::stream::CONNECT_TIMEOUT;
use crate::{BodyFormat, ContentType, Destination, Event, Failure, FailureKind, Invalid, trust};

const ONE: &str = "application/cloudevents+json; charset=utf-8";
const BATCH: &str = "application/cloudevents-batch+json; charset=utf-8";
const JSON: &str = "application/json";
const JSON_LINES: &str = "application/x-ndjson";
const TEXT: &str = "text/plain; charset=utf-8";
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A response body is read to reuse the connection, and for a probe. One that is larger or slower closes it.
const DRAIN_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Shorter values of headers and of the query, such as a database's name, are not hidden in a body.
const SECRET_BYTES_MIN: usize = 8;

type Connections = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// An HTTP receiver, with one connection for each request in flight.
pub(crate) struct Webhook {
    target: Box<Target>,
    encoder: Encoder,
    clock: Clock,
    is_batched: bool,
    content_type: ContentType,
    /// The format of the template's lines, if the sink has one.
    body_format: Option<BodyFormat>,
    pooled: Connections,
    /// Opens a new connection for each request.
    fresh: Connections,
}

enum NoAnswer {
    Connection(Error),
    Timeout,
}

impl Webhook {
    pub(crate) fn new(
        sink_name: &str,
        target: Box<Target>,
        destination: &Destination,
        clock: &Clock,
    ) -> Result<Self, Invalid> {
        let tcp = Names::default().connector(CONNECT_TIMEOUT);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(trust::client_config(destination, clock)?)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT);
        Ok(Self {
            target,
            encoder: Encoder::new(sink_name),
            clock: clock.clone(),
            is_batched: destination.batch.is_some(),
            content_type: destination.content_type,
            body_format: destination
                .body
                .is_some()
                .then_some(destination.body_format),
            pooled: builder.build(connector.clone()),
            fresh: builder.pool_max_idle_per_host(0).build(connector),
        })
    }

    pub(crate) async fn send(
        &self,
        events: &[&Event],
        accepted: &mut Accepted,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + timeout;
        let per_request = if self.is_batched { events.len() } else { 1 };
        for events in events.chunks(per_request) {
            let (content_type, body) = self.body(events);
            let request = self.post(&webhook_id(events), content_type, body);
            judge(self.exchange(request, deadline).await, timeout)?;
            accepted.extend(events.iter().map(|it| it.id));
        }
        Ok(())
    }

    /// The Content-Type and the body of a request.
    fn body(&self, events: &[&Event]) -> (&'static str, Vec<u8>) {
        let content_type = match (self.body_format, events) {
            (None, [event]) if !self.is_batched => return (ONE, self.encoder.one(event)),
            (None, _) => return (BATCH, self.encoder.batch(events)),
            (Some(BodyFormat::Json), _) if self.is_batched => JSON_LINES,
            (Some(BodyFormat::Json), _) => JSON,
            (Some(BodyFormat::Influx | BodyFormat::Text), _) => TEXT,
        };
        let lines = events.iter().filter_map(|it| it.line.as_deref());
        let body = String::from_iter(lines.flat_map(|it| [it, "\n"]));
        (content_type, body.into_bytes())
    }

    /// Posts an empty batch, which passes the receiver's routing, authorization and signature check, and holds nothing to store.
    /// Returns a warning if the receiver refuses it in a way that a working one may.
    pub(crate) async fn probe(&self, timeout: Duration) -> Result<Option<String>, Failure> {
        let deadline = Instant::now() + timeout;
        let id = format!("probe-{}", self.clock.now_ms());
        let (content_type, body) = self.body(&[]);
        let request = self.post(&id, content_type, body);
        let result = self.exchange(request.clone(), deadline).await;
        // A receiver of single events need not understand an array, nor one of lines an empty body.
        let is_acceptable = (!self.is_batched || self.body_format.is_some())
            && match &result {
                Ok(answer) if answer.status == 500 => self.is_alive(request, deadline).await,
                Ok(answer) => matches!(answer.status.as_u16(), 400 | 415 | 422),
                Err(NoAnswer::Connection(error)) if !error.is_connect() => {
                    self.is_alive(request, deadline).await
                }
                Err(_) => false,
            };
        let reaction = match &result {
            _ if !is_acceptable => return judge(result, timeout).map(|()| None),
            Ok(answer) => format!(
                "answered {}: {:?}",
                answer.status,
                self.without_secrets(&answer.body)
            ),
            Err(_) => "closed the connection".to_owned(),
        };
        Ok(Some(format!(
            "the test proves nothing: the receiver got an empty batch, and {reaction}. Some receivers refuse only that, and others answer a wrong URL so. Publish a message, and check magpie ctl sink list"
        )))
    }

    /// The beginning of a response's body, which may repeat the request's headers and query.
    fn without_secrets(&self, body: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(body).into_owned();
        let headers = self
            .target
            .headers
            .values()
            .filter_map(|it| it.to_str().ok());
        let query = self.target.uri.query().unwrap_or_default();
        let words = headers.flat_map(|it| it.split(' ')).chain(
            query
                .split('&')
                .filter_map(|it| Some(it.split_once('=')?.1)),
        );
        for secret in words.filter(|it| it.len() >= SECRET_BYTES_MIN) {
            text = text.replace(secret, "...");
        }
        one_line(text.trim())
    }

    /// Distinguishes a handler that crashed on the empty batch from a broken server, by repeating the request as OPTIONS.
    async fn is_alive(&self, mut request: Request<Full<Bytes>>, deadline: Instant) -> bool {
        *request.method_mut() = Method::OPTIONS;
        *request.body_mut() = Full::default();
        let answer = self.exchange(request, deadline).await;
        answer.is_ok_and(|answer| answer.status == 501 || !answer.status.is_server_error())
    }

    fn post(&self, id: &str, content_type: &'static str, body: Vec<u8>) -> Request<Full<Bytes>> {
        let ascii = |text: &str| HeaderValue::from_str(text).expect("ids and Base64 are ASCII");
        let timestamp_s = self.clock.now_ms() / 1000;
        let content_type = match self.content_type {
            ContentType::CloudEvents => content_type,
            ContentType::Json => JSON,
        };
        let mut headers = self.target.headers.clone();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert("webhook-id", ascii(id));
        headers.insert("webhook-timestamp", timestamp_s.into());
        if let Some(signature) = self.target.signer.sign(id, timestamp_s, &body) {
            headers.insert("webhook-signature", ascii(&signature));
        }
        // hyper omits the header for an empty body, and ClickHouse then answers with 411.
        if body.is_empty() {
            headers.insert(hyper::header::CONTENT_LENGTH, 0.into());
        }
        let mut request = Request::new(Full::from(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.target.uri.clone();
        *request.headers_mut() = headers;
        request
    }

    async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<Answer, NoAnswer> {
        let response = async {
            match self.pooled.request(request.clone()).await {
                // A server may close an idle connection just as it is reused.
                Err(error) if !error.is_connect() => self.fresh.request(request).await,
                response => response,
            }
        };
        let response = timeout_at(deadline, response).await;
        let response = response.map_err(|_| NoAnswer::Timeout)?;
        let (head, body) = response.map_err(NoAnswer::Connection)?.into_parts();
        let drain = Limited::new(body, DRAIN_BYTES_MAX).collect();
        // The status is the answer, whatever becomes of the body.
        let body = timeout_at(deadline.min(Instant::now() + DRAIN_TIMEOUT), drain).await;
        let mut answer = Answer::new(head.status, &head.headers, self.clock.now());
        if let Ok(Ok(body)) = body {
            answer.body = body.to_bytes();
        }
        Ok(answer)
    }
}

/// Equal for a retry and different for other content, as Standard Webhooks requires.
fn webhook_id(events: &[&Event]) -> String {
    match events {
        [] => String::new(),
        [event] => event.id.to_string(),
        [first, .., last] => format!("{}-{}-{}", first.id, last.id, events.len()),
    }
}

fn judge(result: Result<Answer, NoAnswer>, timeout: Duration) -> Result<(), Failure> {
    let error = match result {
        Ok(answer) => return answer.judge(),
        Err(NoAnswer::Timeout) => return Err(Failure::timed_out(timeout)),
        Err(NoAnswer::Connection(error)) => error,
    };
    let what = match error.is_connect() {
        true => "cannot connect to the receiver",
        false => "the receiver sent no HTTP response",
    };
    let why = trust::explain(&error).unwrap_or_else(|| {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        Vec::from_iter(causes.map(ToString::to_string)).join(": ")
    });
    Err(Failure {
        may_concern_message: !error.is_connect(),
        ..FailureKind::Temporary.because(format!("{what}: {why}"))
    })
}
