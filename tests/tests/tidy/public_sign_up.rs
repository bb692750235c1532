//! The example messenger has the settings of the guide to public sign-up, also under Compose.

use toml::{Table, Value};

use super::tree::root;

const EXAMPLE: &str = "docs/examples/messenger";

#[test]
fn the_example_has_the_settings_of_the_guide() {
    let example = settings(&read(&format!("{EXAMPLE}/magpie.toml")));
    for setting in settings(&guide_block("toml")) {
        assert!(example.contains(&setting), "the example lacks {setting:?}");
    }
}

#[test]
fn the_example_runs_the_commands_of_the_guide() {
    let provision = read(&format!("{EXAMPLE}/provision"));
    for line in guide_block("sh").lines() {
        let command = line.replace("magpie ", "").replace("sink set", "sink add");
        let is_run = [' ', '\n'].map(|end| provision.contains(&format!("{command}{end}")));
        assert!(is_run.contains(&true), "provision lacks `{command}`");
    }
}

#[test]
fn compose_uses_the_files_of_the_example_and_overrides_no_limit() {
    let compose = read("deploy/compose/messenger.yml") + &read("deploy/compose/services.yml");
    for part in [
        &format!("{EXAMPLE}/magpie.toml:/etc/magpie/messenger.toml:ro"),
        &format!("{EXAMPLE}/provision:/provision:ro"),
        "MAGPIE_CONFIG: ${MAGPIE_CONFIG:-/etc/magpie/messenger.toml}",
        "MAGPIE_ALLOW_ANONYMOUS: \"false\"",
        "MAGPIE_PROXY_PROTOCOL: \"true\"",
    ] {
        assert!(compose.contains(part), "Compose lacks `{part}`");
    }
    for (key, _) in settings(&guide_block("toml")) {
        let variable = format!("MAGPIE_{}", key.replace('.', "__").to_uppercase());
        assert!(!compose.contains(&variable), "Compose sets {variable}");
    }
}

/// The guide's first code block in this language.
fn guide_block(language: &str) -> String {
    let guide = read("docs/guides/public-sign-up.md");
    let start = guide.split_once(&format!("```{language}\n"));
    let block = start.and_then(|(_, rest)| rest.split_once("```"));
    block.expect("the guide has such a block").0.to_owned()
}

fn settings(text: &str) -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for (name, value) in text.parse::<Table>().expect("the settings are TOML") {
        if let Value::Table(section) = value {
            let keys = section.into_iter();
            found.extend(keys.map(|(key, value)| (format!("{name}.{key}"), value)));
        } else {
            found.push((name, value));
        }
    }
    found
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect(path)
}
