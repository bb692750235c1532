//! The settings that all nodes share: the flags after `--`, the environment and the configuration file. Settings that must differ per node become
//! flags.

use std::ffi::OsString;
use std::path::PathBuf;

use magpie_node::config;

/// Variables that `dev` decides for each node, or that are secrets, which the command to start a node again cannot show; and what to use.
const NOT_SHARED: [(&str, &str); 11] = [
    ("MAGPIE_DATA_DIR", "use --data-dir"),
    (
        "MAGPIE_NODE_NAME",
        "nodes are called node1, node2 and so on",
    ),
    ("MAGPIE_MQTT_LISTEN", "use --mqtt-port"),
    ("MAGPIE_HTTP_LISTEN", "use --http-port"),
    ("MAGPIE_CLUSTER_LISTEN", "use --cluster-port"),
    ("MAGPIE_CLUSTER_ADVERTISE", "use --cluster-port"),
    ("MAGPIE_SEEDS", "use --nodes"),
    (
        "MAGPIE_CLUSTER_ID",
        "these nodes form a cluster of their own",
    ),
    (
        "MAGPIE_CLUSTER_SECRET",
        "these nodes have a secret of their own",
    ),
    (
        "MAGPIE_CLUSTER_SECRET_FILE",
        "these nodes have a secret of their own",
    ),
    ("MAGPIE_API_TOKEN", "use -- --api-token-file FILE"),
];

/// The same for all nodes, but for the ports.
pub(super) struct NodeSettings {
    /// Flags of `magpie start`.
    pub(super) flags: Vec<String>,
    /// Variables for settings that have no flag, and unknown variables, which the nodes report.
    pub(super) variables: Vec<(String, String)>,
    /// Variables that have no effect, each with what to use.
    pub(super) ignored: Vec<String>,
    /// The configuration file.
    file: Option<PathBuf>,
}

impl NodeSettings {
    /// The user's `flags` override `variables`, which override the configuration file.
    pub(super) fn new(
        flags: &[String],
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Self {
        let mut settings = Self {
            flags: flags.to_vec(),
            variables: Vec::new(),
            ignored: Vec::new(),
            file: None,
        };
        let variables = variables.into_iter().filter_map(|(name, value)| {
            // One that is not Unicode cannot be one of ours.
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        for (name, value) in variables {
            settings.add(name, value);
        }
        settings.file = value_of(&settings.flags, "--config").map(PathBuf::from);
        settings.add_listeners();
        settings
    }

    /// Whether any layer sets this top-level key.
    pub(super) fn sets(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// The text that the highest layer gives this top-level key.
    pub(super) fn value(&self, key: &str) -> Option<String> {
        let flag = value_of(&self.flags, &flag_of(key)).map(str::to_owned);
        flag.or_else(|| config::value_in(self.file.as_ref()?, key))
    }

    fn has(&self, flag: &str) -> bool {
        value_of(&self.flags, flag).is_some()
    }

    fn add(&mut self, name: String, value: String) {
        if let Some((_, instead)) = NOT_SHARED.iter().find(|(own, _)| *own == name) {
            self.ignored
                .push(format!("{name} has no effect here: {instead}"));
            return;
        }
        let flag = match name.as_str() {
            "MAGPIE_CONFIG" => Some(String::from("--config")),
            _ => match config::key_of_variable(&name, &value) {
                Some(key) => config::top_keys().find(|top| *top == key).map(flag_of),
                // Not a setting. MAGPIE_DEFAULTS is skipped too: it is meant for the single node of an image.
                None => return,
            },
        };
        match flag {
            Some(flag) if self.has(&flag) => {}
            Some(flag) => self.flags.push(format!("{flag}={value}")),
            None => self.variables.push((name, value)),
        }
    }

    /// The listeners of the configuration file as flags or variables, so that each node gets ports of its own.
    fn add_listeners(&mut self) {
        let Some(file) = &self.file else { return };
        let own = |key: &str| {
            let variable = format!("MAGPIE_{}", key.to_uppercase());
            NOT_SHARED.iter().any(|(own, _)| *own == variable)
        };
        let listeners = config::top_keys().filter(|key| key.ends_with("_listen") && !own(key));
        let listeners = listeners.filter(|key| !self.has(&flag_of(key)));
        let listeners = listeners.filter_map(|key| {
            let address = config::value_in(file, key)?;
            Some(format!("{}={address}", flag_of(key)))
        });
        let listeners: Vec<String> = listeners.collect();
        self.flags.extend(listeners);
        for (key, address) in config::listener_addresses_in(file) {
            let variable = config::variable_of(&key);
            if self.variables.iter().all(|(name, _)| *name != variable) {
                self.variables.push((variable, address));
            }
        }
    }
}

fn flag_of(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

/// The value of a flag, or empty if it has none; `None` if the flag is absent.
fn value_of<'a>(flags: &'a [String], flag: &str) -> Option<&'a str> {
    flags.iter().enumerate().find_map(|(at, found)| {
        match found.strip_prefix(flag)?.split_once('=') {
            Some(("", value)) => Some(value),
            None if found == flag => Some(flags.get(at + 1).map_or("", String::as_str)),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn settings(flags: &[&str], variables: &[(&str, &str)]) -> NodeSettings {
        let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
        let variables = variables.iter();
        let variables = variables.map(|&(name, value)| (name.into(), value.into()));
        NodeSettings::new(&flags, variables)
    }

    #[test]
    fn variables_have_their_effect_or_are_named() {
        let variables = [
            ("MAGPIE_CLUSTER__EVENTS", "true"),
            ("MAGPIE_WS_LISTEN", "127.0.0.1:8083"),
            ("MAGPIE_LOG_LEVEL", "debug"),
            ("MAGPIE_HTTP_LISTEN", "127.0.0.1:1"),
            ("MAGPIE_DEFAULTS", "/etc/magpie/defaults.toml"),
            ("HOME", "/"),
        ];
        let settings = settings(&["--log-level", "warn"], &variables);
        let flags = ["--log-level", "warn", "--ws-listen=127.0.0.1:8083"];
        assert_eq!(settings.flags, flags);
        let events = (String::from("MAGPIE_CLUSTER__EVENTS"), String::from("true"));
        assert_eq!(settings.variables, [events]);
        let ignored = ["MAGPIE_HTTP_LISTEN has no effect here: use --http-port"];
        assert_eq!(settings.ignored, ignored);
    }

    #[test]
    fn a_configuration_file_is_heeded_wherever_it_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("magpie.toml");
        let text = "ws_listen = \"127.0.0.1:8083\"\nmqtt_listen = \"127.0.0.1:1\"\nlog_level = \"warn\"\n[cluster]\nevents = true";
        std::fs::write(&file, text).unwrap();
        let file = file.to_str().unwrap();
        let both = format!("--config={file}");
        let listener = "--ws-listen=127.0.0.1:8083";
        for (flags, variables, expected) in [
            (
                &["--config", file][..],
                &[][..],
                &["--config", file, listener][..],
            ),
            (&[&both], &[], &[&both, listener]),
            (&[], &[("MAGPIE_CONFIG", file)], &[&both, listener]),
        ] {
            let settings = settings(flags, variables);
            assert_eq!(settings.flags, expected);
            assert!(settings.sets("log_level") && !settings.sets("log_format"));
        }
        let own = ["--config", file, "--ws-listen", "127.0.0.1:0"];
        assert_eq!(settings(&own, &[]).flags, own);
        assert!(!settings(&["--config"], &[]).sets("ws_listen"));
    }
}
