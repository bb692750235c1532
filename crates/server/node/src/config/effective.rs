//! Lists the effective settings and their origins, for `magpie check-config --print`.
//!
//! A value is hidden unless its type is listed here or its declaration has a `visibility`, so a new setting cannot leak a secret.

use std::fmt::Write as _;

use magpie_broker::ClientCertificate;
use magpie_config::{Setting, Visibility};
use serde_json::Value;

use super::cluster_wide::canonical;
use super::keys;
use super::layers::{self, Layers};
use super::{NodeConfig, Origin, Settings};

/// Types that cannot hold a secret. A path only names the file of one.
const PUBLIC_TYPES: &[&str] = &[
    "bool",
    "u8",
    "u16",
    "u32",
    "u64",
    "usize",
    "Duration",
    "ByteSize",
    "PathBuf",
    "SocketAddr",
];

/// Variables that hold a secret and are not settings.
const SECRET_VARIABLES: [&str; 2] = ["MAGPIE_CLUSTER_SECRET", "MAGPIE_API_TOKEN"];

const HIDDEN: &str = "<hidden>";

/// One line of TOML for each setting, with its origin in a comment. `config` was loaded from `layers`.
pub fn effective_settings(layers: &Layers, config: &NodeConfig) -> String {
    let (merged, _) = layers::merge(layers);
    let effective = keys::to_json(&with_derived(&merged.settings, config));
    let set = keys::to_json(&merged.settings);
    let mut text = String::new();
    for (path, key) in keys::paths(&merged.settings) {
        let value = keys::value_at(&effective, &path);
        let is_changed = value != keys::value_at(&set, &path);
        // Formatting a size rounds it to one decimal.
        let has_size = matches!(key.value_type, "ByteSize" | "RetentionRule");
        let value = value.map(|value| merged.written(&path).filter(|_| has_size).unwrap_or(value));
        let value = value.map(|value| match key.value_type {
            "Duration" => canonical(key.value_type, &value),
            _ => value,
        });
        let adjusted = if is_changed { ", adjusted" } else { "" };
        let origin = match merged.origin(&path) {
            Origin::Default if is_changed => "default, derived from other settings".to_owned(),
            Origin::Default => "default".to_owned(),
            Origin::File(file, line) => format!("file {}:{line}{adjusted}", file.display()),
            Origin::Variable(name) => format!("variable {name}{adjusted}"),
            Origin::Flag(name) => format!("flag --{name}{adjusted}"),
        };
        let _ = match value {
            Some(value) => writeln!(text, "{path} = {}  # {origin}", toml(&shown(key, value))),
            None => writeln!(text, "# {path} is not set  # {origin}"),
        };
    }
    for name in SECRET_VARIABLES {
        if layers.variables.iter().any(|(set, _)| set == name) {
            let _ = writeln!(text, "# {name} = {HIDDEN}  # variable {name}");
        }
    }
    text
}

/// The settings, with the values that the node derives from others or adjusts to them.
pub(super) fn with_derived(settings: &Settings, config: &NodeConfig) -> Settings {
    let (mut settings, cluster) = (settings.clone(), &config.cluster);
    settings.cluster_advertise = Some(cluster.cluster_advertise.clone());
    settings.session.publish_deadline = cluster.publish_deadline;
    settings.cluster.heartbeat = Some(cluster.heartbeat);
    settings.cluster.election_timeout = Some(cluster.election_timeout);
    settings.cluster.quorum_lost_after = Some(cluster.quorum_lost_after);
    settings.cluster.down_after = Some(cluster.down_after);
    settings.cluster.slow_after = Some(cluster.slow_after());
    let top = &settings.listener;
    for listener in settings.listeners.values_mut() {
        listener.allow_anonymous = listener.allows_anonymous(top);
        if listener.inherits_certificate() {
            listener.tls_cert.clone_from(&top.tls_cert);
            listener.tls_key.clone_from(&top.tls_key);
        }
        if listener.tls_client_ca.is_some() {
            listener
                .tls_client_cert
                .get_or_insert(ClientCertificate::Required);
        }
    }
    settings
}

/// `None` if neither the declaration nor the type decides.
fn visibility(key: &Setting) -> Option<Visibility> {
    let of_type = PUBLIC_TYPES
        .contains(&key.value_type)
        .then_some(Visibility::Public);
    key.visibility.or(of_type)
}

fn shown(key: &Setting, value: Value) -> Value {
    match (visibility(key), value) {
        (Some(Visibility::Public), value) => value,
        (Some(Visibility::Url), Value::String(url)) => without_credentials(&url).into(),
        _ => HIDDEN.into(),
    }
}

/// The scheme, host and port of a URL. Text without a scheme is the path of a file.
fn without_credentials(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return url.to_owned();
    };
    let (server, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // A password with an unescaped slash would pass for the host and port.
    if tail.contains('@') {
        return format!("{scheme}://{HIDDEN}");
    }
    let tail = match tail {
        "" | "/" => tail.to_owned(),
        _ => format!("/{HIDDEN}"),
    };
    match server.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://{HIDDEN}@{host}{tail}"),
        None => format!("{scheme}://{server}{tail}"),
    }
}

