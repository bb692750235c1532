//! `magpie start` as an operator and a service manager have it: signals, exit codes, sentences.

use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use crate::backup::{node_in, sh};
use crate::common::{Process, free_ports, magpie, run};
use rustix::process::Signal;

/// A cluster of one.
fn node(data: &tempfile::TempDir, ports: u16) -> Command {
    let at = |offset: u16| format!("127.0.0.1:{}", ports + offset);
    let mut command = magpie(&["start", "--data-dir", data.path().to_str().unwrap()]);
    command.args([
        "--mqtt-listen",
        &at(0),
        "--http-listen",
        &at(1),
        "--cluster-listen",
        &at(2),
    ]);
    command
}

#[test]
fn a_node_stops_as_asked_and_starts_again() {
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let http = format!("127.0.0.1:{}", ports + 1);
    for signal in [Signal::TERM, Signal::INT] {
        let mut process = Process::start(node(&data, ports));
        let line = process.wait_for("magpie starts");
        assert!(line.contains("node_id=") && line.contains(&http), "{line}");
        process.wait_for("listening");
        assert_eq!(run(&["health", "--http", &http]).0, 0);
        process.signal(signal);
        assert_eq!(process.end(), Some(0), "{}", process.seen);
        assert_eq!(run(&["health", "--http", &http]).0, 1);
    }
}

#[test]
fn debug_lines_of_a_connection_name_its_client_and_address() {
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let mut command = node(&data, ports);
    command.args(["--log-level", "info,magpie_broker=debug"]);
    let mut process = Process::start(command);
    process.wait_for("listening");
    let publish = format!("pub -p {ports} -i sensor-7 -t a -m hello");
    assert_eq!(run(&publish.split(' ').collect::<Vec<_>>()).0, 0);
    let line = process.wait_for("connection closed");
    assert!(line.contains("connection{remote=127.0.0.1:"), "{line}");
    assert!(line.contains(r#"client_id="sensor-7"}"#), "{line}");
}

#[test]
fn settings_that_a_formed_cluster_ignores_are_warned_of() {
    let data = tempfile::tempdir().unwrap();
    let start = |flags: &str| {
        let mut command = node(&data, free_ports(3));
        command.args(flags.split(' '));
        let mut process = Process::start(command);
        process.wait_for("listening");
        process.seen.clone()
    };
    let log = start("--partitions 2 --direct-filters b,a");
    assert!(!log.contains("is ignored"), "{log}");
    let log = start("--partitions 3 --replication-factor 5 --direct-filters a");
    for warning in [
        "partitions: 3 is ignored, because the cluster was formed with 2",
        "replication_factor: 5 is ignored, because the cluster was formed with 3",
        r#"direct_filters: ["a"] is ignored, because the cluster was formed with ["a", "b"]"#,
    ] {
        assert!(log.contains(warning), "{log}");
    }
}

#[test]
fn a_service_manager_is_told() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let wait_for = |text: &str| {
        let mut told = [0; 500];
        let mut seen = String::new();
        while !seen.contains(text) {
            let length = manager.recv(&mut told).expect(&seen);
            seen += std::str::from_utf8(&told[..length]).unwrap();
            seen += "\n";
        }
        seen
    };
    let ports = free_ports(3);
    let node_data = tempfile::tempdir().unwrap();
    let mut command = node(&node_data, ports);
    command.env("NOTIFY_SOCKET", &path);
    let mut process = Process::start(command);
    let seen = wait_for("READY=1");
    assert!(seen.contains("STATUS="), "{seen}");
    // What the manager starts next finds the broker there.
    TcpStream::connect(("127.0.0.1", ports)).unwrap();
    process.signal(Signal::TERM);
    wait_for("STOPPING=1");
    assert_eq!(process.end(), Some(0), "{}", process.seen);
}

#[test]
fn a_drained_node_goes_on_until_it_is_stopped() {
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let http = format!("127.0.0.1:{}", ports + 1);
    let mut process = Process::start(node(&data, ports));
    process.wait_for("listening");
    // There is nobody to hand the leaderships to.
    let (code, _, error) = run(&["ctl", "drain", "--timeout", "8", "--http", &http]);
    assert_eq!(code, 1);
    assert!(error.contains("still has 0 clients and leads"), "{error}");
    let (code, _, error) = run(&["health", "--http", &http]);
    assert_eq!(
        (code, error.as_str()),
        (1, "magpie: not ready: the node is draining\n")
    );
    process.signal(Signal::TERM);
    assert_eq!(process.end(), Some(0), "{}", process.seen);
}

#[test]
fn a_second_process_in_the_same_directory_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let mut first = Process::start(node(&data, free_ports(3)));
    first.wait_for("listening");
    let mut second = Process::start(node(&data, free_ports(3)));
    assert_eq!(second.end(), Some(1), "{}", second.seen);
}

