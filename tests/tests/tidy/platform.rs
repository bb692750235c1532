//! The tree builds and runs on both Linux and macOS.

use std::collections::BTreeSet;

use super::tree::{fail_on, files};

/// The product's place, the kit's place, two programs that need Linux, and this file.
const PLACES: [&str; 5] = [
    "crates/base/platform/",
    "tests/src/platform.rs",
    "tests/simulation/",
    "crates/cluster/raft/benches/floor.rs",
    "tests/tests/tidy/platform.rs",
];

/// Conditions, calls, paths and GNU tools. The compiler would not find the last two kinds.
const SPECIFIC: [&str; 16] = [
    "target_os",
    "target_vendor",
    "os::linux",
    "libc::",
    "fallocate(",
    "prlimit(",
    "fsync(&",
    "fdatasync(",
    "/proc/",
    "\"/proc\"",
    "/sys/fs",
    "/dev/shm",
    "/dev/full",
    "sed -i",
    "truncate -s",
    "| timeout ",
];

#[test]
fn the_calls_of_one_system_are_in_their_place() {
    let mut found = Vec::new();
    for file in files() {
        if !file.path.ends_with(".rs") || PLACES.iter().any(|it| file.path.starts_with(it)) {
            continue;
        }
        for (number, line) in (1..).zip(file.text.lines().map(str::trim_start)) {
            let is_ignore = line.starts_with("#[cfg_attr(target_os = \"macos\", ignore = ");
            if !is_ignore && !line.starts_with("//") && SPECIFIC.iter().any(|it| line.contains(it))
            {
                found.push(format!("{}:{number}: {line}", file.path));
            }
        }
    }
    fail_on(&found, "use `magpie_platform`, or tests/src/platform.rs");
}

#[test]
fn no_paths_differ_only_in_case() {
    let mut seen = BTreeSet::new();
    let paths = files().into_iter().map(|file| file.path);
    let found: Vec<String> = paths.filter(|it| !seen.insert(it.to_lowercase())).collect();
    fail_on(&found, "a clone on macOS would have only one of the files");
}
