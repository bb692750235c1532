//! The floor of the data format: it follows the releases, and no running code asks for a format up to it (ADR 90).

use std::fs;

use super::changelog::newest_formats;
use super::tree::{File, fail_on, root, short_path, sources};

/// Besides `state`, these files read or write what a node stores in any format.
const ON_DISK: [&str; 11] = [
    "archive/history/maintain.rs",
    "archive/replica.rs",
    "archive/replica/erasure.rs",
    "archive/replica/filter.rs",
    "cluster/files.rs",
    "cluster/membership_files.rs",
    "cluster/start.rs",
    "raft/checkpoint.rs",
    "raft/checkpoint/shards/write.rs",
    "raft/log_store.rs",
    "restore/directory.rs",
];

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

/// The name and the format of each constant.
fn constants(source: &str) -> impl Iterator<Item = (&str, u32)> {
    source.lines().filter_map(|line| {
        let (name, format) = line.split_once("const ")?.1.split_once(": Self = Self(")?;
        Some((name, format.trim_end_matches(");").parse().ok()?))
    })
}

fn floor() -> u32 {
    let source = read("crates/data/state/src/version.rs");
    let floor = constants(&source).find(|(name, _)| *name == "FLOOR");
    floor.expect("the floor").1
}

/// The lines that name a feature up to the floor, unless they are about stored data.
fn old_gates(file: &File, features: &str, floor: u32) -> Vec<String> {
    let is_stored = file.is_in(&["state"]) || ON_DISK.contains(&short_path(&file.path).as_str());
    let old = constants(features).filter(|(name, format)| *format <= floor && *name != "FIRST");
    let old: Vec<&str> = old.map(|(name, _)| name).collect();
    let names_old = |line: &str| {
        let names = line.split("Version::").skip(1);
        let is_part = |it: char| it.is_ascii_alphanumeric() || it == '_';
        let mut names = names.filter_map(|it| it.split(|it| !is_part(it)).next());
        names.any(|name| old.contains(&name))
    };
    file.code()
        .filter(|(_, line)| names_old(line) && (!is_stored || line.contains("allows(")))
        .map(|(number, line)| format!("{}:{number}: {line}", file.path))
        .collect()
}

#[test]
fn no_gate_is_below_the_floor() {
    let (features, floor) = (read("crates/data/state/src/version/features.rs"), floor());
    let gates = sources().flat_map(|file| old_gates(&file, &features, floor));
    fail_on(
        &Vec::from_iter(gates),
        "a node that serves always has these features: delete the gate, and the old behaviour",
    );
}

#[test]
fn a_gate_on_the_cluster_is_found_also_in_the_code_for_files() {
    let features = "const OLD: Self = Self(8);\nconst OLDER: Self = Self(9);";
    let count = |path: &str| {
        let text =
            "allows(Version::OLD)\nformat >= Version::OLD\nallows(Version::OLDER)".to_owned();
        let path = path.to_owned();
        old_gates(&File { path, text }, features, 8).len()
    };
    assert_eq!(count("crates/server/broker/src/publish.rs"), 2);
    assert_eq!(count("crates/cluster/cluster/src/files.rs"), 1);
}

#[test]
fn the_floor_is_the_format_of_the_previous_release() {
    let features = read("crates/data/state/src/version/features.rs");
    let mut releases = newest_formats(&features).into_iter();
    let previous = releases.rfind(|(release, _)| *release != env!("CARGO_PKG_VERSION"));
    let (release, format) = previous.expect("an earlier release");
    assert_eq!(floor(), format, "see docs/developers/releasing.md");
    let named = format!("FLOOR_RELEASE: &str = \"{release}\"");
    assert!(read("crates/data/state/src/version.rs").contains(&named));
}
