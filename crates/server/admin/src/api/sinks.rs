//! `/sinks`: the webhooks, Kafka topics and MQTT brokers that receive messages. No response and no audit entry has a sink's secrets.

mod preview;
pub(super) mod settings;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::Admin;
use magpie_cluster::{Cluster, SinkError, SinkStatus, SinkUpdate};
use magpie_sink::{Destination, Sender};
use magpie_state::{SinkPause, SinkStart};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::confirmation::Confirmation;
use super::history_rules::{bypass_warnings, disk_warning, gap_warnings};
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::extract::{Body, LIST_BYTES_MAX, Path};
use crate::route::{Route, int64};
use crate::state::SharedState;
pub use preview::SinkPreview;
pub use settings::SinkSettings;

const NAME: &str = "The name of the sink: 1 to 64 ASCII letters, digits, dots, hyphens or underscores, beginning with a letter or digit.";
const ABSENT: &str = "There is no such sink.";
const PROBE_FAILED: &str =
    "The destination cannot be reached, or refuses the sink. Nothing was changed.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/sinks", list)
            .scopes(&[Admin])
            .doc("listSinks", "List the sinks with their lag and last error")
            .response(200, "All sinks, by name."),
        Route::post("/sinks/{name}", add)
            .scopes(&[Admin])
            .body_bytes_max(LIST_BYTES_MAX)
            .audited("sink.add")
            .doc("addSink", "Add a sink. It needs `filters` and `url`. The node tries the destination first.")
            .parameter("name", NAME)
            .response(201, "The sink gets the matching QoS 1 and 2 messages from now on, except those in `direct_filters`. With `qos0`, it gets the QoS 0 messages too.")
            .response(409, "The name is taken, or the cluster has 16 sinks.")
            .response(422, PROBE_FAILED),
        Route::put("/sinks/{name}", set)
            .scopes(&[Admin])
            .body_bytes_max(LIST_BYTES_MAX)
            .audited("sink.set")
            .with_query()
            .doc("changeSink", "Change the secrets, the destination, the condition, the template, the budget or `qos0` of a sink. Fields that are left out keep their values, and a paused sink stays paused.")
            .parameter("name", NAME)
            .response(200, "The sink continues with its backlog.")
            .response(404, ABSENT)
            .response(409, "Stored credentials would go to another scheme, host or port, which needs `confirm`. Or the cluster refuses the request.")
            .response(422, PROBE_FAILED),
        Route::post("/sink-preview", preview::show)
            .scopes(&[Admin])
            .body_bytes_max(LIST_BYTES_MAX)
            .doc("previewSink", "Try a condition and a template on a sample message. It reads `filters`, `where`, `body`, `body_format`, `sample` and `sample_topic`, and changes nothing.")
            .response(200, "The result for the sample."),
        Route::post("/sinks/{name}/pause", pause)
            .scopes(&[Admin])
            .audited("sink.pause")
            .doc("pauseSink", "Pause a sink. It collects messages within its budget, and sends none.")
            .parameter("name", NAME)
            .response(204, "The sink is paused.")
            .response(404, ABSENT),
        Route::post("/sinks/{name}/resume", resume)
            .scopes(&[Admin])
            .audited("sink.resume")
            .doc("resumeSink", "Resume a sink that is paused or suspended, and end the alarm about the messages that it has missed")
            .parameter("name", NAME)
            .response(204, "The sink collects and sends messages.")
            .response(404, ABSENT),
        Route::post("/sinks/{name}/skip", skip)
            .scopes(&[Admin])
            .audited("sink.skip")
            .doc("skipSinkMessage", "Give up a message that blocks a sink, as a dead letter")
            .parameter("name", NAME)
            .response(204, "The message is a dead letter, and the sink continues behind it.")
            .response(404, ABSENT)
            .response(409, "The message does not block the sink at present."),
        Route::delete("/sinks/{name}", remove)
            .scopes(&[Admin])
            .audited("sink.remove")
            .doc("removeSink", "Remove a sink, and delete its backlog and its dead letters")
            .parameter("name", NAME)
            .response(204, "The sink is removed.")
            .response(404, ABSENT),
    ]
}

/// The sinks of the cluster.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SinkList {
    /// All sinks, by name.
    pub sinks: Vec<Sink>,
}

