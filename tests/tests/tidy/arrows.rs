//! Dependencies point one way, crate by crate.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use super::tree::{FOLDERS, crate_directory, fail_on, root, sources};

/// Each crate and those of ours that it uses, lowest first. A crate may only use crates above its line.
const ARROWS: &[(&str, &[&str])] = &[
    ("platform", &[]),
    ("failpoint", &[]),
    ("metrics", &[]),
    ("task", &["failpoint", "platform"]),
    ("audit", &["failpoint", "metrics", "platform", "task"]),
    ("clock", &["failpoint"]),
    ("codec", &[]),
    ("config", &[]),
    ("dial", &["platform"]),
    ("framing", &[]),
    ("history", &["failpoint", "platform"]),
    ("storage", &["failpoint", "platform"]),
    ("tls", &["clock", "config"]),
    ("access", &["codec"]),
    (
        "auth",
        &[
            "access", "clock", "codec", "config", "dial", "metrics", "task", "tls",
        ],
    ),
    ("client", &["codec", "framing", "tls"]),
    (
        "sink",
        &["client", "clock", "codec", "dial", "failpoint", "tls"],
    ),
    (
        "transport",
        &["config", "dial", "framing", "platform", "task", "tls"],
    ),
    ("router", &["codec"]),
    ("session", &["codec"]),
    ("state", &["access", "codec", "failpoint", "router"]),
    ("inbox", &["codec", "failpoint", "session", "state"]),
    ("backup", &["history", "state"]),
    ("repository", &["backup", "failpoint", "platform", "state"]),
    ("rpc", &["dial", "metrics", "state", "task", "tls"]),
    (
        "raft",
        &["failpoint", "metrics", "rpc", "state", "storage", "task"],
    ),
    (
        "partitions",
        &[
            "clock",
            "codec",
            "config",
            "failpoint",
            "metrics",
            "raft",
            "router",
            "rpc",
            "state",
            "storage",
            "task",
        ],
    ),
    (
        "control",
        &[
            "access",
            "clock",
            "codec",
            "failpoint",
            "history",
            "metrics",
            "partitions",
            "platform",
            "raft",
            "router",
            "rpc",
            "state",
            "storage",
            "task",
        ],
    ),
    (
        "archive",
        &[
            "codec",
            "control",
            "failpoint",
            "history",
            "metrics",
            "partitions",
            "raft",
            "rpc",
            "sink",
            "state",
            "task",
        ],
    ),
    (
        "delivery",
        &[
            "access",
            "codec",
            "control",
            "failpoint",
            "metrics",
            "partitions",
            "raft",
            "router",
            "rpc",
            "state",
            "storage",
            "task",
        ],
    ),
    (
        "chats",
        &[
            "access",
            "archive",
            "codec",
            "control",
            "delivery",
            "failpoint",
            "metrics",
            "partitions",
            "rpc",
            "state",
            "task",
        ],
    ),
    (
        "cluster",
        &[
            "access",
            "archive",
            "backup",
            "chats",
            "codec",
            "control",
            "delivery",
            "dial",
            "failpoint",
            "history",
            "metrics",
            "partitions",
            "platform",
            "raft",
            "rpc",
            "state",
            "storage",
            "task",
        ],
    ),
    (
        "import",
        &[
            "access",
            "backup",
            "codec",
            "failpoint",
            "history",
            "platform",
            "state",
        ],
    ),
    (
        "restore",
        &[
            "backup",
            "cluster",
            "failpoint",
            "history",
            "partitions",
            "raft",
            "state",
            "storage",
        ],
    ),
    (
        "broker",
        &[
            "access",
            "audit",
            "auth",
            "cluster",
            "codec",
            "config",
            "dial",
            "failpoint",
            "inbox",
            "metrics",
            "platform",
            "router",
            "session",
            "state",
            "task",
            "transport",
        ],
    ),
    // Shows what the broker, the cluster and the state are called; drives the broker only.
    (
        "admin",
        &[
            "access",
            "audit",
            "auth",
            "broker",
            "cluster",
            "codec",
            "config",
            "dial",
            "failpoint",
            "metrics",
            "platform",
            "sink",
            "state",
            "task",
            "transport",
        ],
    ),
    (
        "node",
        &[
            "admin",
            "audit",
            "auth",
            "broker",
            "cluster",
            "config",
            "metrics",
            "task",
            "tls",
            "transport",
        ],
    ),
    ("terminal", &["audit"]),
    (
        "client-tools",
        &["audit", "client", "codec", "config", "task", "terminal"],
    ),
    ("admin-client", &["access", "admin", "config", "tls"]),
    (
        "bench",
        &[
            "admin",
            "admin-client",
            "client",
            "client-tools",
            "codec",
            "config",
            "node",
            "platform",
            "task",
            "terminal",
        ],
    ),
    (
        "cli",
        &[
            "access",
            "admin",
            "admin-client",
            "audit",
            "backup",
            "bench",
            "client",
            "client-tools",
            "cluster",
            "codec",
            "config",
            "failpoint",
            "import",
            "metrics",
            "node",
            "platform",
            "repository",
            "restore",
            "session",
            "state",
            "task",
            "terminal",
            "tls",
        ],
    ),
    ("tests", &["client", "codec"]),
];

