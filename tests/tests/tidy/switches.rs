//! The simulation draws both positions of every switch, or says why it does not.

use std::fs;

use super::tree::{fail_on, root};

#[test]
fn every_boolean_setting_is_drawn_or_has_a_reason() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    let generator = read("tests/simulation/plan/generate/switches.rs");
    let reference = read("docs/reference/configuration.md");
    let switches = Vec::from_iter(reference.lines().filter_map(|row| {
        let mut cells = row.split('|').skip(1);
        let key = cells.next()?.split('`').nth(1)?;
        matches!(cells.next()?.trim(), "`true`" | "`false`").then_some(key)
    }));
    assert!(switches.contains(&"chats"), "the settings were not found");
    let is_named = |key: &&str| {
        ["\"", "."]
            .iter()
            .any(|it| generator.contains(&format!("{it}{key}\"")))
    };
    let unnamed = switches.into_iter().filter(|it| !is_named(it));
    fail_on(
        &Vec::from_iter(unnamed.map(str::to_owned)),
        "tests/simulation/plan/generate/switches.rs does not name these settings",
    );
}