#[test]
fn what_cannot_work_is_told_at_once_and_with_exit_code_1() {
    let (code, _, error) = run(&[
        "start",
        "--seeds",
        "a:1,b",
        "--max-half-open",
        "0",
        "--log-format",
        "xml",
    ]);
    assert_eq!(code, 1);
    assert_eq!(error.lines().count(), 4, "{error}");
    let (code, _, same) = run(&[
        "check-config",
        "--seeds",
        "a:1,b",
        "--max-half-open",
        "0",
        "--log-format",
        "xml",
    ]);
    assert_eq!(code, 1);
    assert_eq!(error.trim_start_matches("magpie: "), same);
    assert_eq!(run(&["check-config"]).0, 0);
    assert_eq!(run(&["start", "--no-such-flag"]).0, 2);
}

/// Runs a node that must refuse to start, and returns its output.
fn refused(command: Command) -> String {
    let mut process = Process::start(command);
    assert_eq!(process.end(), Some(1), "{}", process.seen);
    process.seen.clone()
}

#[test]
fn no_node_starts_in_the_directory_of_a_refused_restore() {
    let home = tempfile::tempdir().unwrap();
    let (old, http, _) = node_in(&home.path().join("old"), &[]);
    assert_eq!(sh(home.path(), &http, "magpie ctl backup good").0, 0);
    drop(old);
    std::fs::write(home.path().join("bad"), "no backup").unwrap();
    let restore = |arguments: &str, data: &tempfile::TempDir| {
        let line = format!("magpie restore {arguments} --data-dir {:?}", data.path());
        sh(home.path(), "", &line)
    };
    let mut last = None;
    for arguments in [
        "missing",
        "bad",
        "old",
        "good --from-data-dir bad",
        "good --partitions 3",
        "--from-data-dir old </dev/null",
    ] {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(restore(arguments, &data).0, 1, "{arguments}");
        let log = refused(node(&data, free_ports(3)));
        assert!(log.contains("run magpie restore again"), "{log}");
        last = Some(data);
    }

    let data = last.unwrap();
    let (code, output) = restore("good", &data);
    assert_eq!(code, 0, "{output}");
    let id = output.split_once("--cluster-id ").unwrap().1.trim();
    let (_node, http, _) = node_in(data.path(), &[("MAGPIE_CLUSTER_ID", id)]);
    let status = sh(home.path(), &http, "magpie ctl status").1;
    assert!(status.contains(&format!("cluster  {id}:")), "{status}");
}

#[test]
fn a_node_with_a_cluster_id_forms_no_cluster_and_refuses_the_data_of_another() {
    const ID: &str = "12345678901234567890123456789012";
    let data = tempfile::tempdir().unwrap();
    let pinned = |id: &str| {
        let mut command = node(&data, free_ports(3));
        command.args(["--cluster-id", id]);
        command
    };
    assert!(refused(pinned("1234")).contains("32 hexadecimal digits"));
    assert!(refused(pinned(ID)).contains("no seeds"));
    let left = std::fs::read_dir(data.path()).unwrap().count();
    assert_eq!(left, 0, "the directory stays fit for a restore");

    // An empty value is no id.
    drop(node_in(data.path(), &[("MAGPIE_CLUSTER_ID", "")]));
    let log = refused(pinned(ID));
    assert!(
        log.contains(&format!("is {ID}, but the data directory")),
        "{log}"
    );
}

#[test]
fn a_restored_node_reports_a_seed_of_the_old_cluster_that_serves_clients() {
    let home = tempfile::tempdir().unwrap();
    let secret = ("MAGPIE_CLUSTER_SECRET", "the secret of a test");
    let (_old, http, mqtt) = node_in(&home.path().join("old"), &[secret]);
    let data = tempfile::tempdir().unwrap();
    let restore = format!(
        "magpie ctl backup good && magpie restore good --data-dir {:?}",
        data.path()
    );
    assert_eq!(sh(home.path(), &http, &restore).0, 0);
    let seed = format!("127.0.0.1:{}", mqtt.parse::<u16>().unwrap() + 2);
    let mut command = node(&data, free_ports(3));
    command.envs([secret]).args(["--seeds", &seed]);
    let line = Process::start(command).wait_for("split cluster");
    assert!(line.contains(&seed), "{line}");
}