/// A sink with its progress, and without its secrets.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sink {
    /// The name.
    pub name: String,
    /// The topic filters of its messages.
    pub filters: Vec<String>,
    /// Whether it also gets the QoS 0 messages.
    pub qos0: bool,
    /// The destination, with `...` in place of its query.
    pub url: String,
    /// The most messages in one request; null: one event per HTTP request, or 1,000 messages for Kafka and MQTT.
    pub batch: Option<u32>,
    /// How long each partition's batch waits to fill up, in milliseconds.
    #[serde(default)]
    pub batch_wait_ms: u32,
    /// The number of secrets that each request is signed with.
    pub secret_count: usize,
    /// The names of the extra headers.
    pub header_names: Vec<String>,
    /// Whether it trusts its own CA instead of the system's.
    pub has_ca: bool,
    /// Whether it connects with TLS.
    pub tls: bool,
    /// The SASL mechanism for Kafka; null without SASL.
    pub sasl_mechanism: Option<String>,
    /// The SASL user; null likewise.
    pub sasl_username: Option<String>,
    /// Whether it presents a certificate of its own.
    pub has_client_certificate: bool,
    /// `cloudevents` or `json` for HTTP; otherwise null.
    pub content_type: Option<String>,
    /// `none`, `gzip` or `lz4` for Kafka; otherwise null.
    pub compression: Option<String>,
    /// The levels that a bridge puts before each topic; null without any.
    pub topic_prefix: Option<String>,
    /// The user name of a bridge; null without one.
    pub username: Option<String>,
    /// `auto`, `5` or `3.1.1` for MQTT; otherwise null.
    pub mqtt_version: Option<String>,
    /// The most messages a second on each connection; null without a limit.
    pub rate: Option<u32>,
    /// Rejections pause the sink only if they concern this many senders; null if one suffices.
    pub pause_senders: Option<u8>,
    /// The expression that selects its messages; null if it sends all.
    #[serde(rename = "where")]
    pub condition: Option<String>,
    /// The template that renders each message; null if it sends CloudEvents.
    pub body: Option<String>,
    /// `json`, `influx` or `text` with a template; otherwise null.
    pub body_format: Option<String>,
    /// Whether the template gets deletes and the notices of erasures. If not, they do not reach the receiver.
    #[serde(default)]
    pub body_deletes: bool,
    /// Only in the response to a request with `where`, `body` or a sample; otherwise null.
    pub preview: Option<SinkPreview>,
    /// The timeout of one attempt, in milliseconds.
    pub timeout_ms: u32,
    /// The budget of one copy of its backlog.
    pub bytes_max: u64,
    /// The topic for messages that the receiver rejects.
    pub dead_letter_topic: String,
    /// The budget of one copy of its dead letters; 0 if it keeps none.
    #[serde(default)]
    pub dead_letter_bytes: u64,
    /// The dead letters that it keeps, which `GET /dead-letters` lists.
    #[serde(default)]
    pub dead_letters_kept: u64,
    /// Whether those have used up their budget, so that it keeps no new ones.
    #[serde(default)]
    pub dead_letters_full: bool,
    /// It has missed messages since this Unix time in milliseconds; null if it has missed none since it was last resumed.
    pub gap_from_ms: Option<u64>,
    /// When it began to collect again; null likewise, and while it is suspended.
    pub gap_to_ms: Option<u64>,
    /// When it was added, as Unix time in milliseconds.
    pub created_ms: u64,
    /// The first of these that applies: `paused`, `suspended`, `retrying`, `running`.
    pub state: String,
    /// Why it is paused; null if it is not.
    pub pause_reason: Option<String>,
    /// Whether it is retrying because the receiver refuses its address, login or permissions.
    pub refused: bool,
    /// Whether it has used up its budget, and misses new messages until its backlog has halved.
    pub suspended: bool,
    /// Whether it is still sending history, which the lag does not count.
    pub reading_history: bool,
    /// False if a partition did not respond, so that the following figures are too low.
    pub complete: bool,
    /// The messages that it has yet to deliver.
    pub lag_messages: u64,
    /// The age of the oldest of them, in milliseconds.
    pub lag_ms: u64,
    /// The size of one copy of its backlog.
    pub backlog_bytes: u64,
    /// The messages that the receiver has accepted.
    pub delivered: u64,
    /// The messages that the receiver has rejected, the condition or template has failed on, or an operator has skipped.
    pub dead_letters: u64,
    /// The messages that it has missed while it was suspended.
    pub missed: u64,
    /// The messages that its condition or template has left out.
    #[serde(default)]
    pub filtered: u64,
    /// The messages that expired or were erased in its backlog, before it could send them.
    #[serde(default)]
    pub expired: u64,
    /// The matching QoS 0 and direct messages that it has not sent. With `qos0`, it skips no QoS 0
    /// message. Each node counts them from its start.
    pub skipped: u64,
    /// The last failure, which may be over; null if none is known.
    pub last_error: Option<String>,
    /// When that happened, as Unix time in milliseconds.
    pub last_error_ms: Option<u64>,
    /// Reasons why the sink may not get the intended messages.
    pub warnings: Vec<String>,
    /// The messages that have failed when they were sent alone: at most one for each partition, the longest waiting first.
    pub blocking: Vec<BlockingMessage>,
}

