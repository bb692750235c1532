//! Merges defaults, file, environment and flags. Each layer overrides the ones before it, key by key.

use std::path::PathBuf;

use figment::Figment;
use figment::providers::Serialized;
use figment::value::Value;
use magpie_broker::NamedListener;
use magpie_config::confusable;

use super::entry::Entry;
use super::keys::{self, Key};
use super::problem::{Origin, Problem};
use super::{Settings, bounds, toml_file};

/// Variables with our prefix that are not keys, and are read elsewhere.
const OTHER_VARIABLES: [&str; 5] = [
    "MAGPIE_CONFIG",
    "MAGPIE_DEFAULTS",
    // The commit for the build; it may still be set at run time.
    "MAGPIE_COMMIT",
    "MAGPIE_CLUSTER_SECRET",
    "MAGPIE_API_TOKEN",
];

/// Where settings come from.
#[derive(Debug, Clone, Default)]
pub struct Layers {
    /// A file with the defaults of an image or a package. The configuration file overrides it.
    pub defaults: Option<PathBuf>,
    /// The configuration file, if one was named.
    pub file: Option<PathBuf>,
    /// Names and values of environment variables.
    pub variables: Vec<(String, String)>,
    /// Keys and values from the command line.
    pub flags: Vec<(String, String)>,
}

/// The merged settings, and where each was set.
#[derive(Debug)]
pub(crate) struct Merged {
    pub(crate) settings: Settings,
    /// The values as they were written.
    figment: Figment,
    /// The keys that were set, lowest layer first.
    entries: Vec<(String, Origin)>,
}

/// Merges the layers. Also returns every unknown key and malformed value with its origin; the settings leave these out.
pub(crate) fn merge(layers: &Layers) -> (Merged, Vec<Problem>) {
    let mut problems = Vec::new();
    let mut entries = Vec::new();
    for path in layers.defaults.iter().chain(&layers.file) {
        entries.extend(toml_file::read(path, &mut problems));
    }
    let variables = layers.variables.iter().filter_map(variable);
    let variables = Vec::from_iter(variables.map(|it| with_listener_of(&entries, it)));
    entries.extend(variables);
    entries.extend(layers.flags.iter().map(|(key, text)| Entry {
        origin: Origin::Flag(key.replace('_', "-")),
        key: key.clone(),
        candidates: interpretations(text),
    }));

    let defaults = Figment::from(Serialized::defaults(Settings::default()));
    let mut figment = defaults.clone();
    let mut accepted = Vec::new();
    for entry in entries {
        match value_of_layer(&defaults, &entry) {
            Ok(value) => {
                figment = figment.merge(Serialized::default(&entry.key, value));
                accepted.push((entry.key, entry.origin));
            }
            Err(what) => problems.push(Problem {
                origin: entry.origin,
                key: entry.key,
                what,
            }),
        }
    }
    let settings = figment
        .extract()
        .expect("each value was tried, and no two depend on each other");
    (
        Merged {
            settings,
            figment,
            entries: accepted,
        },
        problems,
    )
}

impl Layers {
    /// Sets a key in the top layer, like a flag. A key in a section is written `section.name`.
    #[must_use]
    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.flags.push((key.to_owned(), value.to_owned()));
        self
    }

    /// The address of the HTTP server under these settings. Invalid settings are ignored.
    pub fn http_listen(&self) -> String {
        merge(self).0.settings.http_listen.to_string()
    }
}

impl Merged {
    /// Whether no layer sets this key.
    pub(crate) fn is_default(&self, key: &str) -> bool {
        debug_assert!(keys::find(key).is_some(), "{key} is not a setting");
        self.entries.iter().all(|(set, _)| set != key)
    }

    /// The value of this key as it was written, or as its default is.
    pub(crate) fn written(&self, key: &str) -> Option<serde_json::Value> {
        self.figment.extract_inner(key).ok()
    }

    /// The highest layer that sets this key.
    pub(crate) fn origin(&self, key: &str) -> Origin {
        let set = self.entries.iter().rev().find(|(set, _)| set == key);
        set.map_or(Origin::Default, |(_, origin)| origin.clone())
    }

