//! Finds the changes of cluster-wide settings that delete data. Other limits only refuse new data.

use std::cmp::Reverse;

use magpie_config::Risk;
use serde_json::Value;

use super::cluster_wide::{duration, size};
use super::keys;

/// The data that is lost if a setting changes like this.
pub(crate) fn loss(name: &str, from: &Value, to: &Value) -> Option<&'static str> {
    let key = keys::find(name)?;
    let amount = |value: &Value| match key.value_type {
        "Duration" => duration(value).map(|it| it.as_nanos()),
        _ => size(value).map(u128::from),
    };
    let limit = |value| amount(value).filter(|it| *it > 0);
    match key.risk? {
        Risk::Lowering(loss) if key.value_type == "RetentionRule" => {
            let old = from.as_array()?;
            let is_new = |rule| !old.iter().any(|it| keeps_as_much(rule, it));
            to.as_array()?.iter().any(is_new).then_some(loss)
        }
        Risk::Lowering(loss) => (amount(to) < amount(from)).then_some(loss),
        Risk::Limiting(loss) => is_stricter(limit(to), limit(from)).then_some(loss),
    }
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
