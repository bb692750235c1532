//! Compares settings: between nodes, for those that must be equal, and with the files, for those that only a restart applies.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use magpie_cluster::{RetentionRule, SettingValues};
use magpie_config::Scope;
use serde_json::{Value, json};

use super::effective::with_derived;
use super::keys::{self, Key};
use super::layers::{self, Layers, Merged};
use super::{NodeConfig, Problem, cluster_wide};

/// The values that a node has read at its start or in a reload, and where it read them.
pub(crate) struct StartValues {
    pub(crate) layers: Layers,
    /// The cluster-wide settings that the layers set.
    pub(crate) votes: SettingValues,
    values: BTreeMap<String, (Key, Value)>,
}

impl StartValues {
    pub(super) fn new(layers: &Layers, merged: &Merged) -> Self {
        Self {
            layers: layers.clone(),
            votes: cluster_wide::votes(merged),
            values: values(merged),
        }
    }

    /// Reads the files again, if that is possible. Blocks.
    ///
    /// # Errors
    /// The problems that would prevent a start.
    pub(crate) fn read_again(&self) -> Result<Option<Self>, Vec<Problem>> {
        let mut files = self.layers.defaults.iter().chain(&self.layers.file);
        // A pipe cannot be read again.
        if files.any(|it| it.metadata().is_ok_and(|it| !it.is_file())) {
            return Ok(None);
        }
        let (merged, problems) = layers::merge(&self.layers);
        if !problems.is_empty() {
            return Err(problems);
        }
        Ok(Some(Self::new(&self.layers, &merged)))
    }

    /// The paths and keys of the settings that have another value in `other`. A listener may exist in only one of the two.
    pub(crate) fn differences(&self, other: &Self) -> BTreeMap<String, Key> {
        let value = |of: &Self, path: &str, key: Key| match of.values.get(path) {
            Some((_, value)) => value.clone(),
            None => keys::default(key).unwrap_or_default(),
        };
        let all = self.values.iter().chain(&other.values);
        let all = all.map(|(path, (key, _))| (path.clone(), *key));
        all.filter(|(path, key)| value(self, path, *key) != value(other, path, *key))
            .collect()
    }
}

/// The effective value of each setting that must be equal, as text that is the same however it was written. None of them is secret.
pub(super) fn shared(merged: &Merged, config: &NodeConfig) -> BTreeMap<String, String> {
    let effective = keys::to_json(&with_derived(&merged.settings, config));
    let is_checked = merged.settings.publish_check.url.is_some();
    let text = |key: Key| match (
        key.section,
        key.name,
        value(key, &key.path(), merged, &effective),
    ) {
        ("publish_check", ..) if !is_checked => "off".to_owned(),
        // Each node may have a service of its own.
        ("publish_check", "url", _) => "set".to_owned(),
        (.., Value::Array(elements)) => {
            let mut elements = Vec::from_iter(elements.iter().map(Value::to_string));
            elements.sort_unstable();
            elements.dedup();
            format!("[{}]", elements.join(", "))
        }
        (.., value) => value.to_string(),
    };
    let equal = keys::known().filter(|key| matches!(key.scope, Scope::Equal | Scope::ClusterWide));
    equal.map(|key| (key.path(), text(key))).collect()
}

fn values(merged: &Merged) -> BTreeMap<String, (Key, Value)> {
    let settings = keys::to_json(&merged.settings);
    let with_value = |(path, key): (String, Key)| {
        let value = value(key, &path, merged, &settings);
        (path, (key, value))
    };
    keys::paths(&merged.settings).map(with_value).collect()
}

/// Sizes become numbers, because formatting rounds them to one decimal.
fn value(key: Key, path: &str, merged: &Merged, settings: &Value) -> Value {
    match key.value_type {
        "ByteSize" => {
            let size = merged.written(path).map(serde_json::from_value::<ByteSize>);
            size.and_then(Result::ok).map(|it| it.as_u64()).into()
        }
        "RetentionRule" => {
            let rules = merged.settings.cluster.retention.iter();
            let exact = |it: &RetentionRule| json!({ "filter": it.filter, "age_s": it.age.map(|it| it.as_secs_f64()), "bytes": it.bytes.map(|it| it.as_u64()) });
            rules.map(exact).collect()
        }
        _ => keys::value_at(settings, path).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_the_meaning_of_a_value_is_compared() {
        let shared = |key, value| {
            NodeConfig::load(&Layers::default().with(key, value))
                .unwrap()
                .http
                .shared_settings
        };
        for (key, one, same, other) in [
            ("cluster.push_filters", "a/#,b", "b,a/#", "a/#"),
            (
                "cluster.retained_bytes_max",
                "1GiB",
                "1073741824",
                "1025MiB",
            ),
            ("cluster.erase_within", "1h", "60m", "61m"),
        ] {
            assert_eq!(shared(key, one), shared(key, same), "{key}");
            assert_ne!(shared(key, one)[key], shared(key, other)[key], "{key}");
        }
        assert_eq!(
            shared("cluster.heartbeat", "200ms"),
            shared("node_name", "other")
        );
    }
}
