//! Generates `docs/reference/configuration.md` from the settings.
//!
//! The page shows the first paragraph of each doc comment. Tests read the keys and the defaults
//! from its headings and tables.

use std::fmt::Write as _;

use magpie_config::Scope;
use serde_json::Value;

use super::cluster_wide::canonical;
use super::keys::{self, Key};

const INTRODUCTION: &str = "\
# Configuration

<!-- Generated from the doc comments of the settings. Edit those, then run: MAGPIE_WRITE_DOCS=1 cargo test --workspace --test binary reference -->

`magpie start` reads its settings from four layers. Each layer overrides the ones before it, key by key.

1. The defaults below. An image or a package can override them with a TOML file named by `MAGPIE_DEFAULTS`.
2. A TOML file: `--config FILE` or `MAGPIE_CONFIG=FILE`.
3. Environment variables: `MAGPIE_` and the key in capitals, with two underscores after a section, as in `MAGPIE_SESSION__RECEIVE_MAXIMUM=64`.
4. Flags: the key with dashes, as in `--mqtt-listen 127.0.0.1:1883`. Keys in sections have no flag.

An unknown key is an error. `magpie check-config` takes the same file, variables and flags, and reports all problems at once. With `--print`, it lists the effective value of every
setting and its source, without secrets.

Durations are strings like `\"250ms\"`, `\"10s\"` or `\"90d\"`, and sizes are strings like `\"1MiB\"`. Lists are TOML arrays in the file, and comma-separated in variables and flags.
[Limits](limits.md) says what a client sees at each limit.

| Mark | A change takes effect |
|---|---|
| ◆ | In the whole cluster, [without a restart](../guides/settings.md) |
| ↻ | On one node, at a [reload](../guides/settings.md#reload-a-node) |
| ≡ | At the next start. The setting must be equal on all nodes, or `magpie ctl alarms` names it |
| none | At the next start |

Secrets are never flags. Set `MAGPIE_CLUSTER_SECRET` and `MAGPIE_API_TOKEN` in the environment, or name files with `cluster_secret_file` and `api_token_file`. A node reads the
files of secrets and tokens again, and reopens its audit log, at `magpie ctl reload` or SIGHUP. It reloads the files of certificates, keys, CAs and revocation lists when they change.
";

/// The keys that most installations set.
const COMMON: [(&str, &str); 10] = [
    ("data_dir", "where messages, sessions and users are stored"),
    ("seeds", "the nodes that form the cluster"),
    (
        "cluster_secret_file",
        "the secret that all nodes share. Also set `cluster_advertise` if other nodes cannot reach `cluster_listen`",
    ),
    ("mqtt_listen", "where clients connect"),
    (
        "mqtts_listen",
        "MQTT over TLS, with `tls_cert` and `tls_key`",
    ),
    ("ws_listen", "MQTT over WebSocket, for browsers"),
    (
        "proxy_protocol",
        "real client addresses behind a load balancer",
    ),
    (
        "api_token_file",
        "remote access to the API and the dashboard, with `http_listen`",
    ),
    (
        "session.session_expiry_max",
        "how long messages are queued for an offline client",
    ),
    ("cluster.pause_max", "slow disks or machines"),
];

/// Each section, in the order of the page, with its heading.
const SECTIONS: [(&str, &str); 12] = [
    (
        "",
        "## Node and listeners\n\nThese keys are at the top level of the file. Each is also a flag.\n",
    ),
    (
        keys::LISTENER,
        "## `[listeners.NAME]`: named listeners\n\nEach of up to 64 sections adds a [listener with its own policy](../guides/tls.md). A name has up to 32 lower-case \
         letters and digits,\nwith single `_` or `-` between them. Variables look like `MAGPIE_LISTENERS__DEVICES__LISTEN`, with `_` for a `-`.\n",
    ),
    (
        "auth",
        "## `[auth]`: authentication\n\nUsers, ACL rules and bans are not settings: manage them for the whole cluster with `magpie ctl`.\n",
    ),
    ("session", "## `[session]`: limits per client\n"),
    (
        "mailbox",
        "## `[mailbox]`: the delivery queue of a connection\n",
    ),
    (
        "publish_check",
        "## `[publish_check]`: a check before publish\n\nSee the [guide](../guides/publish-check.md).\n",
    ),
    ("history", "## `[history]`: reading message history\n"),
    (
        "sys_topics",
        "## `[sys_topics]`: statistics in `$SYS` topics\n",
    ),
    ("websocket", "## `[websocket]`: MQTT over WebSocket\n"),
    (
        "cluster",
        "## `[cluster]`: timing, retention and cluster-wide limits\n",
    ),
    ("http", "## `[http]`: health checks, metrics and the API\n"),
    (
        "sso",
        "## `[sso]`: single sign-on for operators\n\nSee the [guide](../guides/single-sign-on.md).\n",
    ),
];

/// The configuration reference, in Markdown.
pub fn reference() -> String {
    let mut page = INTRODUCTION.to_owned();
    page.push_str(
        "\n## Common settings\n\nMost nodes need no others.\n\n| key | purpose |\n|---|---|\n",
    );
    for (key, purpose) in COMMON {
        let _ = writeln!(page, "| `{key}` | {purpose} |");
    }
    for (section, heading) in SECTIONS {
        let _ = write!(
            page,
            "\n{heading}\n| key | default | meaning |\n|---|---|---|\n"
        );
        for key in keys::of_section(section) {
            let meaning = key.summary().replace('|', "\\|");
            let mark = match key.scope {
                Scope::ClusterWide => " ◆",
                Scope::Equal => " ≡",
                Scope::Reloaded => " ↻",
                Scope::Local | Scope::Fixed => "",
            };
            let _ = writeln!(
                page,
                "| `{}`{mark} | {} | {meaning} |",
                key.name,
                default(key)
            );
        }
    }
    page
}

fn default(key: Key) -> String {
    if let Some(text) = key.default_text {
        return text.to_owned();
    }
    match keys::default(key) {
        None => "off".to_owned(),
        Some(Value::Array(elements)) if elements.is_empty() => "none".to_owned(),
        Some(value) if key.value_type == "Duration" => {
            format!("`{}`", canonical(key.value_type, &value))
        }
        Some(Value::String(text)) => format!("`\"{}\"`", plain_size(&text)),
        Some(value) => format!("`{value}`"),
    }
}

/// Shortens `256.0 KiB` to `256KiB`.
fn plain_size(text: &str) -> String {
    match text.split_once(".0 ") {
        Some((number, unit)) if unit.ends_with('B') => format!("{number}{unit}"),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_keys_exist() {
        for (key, _) in COMMON {
            assert!(keys::find(key).is_some(), "{key}");
        }
    }

    #[test]
    fn every_key_has_a_section_on_the_page() {
        for key in keys::known() {
            let is_shown = SECTIONS.iter().any(|(section, _)| *section == key.section);
            assert!(is_shown, "{}", key.path());
        }
    }
}
