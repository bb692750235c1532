//! The generated reference pages are current. With `MAGPIE_WRITE_DOCS=1`, these tests rewrite them.

use std::fs;

use magpie_tests::magpie;

#[test]
fn the_configuration_page_is_current() {
    check("config-reference", "docs/reference/configuration.md");
}

#[test]
fn the_commands_page_is_current() {
    check("command-reference", "docs/reference/commands.md");
}

fn check(command: &str, page: &str) {
    let output = magpie(&[command]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    // Read at run time: the test may run in another clone than it was built in.
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let path = format!("{package}/../../{page}");
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some_and(|value| value == "1") {
        fs::write(&path, &output.stdout).unwrap();
    }
    assert!(
        fs::read(&path).is_ok_and(|written| written == output.stdout),
        "{page} is outdated; run: MAGPIE_WRITE_DOCS=1 cargo test --workspace --test binary reference"
    );
}
