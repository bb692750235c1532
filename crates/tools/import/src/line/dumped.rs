//! Recognizes the lines that a dump has written.
//!
//! A dump has no header, and a source's own ids can have the form of message ids. So a line counts
//! only if it also has the fields that every dump writes, and if all its ids belong to one cluster.

use magpie_codec::{IdScheme, MessageId};
use magpie_state::PARTITIONS_MAX;

use super::fields::{Fields, Value};
use crate::record::Link;

pub(super) fn is_message(fields: &Fields<'_>) -> bool {
    let mut targets = Link::ALL.iter().filter_map(|it| fields.peek(it.field()));
    has_all(fields, &["time_ms", "qos", "retain"])
        && (fields.peek("id").and_then(cluster_of))
            .is_some_and(|own| targets.all(|it| cluster_of(it) == Some(own)))
}

pub(super) fn is_membership(fields: &Fields<'_>) -> bool {
    let is_position =
        |it: Value<'_>| it.word().is_ok_and(|it| it == "0") || cluster_of(it).is_some();
    has_all(
        fields,
        &["publish", "qos", "history", "receipts", "joined_at_ms"],
    ) && fields.peek("joined").is_some_and(is_position)
}

fn has_all(fields: &Fields<'_>, names: &[&str]) -> bool {
    names.iter().all(|name| fields.peek(name).is_some())
}

fn cluster_of(id: Value<'_>) -> Option<IdScheme> {
    let (partition, _, scheme) = id.word().ok()?.parse::<MessageId>().ok()?.parts();
    (partition < PARTITIONS_MAX).then_some(scheme)
}