/// A message behind which a partition's backlog waits, until the receiver accepts it or an operator skips it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BlockingMessage {
    /// The message id.
    pub id: String,
    /// Its topic, up to 256 bytes of it.
    pub topic: String,
    /// When the partition's present leader first failed on it, as Unix time in milliseconds.
    pub since_ms: u64,
    /// The last failure.
    pub error: String,
}

/// The message to give up.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Skip {
    /// An id from the sink's `blocking`.
    pub message_id: String,
}

async fn list(State(state): State<SharedState>) -> Result<Json<SinkList>, ApiError> {
    let cluster = state.current_cluster().await?;
    let mut sinks = describe_all(cluster).await;
    sinks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Json(SinkList { sinks }))
}

async fn add(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(settings): Body<SinkSettings>,
) -> Result<(StatusCode, Extension<Details>, Json<Sink>), ApiError> {
    let new = settings.new_sink(&name, &state.clock())?;
    let cluster = state.current_cluster().await?;
    let refusal = |error| refusal(&name, error);
    cluster.sinks.check(&new).map_err(refusal)?;
    let preview = settings.preview(&new.destination, &new.filters, &cluster.clock)?;
    let mut doubt = None;
    if settings.probe != Some(false) {
        doubt = probe(cluster, &name, &new.destination, &new.filters).await?;
    }
    cluster.sinks.add(new).await.map_err(refusal)?;
    let (details, mut sink) = changed(cluster, &name, &settings, preview, doubt).await?;
    if let SinkStart::History { from_ms } = settings.start(&cluster.clock)? {
        let gaps = gap_warnings(cluster, &sink.filters, from_ms).await;
        sink.warnings.extend(gaps);
    }
    Ok((StatusCode::CREATED, details, sink))
}

async fn set(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Query(Confirmation { confirm }): Query<Confirmation>,
    Body(settings): Body<SinkSettings>,
) -> Result<(Extension<Details>, Json<Sink>), ApiError> {
    settings.check_changeable()?;
    let cluster = state.current_cluster().await?;
    let refusal = |error| refusal(&name, error);
    let known = cluster.sinks.destination(&name);
    let known = known.ok_or_else(|| refusal(SinkError::NotFound))?;
    let sinks = cluster.sinks.all().into_iter().filter(|it| it.name == name);
    let filters = Vec::from_iter(sinks.flat_map(|it| it.filters));
    let destination = settings.applied_to(known.clone())?;
    let kept = settings.kept_credentials(&destination).join(",");
    if !confirm && !kept.is_empty() && origin(&known.url) != origin(&destination.url) {
        return Err(ApiError::unconfirmed(&format!(
            "the credentials for {} would be used for the new address too. To prevent that, give new ones, or add --clear {kept}",
            origin(&known.url)
        )));
    }
    let preview = settings.preview(&destination, &filters, &cluster.clock)?;
    let destination = Some(destination).filter(|it| *it != known);
    let mut doubt = None;
    if let Some(destination) = &destination {
        cluster
            .sinks
            .check_destination(destination)
            .map_err(refusal)?;
        if settings.probe != Some(false) {
            doubt = probe(cluster, &name, destination, &filters).await?;
        }
    }
    let update = SinkUpdate {
        destination,
        bytes_max: settings.bytes_max,
        stores_qos0: settings.qos0,
        dead_letter_bytes: settings.dead_letter_bytes.map(Some),
    };
    cluster.sinks.update(&name, update).await.map_err(refusal)?;
    changed(cluster, &name, &settings, preview, doubt).await
}

