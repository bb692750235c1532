//! The keys that can be set, with their documentation and their defaults.

use std::sync::LazyLock;

use magpie_auth::{AuthConfig, PublishCheckConfig, SsoConfig};
use magpie_broker::{
    HistoryConfig, ListenerConfig, MailboxConfig, NamedListener, SessionConfig, SysTopicsConfig,
    WebSocketConfig,
};
use magpie_cluster::ClusterSettings;
use magpie_config::{Section, Setting};
use serde_json::Value;

use super::Settings;

/// The declarations of all sections.
static KEYS: LazyLock<Vec<Setting>> = LazyLock::new(|| {
    let sections = [
        Settings::settings(),
        ListenerConfig::settings(),
        NamedListener::settings(),
        AuthConfig::settings(),
        PublishCheckConfig::settings(),
        SessionConfig::settings(),
        MailboxConfig::settings(),
        HistoryConfig::settings(),
        SysTopicsConfig::settings(),
        WebSocketConfig::settings(),
        ClusterSettings::settings(),
        magpie_admin::Limits::settings(),
        SsoConfig::settings(),
    ];
    sections.into_iter().flatten().collect()
});

/// The section of the keys that each named listener has. Only the path of a setting has the listener's real name.
pub(super) const LISTENER: &str = NamedListener::NAME;

/// One setting.
pub(crate) type Key = &'static Setting;

/// All keys except those of named listeners, in the order of the sections and of the source.
pub(crate) fn known() -> impl Iterator<Item = Key> {
    KEYS.iter().filter(|key| key.section != LISTENER)
}

/// The keys whose values the control group holds.
pub(super) fn cluster_wide() -> impl Iterator<Item = Key> {
    known().filter(|key| key.is_cluster_wide())
}

/// The keys of one section, which may be [`LISTENER`].
pub(super) fn of_section(section: &str) -> impl Iterator<Item = Key> {
    KEYS.iter().filter(move |key| key.section == section)
}

/// The path and the key of each setting, including those of the named listeners in `settings`.
pub(super) fn paths(settings: &Settings) -> impl Iterator<Item = (String, Key)> {
    let named = settings.listeners.keys().flat_map(|name| {
        of_section(LISTENER).map(move |key| (format!("listeners.{name}.{}", key.name), key))
    });
    known().map(|key| (key.path(), key)).chain(named)
}

/// Splits a path such as `listeners.devices.listen` into the listener's name and the rest.
pub(super) fn split_listener(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix("listeners.")?.split_once('.')
}

/// The environment variable of a setting. A hyphen in a listener's name becomes an underscore.
pub fn variable_of(path: &str) -> String {
    let name = path.replace('.', "__").replace('-', "_");
    format!("MAGPIE_{}", name.to_uppercase())
}

/// The names of the top-level keys, which are also flags.
pub fn top_keys() -> impl Iterator<Item = &'static str> {
    of_section("").map(|key| key.name)
}

/// The key with this path, if there is one.
pub(crate) fn find(path: &str) -> Option<Key> {
    match split_listener(path) {
        Some((_, name)) => of_section(LISTENER).find(|key| key.name == name),
        None => known().find(|key| key.path() == path),
    }
}

/// The path of a key in the cluster's validation, which leaves out the section `cluster`.
pub(crate) fn of_cluster(key: &str) -> String {
    find(&format!("cluster.{key}")).map_or_else(|| key.to_owned(), |it| it.path())
}

/// The known key that a mistyped one most likely meant.
pub(crate) fn similar(path: &str) -> Option<String> {
    let listener = split_listener(path).into_iter();
    let of_listener = listener.flat_map(|(name, _)| {
        of_section(LISTENER).map(move |key| format!("listeners.{name}.{}", key.name))
    });
    let distance = |known: &str| {
        if lacks_a_word(path, known) {
            1
        } else {
            strsim::damerau_levenshtein(known, path)
        }
    };
    known()
        .map(|key| key.path())
        .chain(of_listener)
        .map(|known| (distance(&known), known))
        .min()
        .filter(|(distance, _)| *distance <= 3)
        .map(|(_, known)| known)
        // The right name in the wrong section.
        .or_else(|| {
            let name = path.rsplit('.').next()?;
            known().find(|key| key.name == name).map(|key| key.path())
        })
}

/// Whether `path` is `known` without one of its inner words, as `tls_crl` is `tls_client_crl`.
fn lacks_a_word(path: &str, known: &str) -> bool {
    let words = Vec::from_iter(known.split('_'));
    let without = |at: usize| [&words[..at], &words[at + 1..]].concat().join("_");
    (1..words.len() - 1).any(|at| without(at) == path)
}

/// The default value of a key; `None` if it is unset by default.
pub(super) fn default(key: Key) -> Option<Value> {
    // Every command asks for each default while it builds its flags.
    static DEFAULTS: LazyLock<Value> = LazyLock::new(|| to_json(&Settings::default()));
    if key.section == LISTENER {
        let listener = serde_json::to_value(NamedListener::default()).ok()?;
        return value_at(&listener, key.name);
    }
    value_at(&DEFAULTS, &key.path())
}

/// The value at a path in the result of [`to_json`]; `None` if it is unset.
pub(super) fn value_at(settings: &Value, path: &str) -> Option<Value> {
    let value = path
        .split('.')
        .try_fold(settings, |table, name| table.get(name));
    value.filter(|value| !value.is_null()).cloned()
}

pub(super) fn to_json(settings: &Settings) -> Value {
    serde_json::to_value(settings).expect("the settings are strings, numbers and lists")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn fields(prefix: &str, table: &Value) -> BTreeSet<String> {
        let Some(table) = table.as_object() else {
            return BTreeSet::from([prefix.trim_start_matches('.').to_owned()]);
        };
        let of_field = |(name, value)| fields(&format!("{prefix}.{name}"), value);
        table.iter().flat_map(of_field).collect()
    }

    #[test]
    fn every_field_that_can_be_set_is_declared_and_no_other() {
        let mut settings = Settings::default();
        let listener = NamedListener::default();
        settings.listeners.insert("NAME".to_owned(), listener);
        let declared = BTreeSet::from_iter(KEYS.iter().map(Setting::path));
        assert_eq!(declared, fields("", &to_json(&settings)));
        for key in KEYS.iter() {
            assert!(!key.documentation.is_empty(), "{}", key.path());
            let can_warn = key.is_cluster_wide();
            assert!(key.risk.is_none() || can_warn, "{}", key.path());
        }
    }

    #[test]
    fn a_near_miss_is_recognised() {
        assert_eq!(similar("partitons").as_deref(), Some("partitions"));
        assert_eq!(
            similar("session.down_after").as_deref(),
            Some("cluster.down_after")
        );
        assert_eq!(similar("colour"), None);
    }
}
