//! `.ci/check` selects a few packages instead of the workspace, so that it builds only the tests that
//! it runs. If they lacked a feature of a dependency, it would compile a second copy of everything.

use std::collections::BTreeSet;
use std::process::Command;

use super::tree::{fail_on, root};

#[test]
fn the_quick_check_selects_the_same_features_as_the_workspace() {
    let of_workspace = dependencies(&["--workspace"]);
    let of_check = dependencies(&[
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

/// Returns each dependency of the selected packages and their tests, with its features.
fn dependencies(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["tree", "--frozen", "--edges=normal,dev,no-proc-macro"])
        .args(["--prefix=none", "--format={p} {f}"])
        .args(selection)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}
