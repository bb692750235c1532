//! The lines of a dump. They are the objects of the other routes, except where an import has to
//! translate an id.

use magpie_broker::history::PageMessage;
use magpie_cluster::Cluster;
use magpie_codec::{
    AmendmentKind, ERASED_PROPERTY, ID_PROPERTY, MessageId, QUIET_PROPERTY, TIME_PROPERTY,
};
use magpie_state::{HistoryRule, LogMessage, PartitionId, Position, TopicMembership, partition_of};
use serde::Serialize;
use serde_json::{Value, json};

use crate::api::history_rules::limits_of;
use crate::api::memberships::Membership;

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(super) enum Line {
    Rule(Value),
    Membership(Value),
    Message(Value),
}

impl Line {
    pub(super) fn of_rule(rule: &HistoryRule) -> Self {
        let mut line = limits_of(rule);
        line["filter"] = json!(rule.filter.as_str());
        Self::Rule(line)
    }

    pub(super) fn of_membership(cluster: &Cluster, membership: &TopicMembership) -> Self {
        let TopicMembership {
            filter,
            marker,
            options,
            ..
        } = membership;
        let mut line = object_without("since", &Membership::new(cluster, membership));
        if !filter.is_exact() {
            return Self::Membership(line);
        }
        let partition = partition_of(filter.as_str(), cluster.partitions());
        let id = |position| match position {
            Position::START => json!("0"),
            position => json!(id_of(cluster, partition, position)),
        };
        line["joined"] = id(membership.joined());
        for (field, position) in [("read", marker.read), ("cleared", marker.cleared)] {
            if position > Position::START {
                line[field] = id(position);
            }
        }
        // By default, an import would show a private marker to the other members.
        let implied = if options.receipts {
            marker.read
        } else {
            Position::START
        };
        if membership.read_receipt() != implied {
            line["receipt"] = id(membership.read_receipt());
        }
        if let Some(delivered) = marker.delivered_upto() {
            line["delivered"] = id(delivered);
        }
        if marker.muted_until_ms > 0 {
            line["muted_until_ms"] = json!(marker.muted_until_ms);
        }
        Self::Membership(line)
    }

    pub(super) fn of_message(
        cluster: &Cluster,
        partition: PartitionId,
        stored: &LogMessage,
    ) -> Self {
        let mut message = PageMessage::new(id_of(cluster, partition, stored.position), stored);
        message.user_properties.retain(|it| !is_reserved(&it.0));
        let reference = take_reference(&mut message, |id| {
            cluster.position_of(id, Some(partition)).is_ok()
        });
        let mut line = object_without("published_ms", &message);
        line["topic"] = json!(stored.message.topic.as_str());
        line["time_ms"] = json!(stored.published_ms);
        if let Some((field, id)) = reference {
            line[field] = json!(id);
        }
        Self::Message(line)
    }
}

/// Whether receivers trust this user property. An import accepts none of these.
fn is_reserved(name: &str) -> bool {
    AmendmentKind::of_property(name).is_some()
        || [ID_PROPERTY, TIME_PROPERTY, ERASED_PROPERTY].contains(&name)
}

/// Removes the user property of a reply, a reaction or an event, and returns its field and id. It
/// stays if it holds an application's own id, or if the message already refers to another.
fn take_reference(
    message: &mut PageMessage,
    is_ours: impl Fn(MessageId) -> bool,
) -> Option<(&'static str, String)> {
    if message.edits.is_some() || message.deletes.is_some() {
        return None;
    }
    let pairs = &mut message.user_properties;
    let is_quiet = pairs.iter().any(|it| it.0 == QUIET_PROPERTY);
    let (at, field) = pairs.iter().enumerate().find_map(|(at, (name, value))| {
        let field = match name.as_str() {
            "replies-to" => "replies_to",
            "reacts-to" if is_quiet => "reacts_to",
            "event-target" => "event_target",
            _ => return None,
        };
        value.parse().is_ok_and(&is_ours).then_some((at, field))
    })?;
    Some((field, pairs.remove(at).1))
}

fn id_of(cluster: &Cluster, partition: PartitionId, position: Position) -> String {
    MessageId::new(partition.0, position.0, cluster.id_scheme()).to_string()
}

fn object_without(field: &str, object: &impl Serialize) -> Value {
    let mut object = json!(object);
    if let Some(fields) = object.as_object_mut() {
        fields.remove(field);
    }
    object
}
