//! Derives a flag from each top-level key, so that its name, help and default always match the setting.

use std::path::PathBuf;

use clap::builder::{Arg, ArgAction};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::Value;

use super::keys::{self, Key};
use super::layers::Layers;

/// `--config` and the flags of the settings.
#[derive(Debug, Default)]
pub struct ConfigArgs {
    file: Option<PathBuf>,
    set: Vec<(String, String)>,
}

impl ConfigArgs {
    /// No flags: only `MAGPIE_CONFIG` can name a file.
    pub fn from_environment() -> Self {
        Self {
            file: std::env::var_os("MAGPIE_CONFIG").map(PathBuf::from),
            set: Vec::new(),
        }
    }

    /// The layers of this process: its files, its environment and these flags.
    pub fn layers(self) -> Layers {
        Layers {
            defaults: std::env::var_os("MAGPIE_DEFAULTS").map(PathBuf::from),
            file: self.file,
            // A variable that is not Unicode cannot be one of ours.
            variables: std::env::vars_os()
                .filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                })
                .collect(),
            flags: self.set,
        }
    }
}

impl Args for ConfigArgs {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .env("MAGPIE_CONFIG")
            .value_parser(clap::value_parser!(PathBuf))
            .help("Configuration file (TOML); flags and environment variables override it");
        command
            .arg(file)
            .args(keys::of_section("").map(flag))
            .after_help("Every flag is also a key of the configuration file and an environment variable: --mqtt-listen is mqtt_listen and\n\
                         MAGPIE_MQTT_LISTEN. docs/reference/configuration.md describes all settings, including those without a flag.")
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ConfigArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let set = keys::top_keys().filter_map(|name| {
            let text = matches.get_one::<String>(name)?;
            Some((name.to_owned(), text.clone()))
        });
        Ok(Self {
            file: matches.get_one::<PathBuf>("config").cloned(),
            set: set.collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn flag(key: Key) -> Arg {
    let shown = match keys::default(key) {
        Some(Value::String(text)) => format!(" [default: {text}]"),
        Some(Value::Number(number)) => format!(" [default: {number}]"),
        _ => String::new(),
    };
    let arg = Arg::new(key.name)
        .long(key.name.replace('_', "-"))
        .action(ArgAction::Set)
        .value_name(key.value_name.unwrap_or_else(|| value_name(key.value_type)))
        .help(format!("{}{shown}", first_sentence(key.summary())))
        .long_help(format!("{}{shown}", key.documentation));
    if key.value_type == "bool" {
        arg.num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
    } else {
        arg
    }
}

fn value_name(value_type: &str) -> &'static str {
    match value_type {
        "bool" => "BOOL",
        "ByteSize" => "SIZE",
        "Duration" => "DURATION",
        "PathBuf" => "FILE",
        "SocketAddr" => "ADDR:PORT",
        _ => "N",
    }
}

fn first_sentence(documentation: &str) -> &str {
    let end = [". ", "; ", ": "]
        .into_iter()
        .filter_map(|stop| documentation.find(stop))
        .min();
    documentation[..end.unwrap_or(documentation.len())].trim_end_matches('.')
}
