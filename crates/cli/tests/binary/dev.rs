//! `magpie dev` as its user has it: from one command to a cluster, and nothing left behind.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use magpie_tests::{
    ClusterPermit, Http, PATIENCE, Process, free_ports, kill, magpie, processes_with, run,
    scratch_dir, shell, typed, until, within,
};
use rustix::process::Signal;

struct Dev {
    process: Process,
    mqtt: u16,
    http: u16,
    /// In the command line of each of its nodes, and of no other process.
    data: tempfile::TempDir,
    _permit: ClusterPermit,
}

impl Dev {
    fn start(flags: &[&str]) -> Self {
        Self::start_with(flags, |_| {})
    }

    /// With what else is said about the process.
    fn start_with(flags: &[&str], prepare: impl FnOnce(&mut Command)) -> Self {
        let permit = ClusterPermit::acquire();
        let data = scratch_dir();
        let (mqtt, http, cluster) = (free_ports(3), free_ports(3), free_ports(3));
        let mut command = magpie(&["dev", "--data-dir", data.path().to_str().unwrap()]);
        command.args([
            "--mqtt-port",
            &mqtt.to_string(),
            "--http-port",
            &http.to_string(),
        ]);
        command.args(["--cluster-port", &cluster.to_string()]);
        command.args(flags);
        command.env("MAGPIE_PARTITIONS", "3");
        prepare(&mut command);
        let mut process = Process::start(command);
        process.wait_for("All 3 nodes are ready");
        Self {
            process,
            mqtt,
            http,
            data,
            _permit: permit,
        }
    }

    fn node_directory(&self, number: u16) -> String {
        self.data
            .path()
            .canonicalize()
            .unwrap()
            .join(format!("node{number}"))
            .display()
            .to_string()
    }

    fn http(&self, number: u16) -> String {
        format!("127.0.0.1:{}", self.http + number - 1)
    }
}

#[test]
fn one_command_gives_a_cluster_that_carries_messages_and_survives_a_node() {
    let mut dev = Dev::start_with(&[], |command| _ = command.env_remove("MAGPIE_PARTITIONS"));
    // What it says one can type next works.
    let subscribe = dev.process.wait_for(" sub -p ");
    let publish = dev.process.wait_for(" pub -p ");
    let status = dev.process.wait_for(" ctl status ");
    dev.process.wait_for("Ctrl-C stops everything");
    let mut subscriber = Process::start(typed(&format!("{subscribe} -C 2")));
    let log = dev.process.log();
    assert_eq!(log.contains("not optimized"), cfg!(debug_assertions));
    assert!(!log.contains("rejected a call"), "{log}");
    until("the client has subscribed", || {
        Http::at(dev.http).get("/clients")["clients"][0]["subscriptions"] == 1
    });
    // And acknowledged.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(Process::start(typed(&publish)).end(), Some(0));
    subscriber.wait_for("hello/world good morning");

    assert_eq!(run(&["health", "--http", &dev.http(2)]).0, 0);
    let mut status = Process::start(typed(&status));
    status.wait_for("3 nodes up");
    status.wait_for("node3");
    assert_eq!(status.end(), Some(0));
    let (_, nodes, _) = run(&["ctl", "nodes", "--json", "--http", &dev.http(1)]);
    let nodes: serde_json::Value = serde_json::from_str(&nodes).unwrap();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 3);

    let victim = processes_with(&dev.node_directory(3));
    kill(victim[0], Signal::KILL);
    dev.process.wait_for("node3 was killed by signal 9");
    let again = dev.process.wait_for("start --data-dir");
    assert!(again.contains(&dev.node_directory(3)), "{again}");
    let second = (dev.mqtt + 1).to_string();
    let still_here = "pub -t hello/world -q 1 -m still_here -p";
    let still_here: Vec<&str> = still_here.split(' ').chain([second.as_str()]).collect();
    assert_eq!(run(&still_here).0, 0);
    subscriber.wait_for("hello/world still_here");
    assert_eq!(subscriber.end(), Some(0));

    // One that was started by hand ends with the others.
    let mut by_hand = Process::start(typed(&again));
    by_hand.wait_for("listening");
    dev.process.signal(Signal::INT);
    assert_eq!(dev.process.end(), Some(0));
    (1..=3).for_each(|number| assert!(processes_with(&dev.node_directory(number)).is_empty()));
    assert_eq!(by_hand.end(), Some(0));
}

#[test]
fn clients_are_listed_and_kicked_wherever_they_are() {
    // Beside the first port for MQTT, each node has one of its own.
    let plain = free_ports(3);
    let first = format!("127.0.0.1:{plain}");
    let dev = Dev::start(&["--", "--mqtt-plain-listen", &first]);
    let port = (plain + 1).to_string();
    let mut subscriber = Process::start(magpie(&["sub", "-p", &port, "-i", "a/b", "-t", "x"]));
    let listed = || run(&["ctl", "clients", "--all-nodes", "--http", &dev.http(1)]).1;
    until("the client is listed", || listed().contains("a/b"));
    assert!(listed().contains("node2"));
    let (code, said, error) = run(&["ctl", "kick", "a/b", "--http", &dev.http(1)]);
    assert_eq!(code, 0, "{error}");
    assert!(said.contains("from node2"), "{said}");
    let (code, _, error) = run(&["ctl", "kick", "nobody", "--http", &dev.http(1)]);
    assert_eq!(code, 1);
    assert!(error.contains("no client \"nobody\""), "{error}");
    subscriber.signal(Signal::KILL);
    let _ = subscriber.end();
}