/// The crates that make up the cluster.
pub(super) const CLUSTER: [&str; 6] = [
    "partitions",
    "control",
    "archive",
    "delivery",
    "chats",
    "cluster",
];

/// The crates without clock, socket, task, lock and disk.
pub(super) const PURE: [&str; 7] = [
    "access", "codec", "framing", "inbox", "router", "session", "state",
];

/// What they may use that is not ours: data structures and derives. Whoever adds one here has read that it does no I/O.
const PURE_MAY_USE: [&str; 19] = [
    "argon2",
    "base64",
    "bcrypt",
    "bytes",
    "crc32fast",
    "foldhash",
    "hashbrown",
    "hmac",
    "httparse",
    "pbkdf2",
    "ppp",
    "proptest",
    "serde",
    "serde_json",
    "sha1",
    "sha2",
    "smallvec",
    "subtle",
    "thiserror",
];

#[test]
fn each_crate_uses_what_the_design_says() {
    let mut wrong = Vec::new();
    for (krate, uses) in ARROWS.iter().copied() {
        let expected: BTreeSet<String> = uses.iter().map(|used| (*used).to_owned()).collect();
        let found = ours(&dependencies(krate, "dependencies"));
        for used in found.difference(&expected) {
            wrong.push(format!("{krate} must not use {used}"));
        }
        for used in expected.difference(&found) {
            wrong.push(format!(
                "{krate} does not use {used} any more: take the arrow away"
            ));
        }
        // Tests may use what the code uses, the kit and `platform`; those of `node` also need an MQTT client, and those of `cluster` a sink's destination.
        // Those of `cli` read a stopped node's log, and the checks of the tree read the declarations of the metrics.
        for used in ours(&dependencies(krate, "dev-dependencies")).difference(&expected) {
            let is_client = krate == "node" && ["client", "codec"].contains(&used.as_str());
            let is_for_all = ["tests", "platform"].contains(&used.as_str());
            let is_listed = [
                ("cluster", "sink"),
                ("cli", "storage"),
                ("tests", "metrics"),
            ]
            .contains(&(krate, used));
            if !is_for_all && !is_client && !is_listed {
                wrong.push(format!("the tests of {krate} must not use {used}"));
            }
        }
    }
    fail_on(
        &wrong,
        "see the code map in docs/ARCHITECTURE.md, and ARROWS here",
    );
}

