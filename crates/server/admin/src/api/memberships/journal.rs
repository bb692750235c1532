//! Records each requested change of a membership in the audit log, so that an operator can repeat
//! those that a restore has undone. The entry precedes the proposal, because a request that fails
//! may still take effect.

use magpie_audit::Change;
use magpie_codec::TopicFilter;
use magpie_state::{MembershipCondition, MembershipRequest};
use serde_json::{Value, json};

use super::HistoryAccess;
use crate::access::Identity;

/// The details are a body for `POST /memberships`, without `data`.
pub(super) fn record(identity: &Identity, requests: &[MembershipRequest]) {
    let (add, remove): (Vec<_>, Vec<_>) =
        requests.iter().partition(|it| it.change.options.is_some());
    let [add, remove] = [add, remove].map(|it| Value::from_iter(it.into_iter().map(entry)));
    write(identity, json!({ "add": add, "remove": remove }));
}

pub(super) fn record_closing(identity: &Identity, group: &TopicFilter) {
    write(identity, json!({ "close": group.as_str() }));
}

fn entry(
    MembershipRequest {
        change, condition, ..
    }: &MembershipRequest,
) -> Value {
    let mut entry = json!({ "user": change.user.as_str(), "filter": change.filter.as_str() });
    let Some(options) = change.options else {
        return entry;
    };
    let (condition, kept) = match condition {
        MembershipCondition::Always => (None, None),
        MembershipCondition::Absent => (Some("absent"), None),
        MembershipCondition::Present(kept) => (Some("present"), Some(kept)),
    };
    for (name, value, is_left_out) in [
        (
            "publish",
            json!(options.may_publish),
            kept.is_some_and(|it| it.may_publish),
        ),
        (
            "qos",
            json!(options.qos as u8),
            kept.is_some_and(|it| it.qos),
        ),
        (
            "history",
            json!(HistoryAccess::from(options.history)),
            kept.is_some_and(|it| it.history),
        ),
        (
            "receipts",
            json!(options.receipts),
            kept.is_some_and(|it| it.receipts),
        ),
        ("if", json!(condition), condition.is_none()),
    ] {
        if !is_left_out {
            entry[name] = value;
        }
    }
    entry
}

fn write(identity: &Identity, details: Value) {
    if let Some(caller) = &identity.caller {
        caller.audit.change(&Change {
            action: "membership.request",
            target: "",
            remote: Some(caller.remote),
            key: identity.key_name(),
            outcome: "begun",
            details,
        });
    }
}
