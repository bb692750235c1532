//! The lists of what the last release has.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Names the binary of a release. The tests then replace the lists with what it has, and compare nothing.
const RELEASE: &str = "SURFACE_OF";

/// The lines of a list.
pub(super) fn released(list: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(path(list)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// The root of the clone that the test runs in, which need not be the one that it was built in.
fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../..")
}

fn path(list: &str) -> PathBuf {
    root().join(format!("tests/surface/{list}.txt"))
}

/// Fails if something in the list was not found; or replaces the list, if a release is given.
pub(super) fn check(list: &str, found: &BTreeSet<String>) {
    if std::env::var_os(RELEASE).is_some() {
        let lines: Vec<String> = found.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path(list), lines.concat()).unwrap();
        return;
    }
    let released = released(list);
    assert!(!released.is_empty(), "tests/surface/{list}.txt is missing");
    let gone: Vec<&str> = released.difference(found).map(String::as_str).collect();
    assert!(
        gone.is_empty(),
        "released, in tests/surface/{list}.txt, and gone:\n  {}",
        gone.join("\n  ")
    );
}
