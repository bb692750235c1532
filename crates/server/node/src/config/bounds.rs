//! The bounds that hold for all settings of a type, wherever a value comes from (ADR 57). The
//! sections check the narrower ranges of their own settings.

use std::time::Duration;

use serde_json::Value;

use super::cluster_wide::duration;
use super::keys::Key;

/// No clock overflows if this is added to it, even several times.
const DURATION_MAX: Duration = Duration::from_secs(1000 * 366 * 86_400);
/// Every change of a cluster-wide setting commits all values.
const VALUE_BYTES_MAX: usize = 64 << 10;
const TOO_LONG: &str = "must be at most 1000years";

/// Checks a value before it is parsed, because `humantime` panics for some sums near 2^64 seconds.
pub(super) fn check_parsable(key: Key, mut value: Value) -> Result<(), String> {
    let texts = durations(key, &mut value).into_iter();
    if texts.filter_map(|it| it.as_str()).all(is_parsable) {
        return Ok(());
    }
    Err(TOO_LONG.to_owned())
}

/// Whether the terms of a duration, such as `1h` and `30m`, add up to far less than 2^64 seconds.
pub(super) fn is_parsable(text: &str) -> bool {
    let continues = |one: &u8, next: &u8| !one.is_ascii_alphabetic() || next.is_ascii_alphabetic();
    let terms: Vec<_> = text.as_bytes().chunk_by(continues).collect();
    let parse = |term: &&[u8]| humantime::parse_duration(str::from_utf8(term).ok()?).ok();
    let sum = terms
        .iter()
        .filter_map(parse)
        .fold(Duration::ZERO, Duration::saturating_add);
    terms.len() < 2 || sum < Duration::MAX / 2
}

/// Checks a value that has the type of its setting.
pub(super) fn check(key: Key, value: &Value) -> Result<(), String> {
    if longest(key, value) > DURATION_MAX {
        return Err(TOO_LONG.to_owned());
    }
    if key.is_cluster_wide() && value.to_string().len() > VALUE_BYTES_MAX {
        return Err("must be shorter than 64KiB".to_owned());
    }
    Ok(())
}

/// Lowers the stored durations that are too long. They mean "never", so a default could delete data.
pub(super) fn lowered(key: Key, mut value: Value) -> Value {
    for it in durations(key, &mut value) {
        if duration(it) > Some(DURATION_MAX) {
            *it = magpie_config::format_duration(DURATION_MAX).into();
        }
    }
    value
}

fn longest(key: Key, value: &Value) -> Duration {
    let mut value = value.clone();
    let all = durations(key, &mut value).into_iter();
    all.filter_map(|it| duration(it)).max().unwrap_or_default()
}

fn durations(key: Key, value: &mut Value) -> Vec<&mut Value> {
    match (key.value_type, value) {
        ("Duration", value) => vec![value],
        ("RetentionRule", Value::Array(rules)) => {
            Vec::from_iter(rules.iter_mut().filter_map(|rule| rule.get_mut("age")))
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
