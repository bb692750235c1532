//! Converts the cluster-wide settings between the form that the control group stores and the
//! configuration of the cluster and the broker.

use std::collections::BTreeSet;
use std::time::Duration;

use bytesize::ByteSize;
use magpie_admin::SettingDefinition;
use magpie_cluster::{ClusterSettings, SettingValues};
use magpie_config::{Problem, Scope};
use magpie_task::Live;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::keys::{self, Key};
use super::layers::{self, Merged};
use super::{Settings, bounds};

pub(crate) const CHECK_FILTERS: &str = "publish_check.filters";

const SIZE_UNITS: [(&str, u128); 4] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];
const SECOND_NS: u128 = 1_000_000_000;
const TIME_UNITS: [(&str, u128); 6] = [
    ("ns", 1),
    ("ms", SECOND_NS / 1000),
    ("s", SECOND_NS),
    ("m", 60 * SECOND_NS),
    ("h", 3600 * SECOND_NS),
    ("d", 86_400 * SECOND_NS),
];

/// All cluster-wide settings, by name.
pub(crate) fn definitions() -> Vec<SettingDefinition> {
    let define = |key: Key| SettingDefinition {
        name: key.path(),
        default: canonical(key.value_type, &keys::default(key).unwrap_or_default()),
        description: &key.documentation,
    };
    let mut all = Vec::from_iter(keys::cluster_wide().map(define));
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// The cluster-wide settings that a node's layers set.
pub(super) fn votes(merged: &Merged) -> SettingValues {
    let set = keys::cluster_wide().filter(|key| !merged.is_default(&key.path()));
    let vote = |key: Key| {
        Some((
            key.path(),
            canonical(key.value_type, &merged.written(&key.path())?),
        ))
    };
    set.filter_map(vote).collect()
}

/// The canonical form of an operator's value, or why the setting cannot have it.
pub(crate) fn parse(name: &str, value: &Value) -> Result<Value, String> {
    let key = find(name)?;
    Ok(canonical(key.value_type, &layers::typed_json(key, value)?))
}

/// A stored value within the bounds of its type. It may come from a backup, or from the file of a
/// node of an earlier release.
pub(crate) fn safe(name: &str, stored: &Value) -> Value {
    match keys::find(name) {
        Some(key) => bounds::lowered(key, canonical(key.value_type, stored)),
        None => stored.clone(),
    }
}

/// Checks the type and the range of a stored value, whatever the other settings are.
pub(crate) fn check_alone(name: &str, value: &Value) -> Result<(), String> {
    let mut values =
        SettingValues::from_iter(definitions().into_iter().map(|it| (it.name, it.default)));
    // With this value and the longest deadline, no range depends on another setting.
    values.insert("cluster.erase_within".to_owned(), json!("1s"));
    values.insert(name.to_owned(), value.clone());
    let problem = problems(&values, Duration::MAX).into_iter().next();
    problem.map_or(Ok(()), |it| Err(it.what))
}

/// The cluster-wide setting of this name, or what to do instead.
pub(crate) fn find(name: &str) -> Result<Key, String> {
    let Some(key) = keys::find(name) else {
        let advice = match keys::similar(name) {
            Some(similar) => format!("did you mean {similar}?"),
            None => "see magpie ctl settings list".to_owned(),
        };
        return Err(format!("there is no such setting; {advice}"));
    };
    let then = match key.scope {
        Scope::ClusterWide => return Ok(key),
        Scope::Fixed if name == "replication_factor" => {
            return Err("is changed with magpie ctl replication-factor".to_owned());
        }
        Scope::Fixed => return Err("is fixed when the cluster forms".to_owned()),
        Scope::Reloaded => "run magpie ctl reload",
        Scope::Local | Scope::Equal => "restart it",
    };
    Err(format!(
        "is not cluster-wide: change it in the file of each node, and {then}"
    ))
}

/// Replaces the cluster-wide part of a node's configuration. `values` has every such setting.
pub(crate) fn apply(
    values: &SettingValues,
    cluster: &mut ClusterSettings,
    broker: &mut magpie_broker::Config,
) -> Result<(), serde_json::Error> {
    let mut sections = json!({ "cluster": cluster });
    for key in keys::cluster_wide() {
        sections[key.section][key.name] = values[&key.path()].clone();
    }
    let settings: Settings = serde_json::from_value(sections)?;
    *cluster = settings.of_cluster();
    broker.copy_scope(&settings.of_broker(), Scope::ClusterWide);
    Ok(())
}

/// Validates the values together, as a start does.
pub(crate) fn problems(values: &SettingValues, publish_deadline: Duration) -> Vec<Problem> {
    let mut settings = ClusterSettings::default();
    let mut broker = magpie_broker::Config::default();
    if let Err(error) = apply(values, &mut settings, &mut broker) {
        return vec![Problem::new("set", error.to_string())];
    }
    let cluster = magpie_cluster::Config {
        settings: Live::new(settings),
        publish_deadline,
        ..Default::default()
    };
    let problems = cluster.problems().into_iter();
    let problems = problems.map(|it| Problem::new(keys::of_cluster(it.key), it.problem));
    problems
        .chain(broker.out_of_bounds())
        .chain(broker.publish_check.filter_problems())
        .collect()
}

/// Writes a valid value exactly, and in the same way however it was spelled.
pub(super) fn canonical(value_type: &str, value: &Value) -> Value {
    let converted = match value_type {
        "ByteSize" => size(value).map(|it| in_largest_unit(it.into(), &SIZE_UNITS, "0B")),
        "Duration" => duration(value).map(canonical_duration),
        "String" => magpie_config::list(value)
            .ok()
            .map(|it| json!(BTreeSet::<String>::from_iter(it))),
        "RetentionRule" => value.as_array().map(|rules| {
            let mut rules = Vec::from_iter(rules.iter().map(canonical_rule));
            rules.sort_by_cached_key(Value::to_string);
            rules.dedup();
            rules.into()
        }),
        _ => None,
    };
    converted.unwrap_or_else(|| value.clone())
}

fn canonical_duration(duration: Duration) -> Value {
    let text = in_largest_unit(duration.as_nanos(), &TIME_UNITS, "0s");
    match humantime::parse_duration(text.as_str().unwrap_or_default()) {
        Ok(_) => text,
        // The number has more than 64 bits.
        Err(_) => magpie_config::format_duration(duration).into(),
    }
}

fn canonical_rule(rule: &Value) -> Value {
    let mut result = json!({ "filter": rule["filter"] });
    for (field, value_type) in [("age", "Duration"), ("bytes", "ByteSize")] {
        if !rule[field].is_null() {
            result[field] = canonical(value_type, &rule[field]);
        }
    }
    result
}

fn in_largest_unit(amount: u128, units: &[(&str, u128)], zero: &str) -> Value {
    match units
        .iter()
        .rfind(|(_, unit)| amount > 0 && amount.is_multiple_of(*unit))
    {
        Some((name, unit)) => format!("{}{name}", amount / unit).into(),
        None => zero.into(),
    }
}

pub(super) fn size(value: &Value) -> Option<u64> {
    Some(ByteSize::deserialize(value).ok()?.as_u64())
}

pub(super) fn duration(value: &Value) -> Option<Duration> {
    let text = value.as_str().filter(|it| bounds::is_parsable(it))?;
    // A stored value may have a number of more than 64 bits.
    let oversized = || {
        let (unit, length) = TIME_UNITS[..2].iter().find(|it| text.ends_with(it.0))?;
        let count: u128 = text.strip_suffix(unit)?.parse().ok()?;
        let ns = count.checked_mul(*length)?;
        let seconds = u64::try_from(ns / SECOND_NS).ok()?;
        Some(Duration::new(seconds, (ns % SECOND_NS) as u32))
    };
    humantime::parse_duration(text).ok().or_else(oversized)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn every_cluster_wide_setting_reaches_the_configuration() {
        let defaults =
            SettingValues::from_iter(definitions().into_iter().map(|it| (it.name, it.default)));
        let configured = |values: &SettingValues| {
            let mut config = <(ClusterSettings, magpie_broker::Config)>::default();
            apply(values, &mut config.0, &mut config.1).unwrap();
            config
        };
        assert_eq!(configured(&defaults), Default::default());
        for key in keys::cluster_wide() {
            let other = match key.value_type {
                "bool" => "true",
                "Duration" => "7s",
                "String" | "OnFailure" => "allow",
                "RetentionRule" => r#"[{"filter": "a", "age": "7s"}]"#,
                _ => "7",
            };
            let mut values = defaults.clone();
            values.insert(key.path(), parse(&key.path(), &other.into()).unwrap());
            assert_ne!(configured(&values), Default::default(), "{}", key.path());
        }
    }
}
