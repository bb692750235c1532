//! `/dump`: history rules, memberships and messages, in the lines that `magpie import` reads.
//!
//! A dump is a list of parts (`subject`), which are read one step at a time (`read`). Its whole
//! state is in the `cursor`, so any node can serve any page, and an abandoned dump leaves nothing.

mod cursor;
mod line;
mod pace;
mod read;
mod subject;

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::{Backend, Backup};
use magpie_cluster::{Cluster, Error};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use self::cursor::Cursor;
use self::line::Line;
use self::subject::Subject;
use super::page;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{LIST_BYTES_MAX, OptionalBody};
use crate::route::Route;
use crate::state::SharedState;

/// The most lines on one page.
pub const DUMP_LINES_MAX: usize = 1000;
/// A page that has found nothing in this time is returned empty.
const SEARCH_FOR: Duration = Duration::from_millis(200);
const BUSY: &str = "this node is busy with other dumps: retry later";

// A POST, because a cursor holds a topic name, which can be too long for a URL. Every page is
// audited, because a caller can begin at any cursor.
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/dump", dump)
            .scopes(&[Backend, Backup])
            .audited("dump")
            .body_bytes_max(LIST_BYTES_MAX)
            .doc(
                "dump",
                "Read a page of the history rules, memberships and messages of all chats, one chat \
                 or one user. It changes nothing, and any node can serve the next page.",
            )
            .response(200, "One page.")
            .response(409, CLUSTER_REFUSES)
            .response(
                503,
                "A partition does not respond, its history is still being restored, or the node is \
                 busy with other dumps. Repeat the request.",
            ),
    ]
}

/// Selects a page of a dump. Give one of `all`, `user` and `topic`.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "DumpQuery"))]
#[serde(deny_unknown_fields)]
pub struct DumpRequest {
    /// The chats of all users.
    #[serde(default)]
    pub all: bool,
    /// Only this user's memberships, and the messages that the user has sent to any topic.
    pub user: Option<String>,
    /// Only this topic's members and messages.
    pub topic: Option<String>,
    /// The most lines to return: 1 to 1000, by default 100.
    pub limit: Option<usize>,
    /// The `next` of the previous page, which had the same `user` and `topic`.
    pub after: Option<String>,
}

/// A page of a dump.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct DumpPage {
    /// Objects of the `type` rule, membership or message, as `magpie import` reads them. There may
    /// be fewer than the limit, or none, although more follow.
    #[cfg_attr(
        test,
        schemars(with = "Vec<serde_json::Map<String, serde_json::Value>>")
    )]
    lines: Vec<Line>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
    /// Whether a restore or damage may have lost messages of the partitions that the page has read.
    gap: bool,
    /// Their history is complete from this time on, as Unix time in milliseconds; 0 if the page has
    /// read no history.
    complete_from_ms: u64,
    /// The share of the dump's partitions that is done, from 0 to 100.
    percent: usize,
}

async fn dump(
    State(state): State<SharedState>,
    OptionalBody(request): OptionalBody<DumpRequest>,
) -> Result<(Extension<Details>, Json<DumpPage>), ApiError> {
    let subject = Subject::parse(
        request.all,
        request.user.as_deref(),
        request.topic.as_deref(),
    )?;
    let cluster = state.current_cluster().await?;
    let cursor = match &request.after {
        Some(text) => Cursor::decode(text, cluster, &subject)?,
        None => Cursor::default(),
    };
    let limit = page::limit(request.limit, DUMP_LINES_MAX);

    let read = read_page(cluster, &subject, cursor, limit);
    let page = pace::in_turn(&state.next_dump_page, read).await;
    let page = page.ok_or_else(|| ApiError::unavailable(&BUSY))??;
    let details = json!({
        "user": request.user,
        "topic": request.topic,
        "lines": page.lines.len(),
        "first": request.after.is_none(),
        "last": page.next.is_none(),
    });
    Ok((Extension(Details(details)), Json(page)))
}

/// Takes steps until one finds lines.
async fn read_page(
    cluster: &Cluster,
    subject: &Subject,
    mut cursor: Cursor,
    limit: usize,
) -> Result<DumpPage, Error> {
    let began = Instant::now();
    let parts = subject.parts(cluster);
    let mut page = DumpPage::default();
    // The cursor's part may have gone with its history rule.
    let mut done = parts.partition_point(|it| *it < cursor.part);
    while let Some(part) = parts.get(done) {
        if *part != cursor.part {
            cursor = Cursor::start_of(part);
        }
        if !page.lines.is_empty() || began.elapsed() >= SEARCH_FOR {
            page.next = Some(cursor.encode(cluster, subject));
            break;
        }
        let step = read::step(cluster, subject, &cursor, limit).await?;
        page.lines = step.lines;
        page.gap |= step.has_gap;
        page.complete_from_ms = page.complete_from_ms.max(step.complete_from_ms);
        cursor.after = step.next;
        done += usize::from(cursor.after.is_none());
    }
    page.percent = done * 100 / parts.len();
    Ok(page)
}
