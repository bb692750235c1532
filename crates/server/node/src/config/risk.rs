//! Finds the changes of cluster-wide settings that delete data. Other limits only refuse new data.

use std::cmp::Reverse;

use serde_json::Value;

use super::cluster_wide::{duration, size};

const JUMPS: &str = "after a jump of all clocks, messages expire and are published sooner, even if the clocks are wrong";
const QUEUED: &str = "queued messages beyond the new limit are deleted";
const RECORD: &str = "older erasures are deleted from the record, so a restore can undo them";
const REVOCATIONS: &str = "revocations of tokens end sooner, and each that ends refuses the older tokens of all users, also if the limit is raised again";
const SESSIONS: &str = "sessions are deleted sooner, with their queued messages";

/// The data that is lost if a setting changes like this.
pub(crate) fn loss(name: &str, from: &Value, to: &Value) -> Option<&'static str> {
    let age = |value| duration(value).filter(|it| !it.is_zero());
    let (is_lowered, loss) = match name {
        "cluster.message_hold_bytes" | "cluster.session_bytes_max" => {
            (size(to) < size(from), QUEUED)
        }
        "cluster.message_hold_age" => (is_stricter(age(to), age(from)), QUEUED),
        "auth.jwt_lifetime_max" => (is_stricter(age(to), age(from)), REVOCATIONS),
        "cluster.clock_hold" => (duration(to) < duration(from), JUMPS),
        "cluster.retention" => {
            let old = from.as_array()?;
            let is_new = |rule| !old.iter().any(|it| keeps_as_much(rule, it));
            (to.as_array()?.iter().any(is_new), QUEUED)
        }
        "cluster.erasure_record_age" => (duration(to) < duration(from), RECORD),
        "cluster.erasure_record_bytes" => (size(to) < size(from), RECORD),
        "session.session_expiry_max" => (duration(to) < duration(from), SESSIONS),
        _ => return None,
    };
    is_lowered.then_some(loss)
}

/// Decides between files that have never agreed: the value that deletes least, and then the most
/// frequent one.
pub(crate) fn safest(name: &str, votes: &[&Value]) -> Value {
    let best = votes.iter().copied().min_by_key(|value| {
        let losses = votes.iter().filter_map(|it| loss(name, it, value));
        let equal = votes.iter().filter(|it| *it == value);
        (losses.count(), Reverse(equal.count()))
    });
    best.cloned().unwrap_or_default()
}

fn keeps_as_much(rule: &Value, old: &Value) -> bool {
    rule["filter"] == old["filter"]
        && !is_stricter(duration(&rule["age"]), duration(&old["age"]))
        && !is_stricter(size(&rule["bytes"]), size(&old["bytes"]))
}

/// `None` means no limit.
fn is_stricter<T: Ord>(limit: Option<T>, old: Option<T>) -> bool {
    limit.is_some_and(|limit| old.is_none_or(|old| limit < old))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_value_that_deletes_least_beats_a_majority() {
        let rule = |age| json!([{"filter": "a/#", "age": age}]);
        for (name, strict, generous) in [
            ("cluster.message_hold_age", json!("1d"), json!("0s")),
            ("auth.jwt_lifetime_max", json!("1s"), json!("0s")),
            ("cluster.clock_hold", json!("0s"), json!("15m")),
            ("cluster.session_bytes_max", json!("9MiB"), json!("1GiB")),
            ("cluster.retention", rule("9h"), rule("1d")),
            ("cluster.retention", rule("1d"), json!([])),
        ] {
            assert_eq!(loss(name, &strict, &generous), None, "{name}");
            assert_eq!(
                safest(name, &[&strict, &strict, &generous]),
                generous,
                "{name}"
            );
        }
        assert_eq!(
            safest("cluster.keys_max", &[&json!(9), &json!(5), &json!(5)]),
            5
        );
    }
}
