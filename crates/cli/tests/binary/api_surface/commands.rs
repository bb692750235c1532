//! Commands with their flags, keys of the file, and environment variables.

use std::collections::BTreeSet;

use magpie_tests::{magpie, output};

use super::lists::check;

#[test]
fn commands_and_flags_stay() {
    let mut found = BTreeSet::new();
    collect_flags(&[], &mut found);
    assert!(found.contains("start --mqtt-listen"), "{found:?}");
    check("flags", &found);
}

/// A command, and the flags of it and its subcommands, as `ctl ban add --reason`.
fn collect_flags(command: &[&str], found: &mut BTreeSet<String>) {
    let asked = [command, &["--help"]].concat();
    let (code, help) = output(&mut magpie(&asked));
    assert_eq!(code, 0, "{asked:?}: {help}");
    if !command.is_empty() {
        found.insert(command.join(" "));
    }
    let mut section = "";
    for line in help.lines() {
        let is_head = !line.starts_with(' ') && line.ends_with(':');
        match (is_head, section) {
            (true, _) => section = line,
            _ if section.to_lowercase().ends_with("commands:") => {
                // A deeper line continues the text of the command above.
                let names = line.strip_prefix("  ").filter(|it| !it.starts_with(' '));
                let name = names.and_then(|names| names.split(' ').next());
                if let Some(name) = name.filter(|name| !["", "help"].contains(name)) {
                    collect_flags(&[command, &[name]].concat(), found);
                }
            }
            _ => {
                let words = line.trim_start().split([' ', '[', '=']);
                let flags = words.map(|word| word.trim_end_matches(','));
                for flag in flags.take_while(|word| is_flag(word)) {
                    found.insert(format!("{} {flag}", command.join(" ")).trim().to_owned());
                }
            }
        }
    }
}

fn is_flag(word: &str) -> bool {
    let name = word.strip_prefix('-').unwrap_or_default();
    let name = name.strip_prefix('-').unwrap_or(name);
    name.starts_with(|first: char| first.is_ascii_alphabetic())
}

#[test]
fn keys_and_variables_stay() {
    let (code, page) = output(&mut magpie(&["config-reference"]));
    assert_eq!(code, 0, "{page}");
    let mut keys = keys_of(&page);
    assert!(keys.contains("session.receive_maximum"), "{keys:?}");
    // `check-config` names every unknown variable at once. A key is known if and only if its variable is.
    let apart = [
        "CONFIG",
        "DEFAULTS",
        "CLUSTER_SECRET",
        "API_TOKEN",
        "NO_SUCH_KEY",
    ];
    let asked = keys.iter().map(|key| variable(key));
    let asked: BTreeSet<String> = asked.chain(apart.map(variable)).collect();
    let told = output(magpie(&["check-config"]).envs(asked.iter().map(|name| (name, "?")))).1;
    let unknown = told.lines().filter(|line| line.contains("no such key"));
    let unknown = unknown.filter_map(|line| line.split(':').next());
    let unknown: BTreeSet<String> = unknown.map(str::to_owned).collect();
    assert!(unknown.contains("MAGPIE_NO_SUCH_KEY"), "{told}");
    keys.retain(|key| !unknown.contains(&variable(key)));
    check("keys", &keys);
    check("variables", &asked.difference(&unknown).cloned().collect());
}

/// The keys in the tables of `docs/reference/configuration.md`, as `section.key`.
fn keys_of(page: &str) -> BTreeSet<String> {
    let mut section = "";
    let mut keys = BTreeSet::new();
    for line in page.lines() {
        if line.starts_with("## ") {
            let name = line.split_once("`[").and_then(|(_, it)| it.split_once(']'));
            section = name.map_or("", |(name, _)| name);
        } else if let Some((key, _)) = line.strip_prefix("| `").and_then(|it| it.split_once('`')) {
            keys.insert(match section {
                "" => key.to_owned(),
                section => format!("{section}.{key}"),
            });
        }
    }
    keys
}

fn variable(key: &str) -> String {
    format!("MAGPIE_{}", key.replace('.', "__").to_uppercase())
}
