//! Compares settings: between nodes, for those that must be equal, and with the files, for those that only a restart applies.
//!
//! Each setting is in `EQUAL` or in `OWN`, and a test names any that is not.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use magpie_cluster::{RetentionRule, SettingValues};
use serde_json::{Value, json};

use super::effective::with_derived;
use super::keys::{self, Key};
use super::layers::{self, Layers, Merged};
use super::{NodeConfig, Problem, cluster_wide};

/// By section, the settings that must be equal on all nodes. Whichever node leads a partition applies its value to all clients, or a client
/// could escape it by choosing another node.
const EQUAL: &[(&str, &str)] = &[
    (
        "auth",
        "bind_client_ids certificate_client_id jwt_lifetime_max",
    ),
    ("session", "session_expiry_max"),
    ("publish_check", "url filters on_failure"),
    ("history", "expire_within erase_old_within"),
    (
        "cluster",
        "pause_max heartbeat election_timeout quorum_lost_after down_after will_wait log_retain_bytes log_retain message_hold_bytes \
        message_hold_age erase_within erasure_record_age erasure_record_bytes retention sessions_max user_sessions_max \
        memberships_max user_memberships_max retained_max retained_bytes_max events connection_events push_filters member_push_filters chats chat_presence delayed \
        delay_max delayed_max delayed_bytes_max user_delayed_max user_delayed_bytes_max push_interval push_delay push_payload_bytes \
        keys_max outbox_bytes_max session_bytes_max share_window route_linger membership_routes_max clock_hold",
    ),
];

/// Those of [`EQUAL`] that stay in files: a node needs the timing before it can reach the control
/// group, and sends a secret to the URL. The cluster holds the others.
const IN_FILES: &[(&str, &str)] = &[
    ("publish_check", "url"),
    (
        "cluster",
        "pause_max heartbeat election_timeout quorum_lost_after down_after",
    ),
];

/// A node's own settings that a reload applies. `magpie_broker::Config::copy_rates` copies the rates.
const RELOADED: &[(&str, &str)] = &[
    (
        "",
        "log_level max_connect_rate max_connect_rate_per_address",
    ),
    (
        "session",
        "publish_rate publish_bytes_rate publish_bytes_count publish_rate_policy mqtt3_over_limit",
    ),
    ("history", "requests_per_second"),
];

/// The settings that concern only a node and its own connections, or that the cluster stores when it forms.
#[cfg(test)]
const OWN: &[(&str, &str)] = &[
    (
        "",
        "data_dir node_name zone cluster_listen cluster_advertise seeds cluster_id cluster_secret_file second_cluster_secret_file \
        cluster_tls_cert cluster_tls_key cluster_tls_ca cluster_tls_mode http_listen api_token_file second_api_token_file \
        watch_secrets direct_filters partitions replication_factor memory_max audit_log log_format log_level mqtt_listen mqtt_plain_listen \
        mqtts_listen ws_listen wss_listen https_listen tls_cert tls_key tls_client_ca tls_client_cert tls_ticket_sharing \
        tls_client_crl tls_alpn tls_record_size proxy_protocol allow_anonymous tcp_keepalive max_connections max_half_open max_half_open_per_address max_connect_rate \
        max_connect_rate_per_address",
    ),
    (
        "auth",
        "order password_memory password_sharing certificate_name jwt_secret_file second_jwt_secret_file jwt_public_key_file jwks \
        jwt_issuer jwt_audience jwt_username_claim jwt_client_id_claim jwt_acl_claim jwt_subscriptions_claim jwt_limits_claim \
        jwt_superuser_claim jwt_require_expiry jwt_leeway http_url http_token_file http_timeout http_concurrency http_cache ca_file",
    ),
    (
        "session",
        "connect_timeout publish_deadline keep_alive_max receive_maximum enforce_receive_maximum inflight_max adaptive_inflight \
        max_packet_size max_connect_size max_subscriptions_per_client publish_rate publish_bytes_rate publish_rate_policy \
        publish_bytes_count copy_per_subscription_id topic_levels mqtt3_over_limit check_payload_format server_reference response_information",
    ),
    ("cluster", "slow_after log_hold qos0_buffer_bytes"),
    ("mailbox", "bytes_max"),
    ("publish_check", "token_file ca_file timeout concurrency"),
    (
        "history",
        "requests_per_second pending_requests answer_size concurrent_reads replays_per_client concurrent_replay_reads verify_every \
        verify_rate open_files index_memory copy_rate",
    ),
    ("sys_topics", "interval"),
    ("websocket", "path origins trusted_proxies"),
    ("http", "max_connections trusted_proxies"),
];

/// The values that a node has read at its start or in a reload, and where it read them.
pub(crate) struct StartValues {
    pub(crate) layers: Layers,
    /// The cluster-wide settings that the layers set.
    pub(crate) votes: SettingValues,
    values: BTreeMap<String, (Key, Value)>,
}

impl Key {
    /// Whether nodes whose values differ raise an alarm.
    pub(crate) fn must_be_equal(&self) -> bool {
        is_listed(EQUAL, self)
    }

    /// Whether the control group holds its value.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        self.must_be_equal() && !is_listed(IN_FILES, self)
    }

    /// Whether the cluster stores it when it forms.
    pub(crate) fn is_fixed(&self) -> bool {
        is_listed(
            &[("", "direct_filters partitions replication_factor")],
            self,
        )
    }

    /// Whether a reload applies it to one node.
    pub(crate) fn is_reloaded(&self) -> bool {
        is_listed(RELOADED, self)
    }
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
            None => key.default().unwrap_or_default(),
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
    let equal = keys::known().filter(Key::must_be_equal);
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

fn is_listed(list: &[(&str, &str)], key: &Key) -> bool {
    let mut sections = list.iter().filter(|it| it.0 == key.section);
    sections.any(|it| it.1.split_whitespace().any(|name| name == key.name))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn every_setting_says_whether_it_must_be_equal() {
        let undecided = keys::known().filter(|key| is_listed(EQUAL, key) == is_listed(OWN, key));
        let undecided = Vec::from_iter(undecided.map(|key| key.path()));
        assert!(
            undecided.is_empty(),
            "add these to EQUAL or to OWN in comparison.rs: {undecided:?}"
        );
        let listed = EQUAL
            .iter()
            .chain(OWN)
            .flat_map(|it| it.1.split_whitespace());
        assert_eq!(
            listed.count(),
            keys::known().count(),
            "a listed setting does not exist"
        );
    }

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