#[test]
fn variables_and_a_configuration_file_are_for_all_nodes() {
    let here = scratch_dir();
    let first = free_ports(3);
    let config = format!(
        "ws_listen = \"127.0.0.1:{first}\"\nlog_level = \"warn\"\napi_token_file = \"token\""
    );
    std::fs::write(here.path().join("magpie.toml"), config).unwrap();
    std::fs::write(here.path().join("token"), "secret").unwrap();
    let mut dev = Dev::start_with(&["--", "--config", "magpie.toml"], |command| {
        command.current_dir(here.path());
        command.env("MAGPIE_SESSION__TOPIC_LEVELS", "2");
        command.env("MAGPIE_HTTP_LISTEN", "127.0.0.1:9883");
    });
    let seen = dev.process.log();
    assert!(seen.contains("MAGPIE_HTTP_LISTEN has no effect"), "{seen}");
    assert!(!seen.contains("INFO"), "{seen}");
    let third = format!("ws://127.0.0.1:{}/mqtt", first + 2);
    dev.process.wait_for(&third);
    let port = (dev.mqtt + 1).to_string();
    let publish = |topic| run(&["pub", "-p", &port, "-t", topic, "-m", "x", "-q", "1"]).0;
    assert_eq!(publish("a/b"), 0);
    assert_ne!(publish("a/b/c"), 0, "the variable has no effect");

    kill(processes_with(&dev.node_directory(3))[0], Signal::KILL);
    let again = dev.process.wait_for("start --data-dir");
    assert!(again.contains("MAGPIE_SESSION__TOPIC_LEVELS=2"), "{again}");
    // In another terminal, another directory.
    let mut by_hand = shell(again.trim());
    by_hand.current_dir("/");
    let mut by_hand = Process::start(by_hand);
    wait_until_ready(&dev.http(3));
    dev.process.signal(Signal::INT);
    assert_eq!(dev.process.end(), Some(0));
    assert_eq!(by_hand.end(), Some(0));
}

/// A busy machine may also keep a node that was ready from being so for a moment.
fn wait_until_ready(http: &str) {
    until("the node is ready", || {
        run(&["health", "--http", http]).0 == 0
    });
}

#[test]
fn a_second_dev_leaves_the_nodes_of_the_first_alone() {
    let dev = Dev::start(&[]);
    let ports = free_ports(9);
    let port = |block: u16| (ports + 3 * block).to_string();
    let data = dev.data.path().to_str().unwrap();
    let (mqtt, http, cluster) = (port(0), port(1), port(2));
    let (code, _, error) = run(&[
        "dev",
        "--data-dir",
        data,
        "--mqtt-port",
        &mqtt,
        "--http-port",
        &http,
        "--cluster-port",
        &cluster,
    ]);
    assert_eq!(code, 1);
    assert!(error.contains("in use by process"), "{error}");
    (1..=3).for_each(|number| wait_until_ready(&dev.http(number)));
}

#[test]
fn no_node_outlives_a_killed_dev() {
    let mut dev = Dev::start(&[]);
    dev.process.signal(Signal::KILL);
    assert_eq!(dev.process.end(), None);
    within(PATIENCE, "the nodes exit", || {
        (1..=3).all(|number| processes_with(&dev.node_directory(number)).is_empty())
    });
}

#[test]
fn a_port_in_use_is_one_clear_sentence() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let (code, _, error) = run(&[
        "dev",
        "--nodes",
        "1",
        "--http-port",
        &port,
        "--mqtt-port",
        &free_ports(1).to_string(),
    ]);
    assert_eq!(code, 1);
    assert_eq!(error.lines().count(), 1, "{error}");
    assert!(
        error.contains(&format!(
            "port {port}, which node1 needs for HTTP, is in use"
        )),
        "{error}"
    );
}

#[test]
fn the_suggested_commands_work_with_an_authenticator_and_a_token() {
    let home = scratch_dir();
    std::fs::write(home.path().join("secret"), "s".repeat(32)).unwrap();
    let mut dev = Dev::start_with(&["--", "--api-token-file", "secret"], |command| {
        command.current_dir(home.path());
        command.env("MAGPIE_AUTH__JWT_SECRET_FILE", "secret");
    });
    dev.process.wait_for("Ctrl-C stops everything");
    let log = dev.process.log();
    let suggested = |text| log.lines().find(|it| it.contains(text)).expect(&log);
    let succeeds = |line: &str| shell(line).output().unwrap().status.success();
    assert!(succeeds(suggested(" ctl status ")), "{log}");
    assert!(succeeds(&format!(
        "echo PASSWORD | {}",
        suggested(" ctl user add ")
    )));
    assert!(succeeds(&format!("{} -E", suggested(" sub -p "))), "{log}");
    until("the last node knows the user", || {
        succeeds(suggested(" pub -p "))
    });
}