/// A value on one line. JSON writes strings, numbers and Booleans as TOML does.
fn toml(value: &Value) -> String {
    match value {
        Value::Array(elements) => {
            let elements: Vec<_> = elements.iter().map(toml).collect();
            format!("[{}]", elements.join(", "))
        }
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            let fields: Vec<_> = fields
                .map(|(name, value)| format!("{name} = {}", toml(value)))
                .collect();
            format!("{{ {} }}", fields.join(", "))
        }
        value => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn print(layers: &Layers) -> String {
        let config = NodeConfig::load(layers).unwrap_or_else(|problems| panic!("{problems}"));
        effective_settings(layers, &config)
    }

    fn variables(variables: &[(&str, &str)]) -> Vec<(String, String)> {
        let variables = variables.iter();
        variables
            .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
            .collect()
    }

    #[test]
    fn every_setting_is_known_as_public_or_secret() {
        let all = keys::known().chain(keys::of_section(keys::LISTENER));
        let unlisted = all.filter(|key| visibility(key).is_none());
        let unlisted: Vec<_> = unlisted.map(|key| key.path()).collect();
        assert!(
            unlisted.is_empty(),
            "declare the visibility of these settings: {unlisted:?}"
        );
    }

    #[test]
    fn text_without_a_visibility_is_hidden() {
        let mut key = keys::find("node_name").unwrap().clone();
        key.visibility = None;
        assert_eq!(shown(&key, "Bearer canary".into()), HIDDEN);
        assert_eq!(shown(&key, vec!["Authorization: canary"].into()), HIDDEN);
    }

    #[test]
    fn a_url_keeps_only_its_scheme_host_and_port() {
        for (url, expected) in [
            ("https://host:1/", "https://host:1/"),
            ("https://ann:canary@host", "https://<hidden>@host"),
            (
                "https://ann:can@ary@host/a",
                "https://<hidden>@host/<hidden>",
            ),
            ("https://ann:canary/1@host", "https://<hidden>"),
            ("https://host/hooks/canary", "https://host/<hidden>"),
            ("https://host?key=canary", "https://host/<hidden>"),
            ("/etc/magpie/keys.json", "/etc/magpie/keys.json"),
        ] {
            assert_eq!(without_credentials(url), expected);
        }
    }

    #[test]
    fn secrets_are_not_printed() {
        let text = print(&Layers {
            variables: variables(&[
                ("MAGPIE_CLUSTER_SECRET", "canary"),
                ("MAGPIE_API_TOKEN", "canary"),
                (
                    "MAGPIE_AUTH__HTTP_URL",
                    "http://ann:canary@127.0.0.1/canary?key=canary",
                ),
                ("MAGPIE_AUTH__JWKS", "http://127.0.0.1/keys?key=canary"),
            ]),
            ..Layers::default()
        });
        assert!(!text.contains("canary"), "{text}");
        assert_eq!(
            text.lines().filter(|it| it.contains(HIDDEN)).count(),
            4,
            "{text}"
        );
    }

    #[test]
    fn each_value_has_the_origin_that_won_and_can_be_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("magpie.toml");
        let content = "partitions = 2\nreplication_factor = 1\n[cluster]\npause_max = '1s'\ndown_after = '1s'\nretention = [{ filter = 'a/#', age = '1h' }]";
        std::fs::write(&file, content).unwrap();
        let layers = Layers {
            file: Some(file.clone()),
            variables: variables(&[
                ("MAGPIE_PARTITIONS", "3"),
                ("MAGPIE_NODE_NAME", "a"),
                ("MAGPIE_MAILBOX__BYTES_MAX", "1500000"),
            ]),
            ..Layers::default()
        };
        let text = print(&layers.with("node_name", "b"));
        for line in [
            "node_name = \"b\"  # flag --node-name",
            "partitions = 3  # variable MAGPIE_PARTITIONS",
            &format!("replication_factor = 1  # file {}:2", file.display()),
            &format!(
                "cluster.down_after = \"15s\"  # file {}:5, adjusted",
                file.display()
            ),
            "cluster.election_timeout = \"1s\"  # default, derived from other settings",
            "mailbox.bytes_max = 1500000  # variable MAGPIE_MAILBOX__BYTES_MAX",
            "log_level = \"info\"  # default",
            "# audit_log is not set  # default",
        ] {
            assert!(
                text.lines().any(|it| it == line),
                "{line} is not in\n{text}"
            );
        }
        std::fs::write(&file, &text).unwrap();
        let again = print(&Layers {
            file: Some(file),
            ..Layers::default()
        });
        let values = |text: &str| -> Vec<String> {
            let lines = text.lines();
            lines
                .map(|it| it.split_once("  # ").unwrap().0.to_owned())
                .collect()
        };
        assert_eq!(values(&again), values(&text));
    }
}