#[test]
fn arrows_point_one_way() {
    for (position, (krate, uses)) in ARROWS.iter().enumerate() {
        for used in *uses {
            let below = ARROWS[..position].iter().any(|(name, _)| name == used);
            assert!(below, "{krate} uses {used}, which is not below it");
        }
    }
}

#[test]
fn no_crate_uses_one_of_a_later_folder() {
    let rank = |krate: &str| {
        let directory = crate_directory(krate)?;
        FOLDERS
            .iter()
            .position(|folder| directory.starts_with(&format!("crates/{folder}/")))
    };
    let mut wrong = Vec::new();
    for (krate, uses) in ARROWS {
        let Some(own) = rank(krate) else { continue };
        let later = uses.iter().filter(|it| rank(it).is_none_or(|it| it > own));
        wrong.extend(later.map(|used| format!("{krate} uses {used}")));
    }
    fail_on(&wrong, "see the code map in docs/ARCHITECTURE.md");
}

#[test]
fn every_crate_has_its_arrows() {
    let names: Vec<&str> = ARROWS.iter().map(|(krate, _)| *krate).collect();
    let missing: Vec<String> = sources()
        .filter(|file| !file.is_in(&names))
        .map(|file| file.path)
        .collect();
    fail_on(&missing, "the crate is not in ARROWS");
}

#[test]
fn pure_crates_use_nothing_that_does_io() {
    let mut wrong = Vec::new();
    for krate in PURE {
        for used in dependencies(krate, "dependencies") {
            let is_known = PURE_MAY_USE.contains(&used.as_str()) || used.starts_with("magpie-");
            if !is_known {
                wrong.push(format!("{krate} uses {used}"));
            }
        }
        let build_script = directory(krate).join("build.rs");
        assert!(!build_script.exists(), "{krate} has a build script");
    }
    fail_on(&wrong, "not on the list of what pure crates may use");
}

#[test]
fn only_raft_uses_openraft() {
    let users = ARROWS.iter().map(|(krate, _)| *krate).filter(|krate| {
        let tables = ["dependencies", "dev-dependencies"].into_iter();
        let mut used = tables.flat_map(|table| dependencies(krate, table));
        used.any(|name| name.starts_with("openraft"))
    });
    assert_eq!(users.collect::<Vec<_>>(), ["raft"]);
}

/// All dependencies stand in the workspace's table, so that there is one version of each.
#[test]
fn versions_stand_in_one_place() {
    let mut wrong = Vec::new();
    for (krate, _) in ARROWS.iter().copied() {
        for table in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let manifest = manifest(krate);
            let Some(table) = manifest.get(table).and_then(toml::Value::as_table) else {
                continue;
            };
            for (name, dependency) in table {
                if dependency.get("workspace").and_then(toml::Value::as_bool) != Some(true) {
                    wrong.push(format!("{krate}: {name}"));
                }
            }
        }
        let inherits = |key: &str| manifest(krate).get(key)?.get("workspace")?.as_bool();
        if inherits("lints") != Some(true) {
            wrong.push(format!("{krate}: lints"));
        }
    }
    fail_on(&wrong, "not `workspace = true`");
}

fn dependencies(krate: &str, table: &str) -> BTreeSet<String> {
    let manifest = manifest(krate);
    let table = manifest.get(table).and_then(toml::Value::as_table);
    table
        .into_iter()
        .flat_map(|table| table.keys().cloned())
        .collect()
}

fn ours(dependencies: &BTreeSet<String>) -> BTreeSet<String> {
    dependencies
        .iter()
        .filter_map(|name| name.strip_prefix("magpie-"))
        .map(str::to_owned)
        .collect()
}

fn directory(krate: &str) -> PathBuf {
    match krate {
        "tests" => root().join("tests"),
        krate => root().join(crate_directory(krate).expect("a crate")),
    }
}

fn manifest(krate: &str) -> toml::Table {
    let text = fs::read_to_string(directory(krate).join("Cargo.toml")).expect("a manifest");
    text.parse().expect("a manifest in TOML")
}