/// The scheme, the hosts and the ports of a URL.
pub(super) fn origin(url: &str) -> String {
    let parts = Vec::from_iter(url.split(['/', '?', '#']).take(3));
    parts.join("/").to_ascii_lowercase()
}

async fn pause(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let cluster = state.current_cluster().await?;
    no_content(&name, cluster.sinks.pause(&name).await)
}

async fn resume(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let cluster = state.current_cluster().await?;
    no_content(&name, cluster.sinks.resume(&name).await)
}

async fn skip(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(Skip { message_id }): Body<Skip>,
) -> Result<(StatusCode, Extension<Details>), ApiError> {
    let what = "this is not a message id; magpie ctl sink list shows those that block the sink";
    let id = message_id.trim().parse();
    let id = id.map_err(|_| ApiError::bad_request(&what).field("message_id"))?;
    let cluster = state.current_cluster().await?;
    if (cluster.sinks.all().iter()).any(|it| it.name == name && it.pause.is_some()) {
        let what = "no message blocks a paused sink: resume it, and skip the message once magpie ctl sink list shows it";
        return Err(ApiError::new(StatusCode::CONFLICT, what));
    }
    let status = no_content(&name, cluster.sinks.skip_message(&name, id).await)?;
    Ok((
        status,
        Extension(Details(json!({ "message_id": id.to_string() }))),
    ))
}

async fn remove(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let cluster = state.current_cluster().await?;
    no_content(&name, cluster.sinks.remove(&name).await)
}

/// Tries the destination from this node. Returns a warning if the answer proves nothing.
pub(super) async fn probe(
    cluster: &Cluster,
    name: &str,
    destination: &Destination,
    filters: &[String],
) -> Result<Option<String>, ApiError> {
    let (origin, destination) = (cluster.sinks.origin(name), destination.clone());
    // This may read the system's CA files.
    let sender = tokio::task::spawn_blocking(move || Sender::new(&origin, &destination)).await;
    let sender = sender.map_err(|error| ApiError::unavailable(&error))??;
    let mut probed = sender.probe().await;
    if probed.is_ok() && sender.loops(filters).await {
        probed = Err("the broker is this cluster, and with MQTT 3.1.1 the sink would send its own messages again without end".to_owned());
    }
    probed.map_err(|why| {
        let what = format!(
            "the test of the destination failed, and nothing was changed: {why}. To skip the test, use --no-probe (API: \"probe\": false; in a file: probe = false)"
        );
        ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, what).field("url")
    })
}

/// The audit entry and the response for a sink that was added or changed.
async fn changed(
    cluster: &Cluster,
    name: &str,
    settings: &SinkSettings,
    preview: Option<SinkPreview>,
    doubt: Option<String>,
) -> Result<(Extension<Details>, Json<Sink>), ApiError> {
    let mut sink = describe_one(cluster, name).await?;
    sink.preview = preview;
    sink.warnings.extend(doubt);
    let details = json!({
        "filters": sink.filters, "qos0": sink.qos0, "url": sink.url, "where": sink.condition, "body": sink.body, "bytes_max": sink.bytes_max, "dead_letter_bytes": sink.dead_letter_bytes, "from": settings.from, "credentials_set": settings.credentials(),
    });
    Ok((Extension(Details(details)), Json(sink)))
}