    /// Makes a problem that says where the key was set.
    pub(crate) fn locate(&self, key: &str, what: impl Into<String>) -> Problem {
        Problem {
            origin: self.origin(key),
            key: key.to_owned(),
            what: what.into(),
        }
    }
}

/// The checked value of an entry.
fn value_of_layer(defaults: &Figment, entry: &Entry) -> Result<serde_json::Value, String> {
    let key = keys::find(&entry.key).ok_or_else(|| explain_unknown(entry))?;
    if let Some((name, _)) = keys::split_listener(&entry.key) {
        NamedListener::check_name(name)?;
    }
    let value = typed_value(defaults, key, entry)?;
    bounds::check(key, &value)?;
    Ok(value)
}

fn explain_unknown(entry: &Entry) -> String {
    let name = entry.key.rsplit('.').next().unwrap_or_default();
    let is_misplaced = matches!(entry.origin, Origin::File(..)) && keys::find(name).is_some();
    let lacks_listener = entry.key.split('.').next() == Some("listeners")
        && keys::split_listener(&entry.key).is_none();
    let advice = if lacks_listener {
        "each listener needs a name, as in [listeners.devices] or MAGPIE_LISTENERS__DEVICES__LISTEN"
            .to_owned()
    } else if is_misplaced {
        format!("{name} belongs to no section, so move it above the first [section] of the file")
    } else if matches!(name, "cluster_secret" | "api_token") {
        format!("put the secret into a file of its own, and name that file in {name}_file")
    } else if let Some(similar) = keys::similar(&entry.key) {
        format!("did you mean {similar}?")
    } else {
        return "there is no such key".to_owned();
    };
    format!("there is no such key; {advice}")
}

/// The interpretation of `entry` that has its key's type. Each entry is tried alone, so that one mistake does not hide the next.
fn typed_value(defaults: &Figment, key: Key, entry: &Entry) -> Result<serde_json::Value, String> {
    let mut first_error = None;
    for value in &entry.candidates {
        let json = serde_json::to_value(value).map_err(|error| error.to_string())?;
        bounds::check_parsable(key, json.clone())?;
        let alone = defaults
            .clone()
            .merge(Serialized::default(&entry.key, value));
        match alone.extract::<Settings>() {
            Ok(_) => return Ok(json),
            Err(error) if is_keyword(&error) && json != lower_case(&json) => {
                let lowered = Entry {
                    key: entry.key.clone(),
                    candidates: Vec::from_iter(Value::serialize(lower_case(&json))),
                    origin: entry.origin.clone(),
                };
                return typed_value(defaults, key, &lowered);
            }
            // The first interpretation is the most likely one, so its error is reported.
            Err(error) => drop(first_error.get_or_insert_with(|| explain(value, &error))),
        }
    }
    Err(first_error.unwrap_or_else(|| "the number is too large".to_owned()))
}

/// Whether the error is about a keyword, which may have any letter case.
const fn is_keyword(error: &figment::Error) -> bool {
    matches!(error.kind, figment::error::Kind::UnknownVariant(..))
}

fn lower_case(json: &serde_json::Value) -> serde_json::Value {
    match json {
        serde_json::Value::String(text) => text.to_ascii_lowercase().into(),
        serde_json::Value::Array(items) => items.iter().map(lower_case).collect(),
        other => other.clone(),
    }
}

/// Checks the type and the bounds of a value from the HTTP API. Text is read as JSON, or as that of a variable.
pub(super) fn typed_json(key: Key, value: &serde_json::Value) -> Result<serde_json::Value, String> {
    let candidates = match value.as_str() {
        Some(text) => serde_json::from_str(text)
            .into_iter()
            .chain(interpretations(text))
            .collect(),
        None => Vec::from_iter(Value::serialize(value)),
    };
    let entry = Entry {
        key: key.path(),
        candidates,
        origin: Origin::Default,
    };
    let defaults = Figment::from(Serialized::defaults(Settings::default()));
    let value = typed_value(&defaults, key, &entry)?;
    bounds::check(key, &value)?;
    Ok(value)
}

/// The key that an environment variable sets, even if there is no such key; `None` if the variable is not a setting.
pub fn key_of_variable(name: &str, text: &str) -> Option<String> {
    let entry = variable(&(name.to_owned(), text.to_owned()))?;
    Some(entry.key)
}

