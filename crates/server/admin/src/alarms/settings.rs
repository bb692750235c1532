//! Alarms about settings that must be equal on all nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use magpie_cluster::{Cluster, SharedSettings};
use serde_json::Value;

use super::nodes::list;
use super::{Alarm, Kind, Severity};

const VALUE_BYTES_MAX: usize = 200;

/// One alarm for each setting and value that differs from that of most nodes. A setting that a release lacks is compared among the others.
pub(crate) fn of_settings(nodes: &[(String, BTreeMap<String, String>)]) -> Vec<Alarm> {
    outliers(nodes, |key, (value, odd), (usual, most)| {
        let text = format!(
            "The setting {key} is {} on {}, but {} on {}: give all nodes the same value, and restart those that change",
            shortened(value),
            list(odd),
            shortened(usual),
            list(most)
        );
        Alarm::about_cluster(Kind::SettingsDiffer, Severity::Critical, text)
    })
}

/// A value, and the nodes that have it.
type Group<'a> = (&'a String, Vec<&'a String>);

/// Calls `alarm` with each key, a group whose value is not the most common one, and the largest group.
pub(super) fn outliers(
    nodes: &[(String, BTreeMap<String, String>)],
    alarm: impl Fn(&str, &Group<'_>, &Group<'_>) -> Alarm,
) -> Vec<Alarm> {
    let mut settings = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for (node, values) in nodes {
        for (key, value) in values {
            settings
                .entry(key)
                .or_default()
                .entry(value)
                .or_default()
                .push(node);
        }
    }
    let mut alarms = Vec::new();
    for (key, values) in settings {
        let mut values = Vec::from_iter(values);
        values.iter_mut().for_each(|it| it.1.sort_unstable());
        values.sort_by_key(|it| Reverse(it.1.len()));
        alarms.extend(values[1..].iter().map(|odd| alarm(key, odd, &values[0])));
    }
    alarms
}

/// One alarm for each value in the nodes' files that differs from the one in effect.
pub(crate) fn of_files(
    cluster: &Cluster,
    stored: &SharedSettings,
    key: &str,
    effective: &Value,
) -> Vec<Alarm> {
    let mut values = BTreeMap::<_, Vec<_>>::new();
    for (node, value) in stored
        .votes(key)
        .filter(|it| !it.1.is_null() && it.1 != effective)
    {
        values
            .entry(value.to_string())
            .or_default()
            .push(cluster.name_of(node));
    }
    let (severity, remedy) = if stored.overrides.contains_key(key) {
        (
            Severity::Warning,
            "which was set for the cluster: remove it from the files, or run magpie ctl settings unset",
        )
    } else {
        (
            Severity::Critical,
            "until the files agree: correct them and run magpie ctl reload, or run magpie ctl settings set",
        )
    };
    let effective = shortened(&effective.to_string());
    let alarm = |(value, mut nodes): (String, Vec<String>)| {
        nodes.sort_unstable();
        let value = shortened(&value);
        let nodes = list(&nodes);
        let text = format!(
            "The setting {key} is {value} in the configuration of {nodes}, but all nodes use {effective}, {remedy}"
        );
        Alarm::about_cluster(Kind::SettingNotInEffect, severity, text)
    };
    values.into_iter().map(alarm).collect()
}

/// Lets Prometheus compare the nodes. Releases may differ in their settings, so the label keeps their digests apart.
pub fn export_digest(settings: &BTreeMap<String, String>) {
    let digest = crc32fast::hash(serde_json::json!(settings).to_string().as_bytes());
    magpie_metrics::SHARED_SETTINGS_DIGEST
        .with(env!("CARGO_PKG_VERSION"))
        .set(digest);
}

fn shortened(value: &str) -> String {
    // Nodes exchange durations in the notation of `humantime`, which has months and years.
    if value.starts_with('"')
        && let Ok(duration) = humantime::parse_duration(value.trim_matches('"'))
    {
        return format!("\"{}\"", magpie_config::format_duration(duration));
    }
    match value.len() > VALUE_BYTES_MAX {
        true => format!(
            "{}...",
            &value[..value.floor_char_boundary(VALUE_BYTES_MAX)]
        ),
        false => value.to_owned(),
    }
}