fn no_content(name: &str, outcome: Result<(), SinkError>) -> Result<StatusCode, ApiError> {
    outcome.map_err(|error| refusal(name, error))?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn refusal(name: &str, error: SinkError) -> ApiError {
    match error {
        SinkError::Invalid { field, .. } => {
            let field = if field == "bytes" { "bytes_max" } else { field };
            ApiError::bad_request(&error).field(field)
        }
        SinkError::Exists => ApiError::new(StatusCode::CONFLICT, error.to_string()).field("name"),
        SinkError::NotBlocking => {
            let what = format!(
                "{error}. After a resume or a change of leader, try again when the message has failed a few times"
            );
            ApiError::new(StatusCode::CONFLICT, what).field("message_id")
        }
        SinkError::NotFound => ApiError::not_found(format!("there is no sink \"{name}\"")),
        SinkError::Cluster(error) => error.into(),
    }
}

pub(super) async fn describe_one(cluster: &Cluster, name: &str) -> Result<Sink, ApiError> {
    let mut sinks = describe_all(cluster).await.into_iter();
    let sink = sinks.find(|it| it.name == name);
    sink.ok_or_else(|| refusal(name, SinkError::NotFound))
}

async fn describe_all(cluster: &Cluster) -> Vec<Sink> {
    let (statuses, skips) = tokio::join!(cluster.sinks.status(), cluster.sinks.skips());
    let with_skips = |status: SinkStatus| {
        let skipped = skips.get(&status.sink.id).copied();
        describe(cluster, status, skipped.unwrap_or(0))
    };
    statuses.into_iter().map(with_skips).collect()
}

/// The name of a choice, as requests have it.
fn name_of(choice: impl Serialize) -> Option<String> {
    json!(choice).as_str().map(str::to_owned)
}

fn describe(cluster: &Cluster, status: SinkStatus, skipped: u64) -> Sink {
    let sink = status.sink;
    let destination = Destination::from_bytes(&sink.destination.0);
    let destination = destination.unwrap_or_default().redacted();
    let filters = sink.topic_filters();
    let mut warnings: Vec<_> = filters
        .flat_map(|it| bypass_warnings(cluster, &it))
        .collect();
    warnings.extend(crate::alarms::missing_source(cluster, &sink).map(|it| format!("it {it}")));
    warnings.sort();
    warnings.dedup();
    warnings.extend(disk_warning(cluster));
    let is_unprefixed = destination.mqtt_version.is_some() && destination.topic_prefix.is_none();
    if is_unprefixed && sink.filters.iter().any(|it| it.starts_with('$')) {
        let what =
            "most brokers refuse or drop messages to topics that begin with $: set a topic prefix";
        warnings.push(what.to_owned());
    }
    let state = match (&sink.pause, sink.is_suspended, status.is_failing) {
        (Some(_), ..) => "paused",
        (_, true, _) => "suspended",
        (.., true) => "retrying",
        _ => "running",
    };
    let dead_letter_bytes = int64(cluster.sinks.dead_letter_budget(&sink));
    let pause_reason = sink.pause.map(|pause| match pause {
        SinkPause::Operator => "an operator paused it".to_owned(),
        SinkPause::Restored => "the cluster was restored from a backup".to_owned(),
        SinkPause::Failed(why) => why,
    });
    let (last_error_ms, last_error) = status.last_error.unzip();
    Sink {
        name: sink.name,
        filters: sink.filters,
        qos0: sink.stores_qos0,
        url: destination.url,
        batch: destination.batch,
        batch_wait_ms: destination.batch_wait_ms.map_or(0, Into::into),
        secret_count: destination.secrets,
        header_names: destination.headers,
        has_ca: destination.ca,
        tls: destination.tls,
        sasl_mechanism: destination.sasl_mechanism.map(String::from),
        sasl_username: destination.sasl_username,
        has_client_certificate: destination.client_certificate,
        content_type: name_of(destination.content_type),
        compression: name_of(destination.compression),
        topic_prefix: destination.topic_prefix,
        username: destination.username,
        mqtt_version: name_of(destination.mqtt_version),
        rate: destination.rate.map(Into::into),
        pause_senders: destination.pause_senders.map(Into::into),
        condition: destination.condition,
        body: destination.body,
        body_format: name_of(destination.body_format),
        body_deletes: destination.body_deletes,
        preview: None,
        timeout_ms: destination.timeout_ms,
        bytes_max: int64(sink.bytes_max),
        dead_letter_topic: sink.dead_letter_topic,
        dead_letter_bytes,
        dead_letters_kept: status.letters.map_or(0, |it| it.count),
        dead_letters_full: sink.are_letters_full,
        gap_from_ms: sink.gap.map(|it| it.from_ms),
        gap_to_ms: sink.gap.and_then(|it| it.to_ms),
        created_ms: sink.created_ms,
        state: state.to_owned(),
        pause_reason,
        refused: status.is_refused,
        suspended: sink.is_suspended,
        reading_history: status.is_reading_history,
        complete: status.is_complete,
        lag_messages: status.lag_messages,
        lag_ms: status.lag_ms,
        backlog_bytes: status.backlog_bytes,
        delivered: status.delivered,
        dead_letters: status.dead_letters,
        missed: status.missed,
        filtered: status.omissions.filtered,
        expired: status.omissions.expired,
        skipped,
        last_error,
        last_error_ms,
        warnings,
        blocking: Vec::from_iter(status.blocking.into_iter().map(|it| BlockingMessage {
            id: it.id,
            topic: it.topic,
            since_ms: it.since_ms,
            error: it.error,
        })),
    }
}
