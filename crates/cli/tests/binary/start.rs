//! `magpie start` as an operator and a service manager have it: signals, exit codes, sentences.

use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use magpie_tests::{Node, Process, Settings, run, scratch_dir, sh};
use rustix::process::Signal;

#[test]
fn a_node_stops_as_asked_and_starts_again() {
    let mut node = Node::new(&[]);
    node.unset("partitions");
    for signal in [Signal::TERM, Signal::INT] {
        let mut process = Process::start(node.configured("start"));
        let line = process.wait_for("magpie starts");
        assert!(
            line.contains("node_id=") && line.contains(&node.http.address),
            "{line}"
        );
        process.wait_for("listening");
        assert_eq!(node.run("health").0, 0);
        process.signal(signal);
        assert_eq!(process.end(), Some(0));
        assert_eq!(node.run("health").0, 1);
    }
}

#[test]
fn debug_lines_of_a_connection_name_its_client_and_address() {
    let mut node = Node::new(&[("log_level", "info,magpie_broker=debug")]).started();
    node.prints("pub -i sensor-7 -t a -m hello");
    let line = node.wait_for("connection closed");
    assert!(line.contains("connection{remote=127.0.0.1:"), "{line}");
    assert!(line.contains(r#"client_id="sensor-7"}"#), "{line}");
}

#[test]
fn settings_that_a_formed_cluster_ignores_are_warned_of() {
    let data = scratch_dir();
    let start = |settings: Settings<'_>| {
        let node = Node::at(data.path(), "data", settings).started();
        node.process().log()
    };
    let log = start(&[("partitions", "2"), ("direct_filters", "b,a")]);
    assert!(!log.contains("is ignored"), "{log}");
    let log = start(&[
        ("partitions", "3"),
        ("replication_factor", "5"),
        ("direct_filters", "a"),
    ]);
    for warning in [
        "partitions: 3 is ignored, because the cluster was formed with 2",
        "replication_factor: 5 is ignored, because it applies only when a cluster forms, and the last factor that this node knows is 3",
        r#"direct_filters: ["a"] is ignored, because the cluster was formed with ["a", "b"]"#,
    ] {
        assert!(log.contains(warning), "{log}");
    }
}

#[test]
fn a_service_manager_is_told() {
    let node = Node::new(&[]);
    let path = node.path("notify");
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
    let mut command = node.configured("start");
    command.env("NOTIFY_SOCKET", &path);
    let mut process = Process::start(command);
    let seen = wait_for("READY=1");
    assert!(seen.contains("STATUS="), "{seen}");
    // What the manager starts next finds the broker there.
    TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    process.signal(Signal::TERM);
    wait_for("STOPPING=1");
    assert_eq!(process.end(), Some(0));
}

#[test]
fn a_drained_node_goes_on_until_it_is_stopped() {
    let mut node = Node::new(&[]).started();
    // There is nobody to hand the leaderships to.
    let (code, _, error) = node.run("ctl drain --timeout 8");
    assert_eq!(code, 1);
    assert!(error.contains("still has 0 clients and leads"), "{error}");
    let (code, _, error) = node.run("health");
    assert_eq!(
        (code, error.as_str()),
        (1, "magpie: not ready: the node is draining\n")
    );
    node.stop();
}

#[test]
fn a_second_process_in_the_same_directory_is_refused() {
    let first = Node::new(&[]).started();
    refused(Node::at(&first.path(""), "data", &[]));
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

#[test]
fn check_config_names_the_changed_defaults_that_apply() {
    let notes = |settings: &[(&str, &str)]| {
        let node = Node::new(settings);
        node.write("token", "0123456789abcdef0123456789abcdef");
        let (code, _, error) = magpie_tests::streams(&mut node.configured("check-config"));
        assert_eq!(code, 0, "{error}");
        [
            "trust_loopback",
            "$delayed/",
            "sso.other_client_ids",
            "needs a history rule",
        ]
        .map(|change| error.contains(change))
    };
    assert_eq!(notes(&[]), [true, true, false, false]);
    let sso = [
        ("sso.issuer", "https://id.example.com"),
        ("sso.client_id", "dashboard"),
        ("sso.scopes", "admins=admin"),
    ];
    assert_eq!(
        notes(&[&sso[..], &[("cluster.chats", "true")]].concat()),
        [true; 4]
    );
    let decided = [
        ("api_token_file", "token"),
        ("cluster.delayed", "false"),
        ("sso.other_client_ids", "scripts"),
    ];
    assert_eq!(notes(&[sso, decided].concat()), [false; 4]);
}

/// Runs a node that must refuse to start, and returns its output.
fn refused(mut node: Node) -> String {
    assert_eq!(node.spawn().end(), Some(1));
    node.process().log()
}

#[test]
fn no_node_starts_in_the_directory_of_a_refused_restore() {
    let home = scratch_dir();
    Node::at(home.path(), "old", &[])
        .started()
        .ctl("backup good");
    std::fs::write(home.path().join("bad"), "no backup").unwrap();
    let restore = |arguments: &str, data: &tempfile::TempDir| {
        let line = format!("magpie restore {arguments} --data-dir {:?}", data.path());
        sh(home.path(), &line)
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
        let data = scratch_dir();
        assert_eq!(restore(arguments, &data).0, 1, "{arguments}");
        let log = refused(Node::at(data.path(), ".", &[]));
        assert!(log.contains("run magpie restore again"), "{log}");
        last = Some(data);
    }

    let data = last.unwrap();
    let (code, output) = restore("good", &data);
    assert_eq!(code, 0, "{output}");
    let id = output.split_once("--cluster-id ").unwrap().1.trim();
    let node = Node::at(data.path(), ".", &[("cluster_id", id)]).started();
    let status = node.prints("ctl status");
    assert!(status.contains(&format!("cluster  {id}:")), "{status}");
}

#[test]
fn a_node_with_a_cluster_id_forms_no_cluster_and_refuses_the_data_of_another() {
    const ID: &str = "12345678901234567890123456789012";
    let data = scratch_dir();
    let pinned = |id| Node::at(data.path(), ".", &[("cluster_id", id)]);
    assert!(refused(pinned("1234")).contains("32 hexadecimal digits"));
    assert!(refused(pinned(ID)).contains("no seeds"));
    let left = std::fs::read_dir(data.path()).unwrap().count();
    assert_eq!(left, 0, "the directory stays fit for a restore");

    // An empty value is no id.
    let mut unpinned = Node::at(data.path(), ".", &[]).configured("start");
    unpinned.env("MAGPIE_CLUSTER_ID", "");
    Process::start(unpinned).wait_for("listening");
    let log = refused(pinned(ID));
    assert!(
        log.contains(&format!("is {ID}, but the data directory")),
        "{log}"
    );
}

#[test]
fn a_restored_node_reports_a_seed_of_the_old_cluster_that_serves_clients() {
    let secret = ("cluster_secret", "the secret of a test");
    let old = Node::new(&[secret]).started();
    let restore = "magpie ctl backup good && magpie restore good --data-dir new";
    assert_eq!(old.sh(restore).0, 0);
    let mut new = Node::at(&old.path(""), "new", &[secret, ("seeds", old.seed())]);
    let line = new.spawn().wait_for("split cluster");
    assert!(line.contains(old.seed()), "{line}");
}
