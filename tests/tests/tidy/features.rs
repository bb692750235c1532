//! All commands compile the dependencies with the same features. With another feature, cargo would
//! compile a second copy of the dependency, and of everything that uses it.

use std::collections::BTreeSet;
use std::process::Command;

use super::tree::{fail_on, root};

/// The README's `cargo test --workspace` follows its `cargo run`.
#[test]
fn the_tests_reuse_every_package_of_the_binary() {
    let of_tests = dependencies(&["--edges=normal,build,dev", "--workspace"]);
    // Build scripts and tests both use tempfile, and the tree of the tests expands only one of them.
    let of_binary = dependencies(&["--edges=normal,build", "--prune=tempfile"]);
    assert!(of_binary.iter().any(|it| it.starts_with("tokio ")));
    let different = Vec::from_iter(of_binary.difference(&of_tests).cloned());
    fail_on(
        &different,
        "the tests enable more features of these; enable them for the binary too, in the root's Cargo.toml",
    );
}

/// `.ci/check` selects a few packages, so that it builds only the tests that it runs.
#[test]
fn the_quick_check_selects_the_same_features_as_the_workspace() {
    let edges = "--edges=normal,dev,no-proc-macro";
    let of_workspace = dependencies(&[edges, "--workspace"]);
    let of_check = dependencies(&[
        edges,
        "--package=magpie-cli",
        "--package=magpie-simulation",
        "--package=magpie-tests",
    ]);
    let different = Vec::from_iter(of_check.difference(&of_workspace).cloned());
    fail_on(
        &different,
        "another package enables more features of these; enable them in the root's Cargo.toml",
    );
}

/// Returns each dependency of the selected packages, with its features.
fn dependencies(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}