/// Turns an environment variable into an entry; `None` if it is not a setting.
fn variable((name, text): &(String, String)) -> Option<Entry> {
    let path = name.strip_prefix("MAGPIE_")?;
    if OTHER_VARIABLES.contains(&name.as_str()) {
        return None;
    }
    let known = keys::known().find(|key| keys::variable_of(&key.path()) == *name);
    // A listener may have any name, such as `billing_service`.
    if known.is_none() && !path.starts_with("LISTENERS__") && is_service_link(path, text) {
        return None;
    }
    Some(Entry {
        key: known.map_or_else(|| path.to_lowercase().replace("__", "."), |key| key.path()),
        candidates: interpretations(text),
        origin: Origin::Variable(name.clone()),
    })
}

/// Lets a variable set a key of a listener in a file whose name has a hyphen, which a shell cannot write.
fn with_listener_of(files: &[Entry], mut variable: Entry) -> Entry {
    let Some((name, key)) = keys::split_listener(&variable.key) else {
        return variable;
    };
    let in_files = || {
        files
            .iter()
            .filter_map(|it| Some(keys::split_listener(&it.key)?.0))
    };
    let exact = in_files().find(|it| *it == name);
    if let Some(listener) = exact.or_else(|| in_files().find(|it| it.replace('-', "_") == name)) {
        variable.key = format!("listeners.{listener}.{key}");
    }
    variable
}

/// Kubernetes and Docker describe services named "magpie" or "magpie-mqtt" to every container, in variables like `MAGPIE_SERVICE_HOST`,
/// `MAGPIE_MQTT_PORT=tcp://10.0.0.1:1883`, `MAGPIE_PORT_1883_TCP_ADDR` and `MAGPIE_MQTT_NAME=/web/mqtt`. These must not be reported as unknown keys.
fn is_service_link(path: &str, text: &str) -> bool {
    let path = format!("_{path}");
    let is_port = path.ends_with("_PORT") && text.contains("://");
    let is_name = path.ends_with("_NAME") && text.starts_with('/');
    let parts = ["_SERVICE_", "_PORT_", "_ENV_"];
    path == "_PORT" || is_port || is_name || parts.iter().any(|part| path.contains(part))
}

/// Interprets untyped text first as the type that it looks like, then as a string.
fn interpretations(text: &str) -> Vec<Value> {
    let looks_like: Value = text.parse().unwrap_or_else(|never| match never {});
    let mut all = vec![looks_like, Value::from(text)];
    all.extend(text.to_ascii_lowercase().parse::<bool>().map(Value::from));
    all
}

/// Explains a malformed value: what was written, and what was expected.
fn explain(written: &Value, error: &figment::Error) -> String {
    use figment::error::Kind;
    let expected = match &error.kind {
        Kind::InvalidType(_, expected) | Kind::InvalidValue(_, expected) => describe_type(expected),
        Kind::UnknownVariant(_, known) => format!("expected one of {}", known.join(", ")),
        Kind::Message(message) if message.contains("socket address") => {
            "expected an IP address and a port like \"127.0.0.1:1883\" or \"[::]:1883\"".to_owned()
        }
        other => other.to_string(),
    };
    match (written.as_str(), serde_json::to_string(written)) {
        (Some(text), _) => match confusable::find(text) {
            Some(confusable) => format!("\"{text}\": {expected}; {confusable}"),
            None => format!("\"{text}\": {expected}"),
        },
        (None, Ok(text)) => format!("{text}: {expected}"),
        (None, Err(_)) => expected,
    }
}

/// Translates serde's name of a type for the operator.
fn describe_type(expected: &str) -> String {
    let words = match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "a boolean" => "true or false",
        "path string" => "a path",
        "a duration" => "a duration like \"10s\" or \"250ms\"",
        "parsable string" => "a size like \"64KiB\" or \"1MiB\"",
        "socket address" => "an IP address and a port like \"127.0.0.1:1883\" or \"[::]:1883\"",
        other => other,
    };
    format!("expected {words}")
}

#[cfg(test)]
mod tests;
