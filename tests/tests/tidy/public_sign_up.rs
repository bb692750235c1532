//! The example messenger has the settings of the guide to public sign-up, also under Compose.

use toml::{Table, Value};

use super::tree::root;

const EXAMPLE: &str = "docs/examples/messenger";

#[test]
fn the_example_has_the_settings_of_the_guide() {
    for (block, file) in ["magpie.toml", "cluster.toml"].into_iter().enumerate() {
        let example = settings(&read(&format!("{EXAMPLE}/{file}")));
        for setting in settings(&guide_block(block)) {
            assert!(example.contains(&setting), "{file} lacks {setting:?}");
        }
    }
}

#[test]
fn compose_uses_the_files_of_the_example_and_overrides_no_limit() {
    let compose = read("deploy/compose/messenger.yml") + &read("deploy/compose/services.yml");
    for part in [
        &format!("{EXAMPLE}/magpie.toml:/etc/magpie/messenger.toml:ro"),
        &format!("{EXAMPLE}/cluster.toml:/cluster.toml:ro"),
        "MAGPIE_CONFIG: ${MAGPIE_CONFIG:-/etc/magpie/messenger.toml}",
        "MAGPIE_ALLOW_ANONYMOUS: \"false\"",
        "MAGPIE_PROXY_PROTOCOL: \"true\"",
    ] {
        assert!(compose.contains(part), "Compose lacks `{part}`");
    }
    for (key, _) in settings(&guide_block(0)) {
        let variable = format!("MAGPIE_{}", key.replace('.', "__").to_uppercase());
        assert!(!compose.contains(&variable), "Compose sets {variable}");
    }
}

/// A TOML block of the guide's section on public sign-up, counted from 0.
fn guide_block(index: usize) -> String {
    let guide = read("docs/guides/rate-limits.md");
    let (_, section) = guide
        .split_once("\n## Public sign-up\n")
        .expect("the guide has that section");
    let mut blocks = section
        .split("```")
        .filter_map(|it| it.strip_prefix("toml\n"));
    blocks
        .nth(index)
        .expect("the guide has such a block")
        .to_owned()
}

fn settings(text: &str) -> Vec<(String, Value)> {
    let mut open = Vec::from_iter(text.parse::<Table>().expect("the settings are TOML"));
    let mut found = Vec::new();
    while let Some((name, value)) = open.pop() {
        if let Value::Table(section) = value {
            let keys = section.into_iter();
            open.extend(keys.map(|(key, value)| (format!("{name}.{key}"), value)));
        } else {
            found.push((name, value));
        }
    }
    found
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect(path)
}
