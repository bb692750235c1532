//! A data directory with a deleted or damaged file: `inspect` and `start` name it, and say what to do.

use std::path::Path;

use crate::backup::{node_in, sh};
use crate::common::free_ports;

/// Runs a command on `copy`, which is `data` after `damage`. Returns its output.
fn after(home: &Path, damage: &str, command: &str, code: i32) -> String {
    let copy = format!("rm -rf copy && cp -a data copy && cd copy && {damage}");
    assert_eq!(sh(home, "", &copy), (0, String::new()), "{damage}");
    let (found, output) = sh(home, "127.0.0.1:0", command);
    assert_eq!(found, code, "{damage}: {output}");
    output
}

#[test]
fn damage_is_named_with_what_to_do() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let (node, http, mqtt) = node_in(&home.join("data"), &[]);
    // The erasure moves the message from the log to a history file.
    let fill = format!(
        "magpie ctl history set 'chat/#' --for 1d && magpie pub -p {mqtt} -q 1 -t chat/a -m x && \
         magpie ctl erasure topic chat/a --yes && magpie ctl erasure flush"
    );
    let (code, output) = sh(home, &http, &fill);
    assert_eq!(code, 0, "{output}");
    drop(node);
    assert!(after(home, "true", "magpie inspect copy", 0).contains("is intact"));

    let output = after(home, "rm history/*/*.run", "magpie inspect copy", 1);
    let is_named = output.contains("a history file is missing in history/");
    assert!(
        is_named && output.contains("Keep the directory"),
        "{output}"
    );
    assert!(!output.contains("is intact"), "{output}");

    let ports = free_ports(2);
    // The timeout ends a node that starts although it should not.
    let start = format!(
        "timeout 60 '{}' start --data-dir copy --mqtt-listen 127.0.0.1:{ports} --cluster-listen 127.0.0.1:{}",
        env!("CARGO_BIN_EXE_magpie"),
        ports + 1
    );
    for (damage, named) in [
        (
            "rm log/*.log",
            "copy/log: damaged: the files of the write-ahead log",
        ),
        ("rm node.json", "node.json"),
        (
            "echo overwritten >db/conf",
            "copy/db: damaged: a file of the key-value store",
        ),
        (
            "rm -r db && mkdir db",
            "entries are missing between the checkpoint",
        ),
    ] {
        for (command, code) in [("magpie inspect copy", 1), (&start, 71)] {
            let output = after(home, damage, command, code);
            let has_advice = output.contains("Do not delete the directory");
            assert!(output.contains(named) && has_advice, "{damage}: {output}");
        }
    }
}

/// The simulation covers the repair from other replicas.
#[test]
fn a_queued_message_without_an_intact_copy_is_counted_as_lost() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let hasty = [("MAGPIE_CLUSTER__LOG_RETAIN", "300ms")];
    let run = |http: &str, line: &str| {
        let (code, output) = sh(home, http, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    let phone =
        |mqtt: &str, options| format!("magpie sub -p {mqtt} -q 1 -t inbox -c -i phone {options}");
    let (node, http, mqtt) = node_in(&home.join("data"), &hasty);
    run(&http, &phone(&mqtt, "-E"));
    for text in ["first", "second", "third"] {
        run(
            &http,
            &format!("magpie pub -p {mqtt} -q 1 -t inbox -m {text}"),
        );
    }
    // The erasure moves the messages from the log to a payload file.
    run(
        &http,
        "magpie ctl erasure flush && magpie ctl backup whole.backup",
    );
    run(
        &http,
        &format!("magpie pub -p {mqtt} -q 1 -t inbox -m fourth"),
    );
    drop(node);

    let output = after(home, "rm -r payloads", "magpie inspect copy", 1);
    assert!(
        output.contains("3 queued messages of partition"),
        "{output}"
    );
    let flip = "LC_ALL=C sed -i s/second/SECOND/ payloads/*";
    let output = after(home, flip, "magpie inspect copy", 1);
    assert!(
        output.contains("copy/payloads/raft-") && output.contains("checksum"),
        "{output}"
    );
    let warning = "1 queued messages are not restored";
    let restore = |name, sources| {
        run(
            "",
            &format!("magpie restore --yes --data-dir {name} {sources}"),
        )
    };
    assert!(restore("partial", "--from-data-dir copy").contains(warning));
    assert!(!restore("whole", "whole.backup --from-data-dir copy").contains(warning));

    let (node, http, mqtt) = node_in(&home.join("whole"), &hasty);
    assert_eq!(
        run(&http, &phone(&mqtt, "-C 4 -W 60")),
        "first\nsecond\nthird\nfourth\n"
    );
    drop(node);
    let (_node, http, mqtt) = node_in(&home.join("copy"), &hasty);
    assert_eq!(
        run(&http, &phone(&mqtt, "-C 3 -W 60")),
        "first\nthird\nfourth\n"
    );
    let alarms = sh(home, &http, "magpie ctl alarms").1;
    assert!(
        alarms.contains("1 queued messages were lost because no replica has an intact copy"),
        "{alarms}"
    );
}
