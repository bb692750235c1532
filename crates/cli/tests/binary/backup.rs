//! `ctl backup` and `inspect`, as an operator uses them.

mod clusters;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use magpie_tests::{Node, Process, full_device, magpie, scratch_dir};
use rustix::process::Signal;
use serde_json::{Value, json};

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "needs /dev/full")]
fn a_backup_to_a_full_device_fails_and_is_not_recorded() {
    let node = Node::anonymous();
    let device = full_device();
    let (code, _, error) = node.run(&format!("ctl backup {device}"));
    assert_eq!(code, 1, "{error}");
    assert!(
        error.contains(&format!("{device} cannot be written")),
        "{error}"
    );
    assert_eq!(node.ctl("status")["last_backup_ms"], Value::Null);
}

#[test]
fn a_backup_is_written_verified_recorded_and_pruned() {
    let node = Node::anonymous();
    let home = node.path("");
    let ok = |line: &str| {
        let (code, text) = node.sh(line);
        assert_eq!(code, 0, "{line}: {text}");
        text
    };
    let refused = |line: &str, why: &str| {
        let (code, text) = node.sh(line);
        assert!(code == 1 && text.contains(why), "{line}: {code} {text}");
    };
    let parsed = |line: &str| serde_json::from_str::<Value>(&ok(line)).unwrap();
    let last_ms = || parsed("magpie ctl --json status")["last_backup_ms"].clone();
    node.prints("sub -i phone -c -x 600 -q 1 -t news -E");
    node.prints("pub -q 1 -t news -m queued");
    node.prints("pub -q 1 -t state -r -m retained");
    ok("echo 'a secret' | magpie ctl user add ann");

    // A backup that was not stored does not count.
    refused("magpie ctl backup missing/a", "missing/a cannot be written");
    refused("magpie ctl backup a --keep 2", "a is not a directory");
    assert_eq!(last_ms(), Value::Null);

    fs::write(home.join("a"), "the previous backup").unwrap();
    let written = parsed("magpie ctl --json backup a");
    let metadata = home.join("a").metadata().unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    assert_eq!(written["bytes"], metadata.len());
    assert_eq!(written["started_ms"], last_ms());
    let seconds = last_ms().as_u64().unwrap() / 1000;
    let metric = format!("\nmagpie_backup_last_timestamp_seconds {seconds}\n");
    assert!(node.http.metrics().contains(&metric));

    for line in [
        "magpie inspect --json a",
        "magpie ctl backup - 2>/dev/null | magpie inspect --json -",
    ] {
        let found = parsed(line);
        let counts = [
            "users",
            "sessions",
            "messages",
            "retained_messages",
            "partitions",
        ];
        assert_eq!(
            json!(counts.map(|name| &found[name])),
            json!([1, 1, 2, 1, 2])
        );
        assert_eq!(found["cluster_id"], written["cluster_id"]);
    }
    assert!(ok("magpie inspect a").contains("retained messages  1"));

    let mut bytes = fs::read(home.join("a")).unwrap();
    fs::write(home.join("short"), &bytes[..bytes.len() - 1]).unwrap();
    refused(
        "magpie inspect short",
        &format!("truncated at byte {}, in the manifest", bytes.len() - 1),
    );
    let section = bytes.windows(14).position(|it| it == b"{\"partition\":1");
    bytes[section.unwrap() + 70] ^= 1;
    fs::write(home.join("damaged"), &bytes).unwrap();
    refused(
        "magpie inspect damaged",
        "in partition 1: its checksum does not match",
    );
    refused("magpie inspect data/FORMAT", "not a MagpieMQ backup");

    let directory = home.join("backups");
    fs::create_dir(&directory).unwrap();
    let [oldest, older] = [
        "magpie-20200101T000000Z.backup",
        "magpie-20210101T000000Z.backup",
    ];
    for name in [
        oldest,
        older,
        "magpie-mine.backup",
        ".magpie-backup-abc.partial",
    ] {
        let file = File::create(directory.join(name)).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
    }
    for name in [oldest, older] {
        ok(&format!("magpie ctl backup backups/{name}"));
    }
    let written = parsed("magpie ctl --json backup backups --keep 2");
    let newest = written["file"].as_str().unwrap().strip_prefix("backups/");
    assert_eq!(
        names(&directory),
        [older, newest.unwrap(), "magpie-mine.backup"]
    );
    assert!(
        !names(&home.join("data"))
            .iter()
            .any(|it| it.starts_with('.'))
    );
}

#[test]
fn an_unfinished_download_leaves_the_previous_backup_and_no_other_file() {
    let start = magpie_backup::preamble();
    let failed = [&start[..], &magpie_backup::failure_note("no quorum")].concat();
    for (body, signal, expected) in [
        (&start, None, "truncated at byte 12"),
        (&failed, None, "the backup failed: no quorum"),
        (&start, Some(Signal::INT), "the backup was interrupted"),
    ] {
        let home = scratch_dir();
        let file = home.path().join("a");
        fs::write(&file, "the previous backup").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let http = listener.local_addr().unwrap().to_string();
        let mut ctl = Process::start(magpie(&[
            "ctl",
            "--http",
            &http,
            "backup",
            file.to_str().unwrap(),
        ]));
        let (mut stream, _) = listener.accept().unwrap();
        let request = BufReader::new(&stream).lines().map(Result::unwrap);
        request.take_while(|line| !line.is_empty()).for_each(drop);
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
            .unwrap();
        stream.write_all(body).unwrap();
        match signal {
            Some(signal) => ctl.signal(signal),
            None => stream.shutdown(std::net::Shutdown::Write).unwrap(),
        }
        assert_eq!(ctl.end(), Some(1));
        assert!(ctl.log().contains(expected), "{}", ctl.log());
        assert_eq!(names(home.path()), ["a"]);
        assert_eq!(fs::read(&file).unwrap(), b"the previous backup");
    }
}
