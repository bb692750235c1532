//! The lists of what was released, and the binary that they are compared with.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::magpie;

/// Names the binary of a release. The tests then add what it has to the lists, and compare nothing.
const RELEASE: &str = "SURFACE_OF";

/// The binary that is tested, or the release.
pub(super) fn binary(arguments: &[&str]) -> Command {
    let ours = magpie(arguments);
    let Some(release) = std::env::var_os(RELEASE) else {
        return ours;
    };
    let mut command = Command::new(release);
    command.args(arguments);
    // As in `magpie()`: no settings from the environment of the tests.
    for (name, _) in ours.get_envs() {
        command.env_remove(name);
    }
    command
}

/// `magpie start` in this directory, on three ports in a row: MQTT, HTTP, cluster.
pub(super) fn start(data: &Path, ports: u16, flags: &[&str]) -> Command {
    let mut command = binary(&["start", "--data-dir"]);
    command.arg(data);
    let listeners = ["--mqtt-listen", "--http-listen", "--cluster-listen"];
    for (listen, port) in listeners.iter().zip(ports..) {
        command.arg(listen).arg(format!("127.0.0.1:{port}"));
    }
    command.args(flags);
    command
}

/// Runs to the end; gives the exit code, and standard output and standard error in one text.
pub(super) fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.code().unwrap(), text.concat())
}

/// The lines of a list.
pub(super) fn released(list: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(path(list)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// The root of the clone that the test runs in, which need not be the one that it was built in.
pub(super) fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../..")
}

fn path(list: &str) -> PathBuf {
    root().join(format!("tests/surface/{list}.txt"))
}

/// Fails if something in the list was not found; or adds what was found, if a release is given.
pub(super) fn check(list: &str, found: &BTreeSet<String>) {
    let mut released = released(list);
    if std::env::var_os(RELEASE).is_some() {
        released.extend(found.iter().cloned());
        let lines: Vec<String> = released.into_iter().map(|line| line + "\n").collect();
        std::fs::write(path(list), lines.concat()).unwrap();
        return;
    }
    assert!(!released.is_empty(), "tests/surface/{list}.txt is missing");
    let gone: Vec<&str> = released.difference(found).map(String::as_str).collect();
    assert!(
        gone.is_empty(),
        "released, in tests/surface/{list}.txt, and gone:\n  {}",
        gone.join("\n  ")
    );
}
