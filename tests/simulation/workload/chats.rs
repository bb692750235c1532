//! Changes of read markers, as devices and backends request and record them.

use serde_json::{Value, json};

use super::api::{Request, in_path};
use super::token::user_name;
use crate::plan::{CHAT, Mark};
use crate::record::{MarkerRequest, Record, Span, position_of};
use crate::story::tell;
use crate::world::World;

/// Returns the index in the record and the body; `None` if there is no message to mark.
pub(super) fn begin(
    record: &mut Record,
    user: usize,
    device: Option<usize>,
    mark: Mark,
) -> Option<(usize, Value)> {
    let (body, read, is_muted) = match mark {
        Mark::Read(back) => {
            let (message, id) = record.recent(CHAT, back)?;
            tell(user_name(user), format_args!("has read {message}, {id}"));
            (json!({"read": id}), Some(position_of(&id)), None)
        }
        Mark::Muted(is_muted) => {
            tell(user_name(user), format_args!("mutes: {is_muted}"));
            (
                json!({"muted_until_ms": u64::from(is_muted) << 50}),
                None,
                Some(is_muted),
            )
        }
    };
    let span = Span::begin();
    record.marks.push(MarkerRequest {
        user,
        device,
        read,
        is_muted,
        span,
    });
    Some((record.marks.len() - 1, body))
}

/// Records an answer that tells the outcome.
pub(super) fn end(record: &mut Record, index: usize, answer: &Value) {
    let mark = &mut record.marks[index];
    mark.span.end();
    if answer["error"].is_string() {
        (mark.read, mark.is_muted) = (None, None);
    }
    // A restore may have lost the message.
    if answer["field"].is_string() && record.restores.is_empty() {
        record.violate("a valid request is accepted", answer);
    }
}

pub(super) async fn mark_by_http(world: &World, user: usize, mark: Mark) {
    let Some((index, body)) = begin(&mut world.record.borrow_mut(), user, None, mark) else {
        return;
    };
    let request = Request::new(
        "PUT",
        format!("users/{}/chats/{}", user_name(user), in_path(CHAT)),
    );
    if let Some(answer) = request
        .with(body)
        .accepting(&[400, 404])
        .attempt(world)
        .await
    {
        end(&mut world.record.borrow_mut(), index, &answer);
    }
}
