//! Input without an end is refused at a stated size, wherever a file or standard input is read.

use std::process::Command;

use magpie_tests::{Node, WITHIN_A_MINUTE, streams, wrapped};

/// Runs a command with an endless standard input. On Linux, the limit on memory ends a process that reads without a bound.
#[track_caller]
fn check(command: &Command, limit: &str) {
    let script =
        format!("ulimit -d 2000000; LC_ALL=C tr '\\0' x </dev/zero | {WITHIN_A_MINUTE} \"$@\"");
    let (code, _, error) = streams(&mut wrapped(&script, command));
    assert!(
        code == 1 && error.contains(limit),
        "{command:?}: {code}, {error}"
    );
}

#[test]
fn files_of_settings_are_bounded() {
    for settings in [
        &[("config", "/dev/zero")][..],
        &[("cluster_secret_file", "/dev/zero")],
        &[
            ("mqtts_listen", "127.0.0.1:0"),
            ("tls_cert", "/dev/zero"),
            ("tls_key", "/dev/zero"),
        ],
        &[("auth.jwt_secret_file", "/dev/zero")],
    ] {
        check(&Node::new(settings).configured("start"), "limit of 16 MiB");
    }
}

#[test]
fn the_input_of_commands_is_bounded() {
    let node = Node::anonymous();
    for (command, limit) in [
        ("ctl user import /dev/zero", "limit of 256 MiB"),
        ("ctl acl import -", "limit of 16 MiB"),
        ("ctl acl add --file /dev/zero", "limit of 16 MiB"),
        ("ctl status --token-file /dev/zero", "limit of 16 MiB"),
        (
            "ctl user add ann --password-file /dev/zero",
            "limit of 16 MiB",
        ),
        ("ctl user add ann", "at most 1024 bytes"),
        ("pub -t a -f /dev/zero", "limit of 256 MiB"),
        ("pub -t a -s", "limit of 256 MiB"),
        ("pub -t a -l", "limit of 256 MiB"),
        ("pub -t a -n --cafile /dev/zero", "limit of 16 MiB"),
    ] {
        check(&node.command(command), limit);
    }
}
