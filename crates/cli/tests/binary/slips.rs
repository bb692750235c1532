//! Ordinary mistakes of operators: each is refused, or explained before it does harm.

mod access;
mod extremes;

use magpie_codec::ProtocolVersion::V5;
use magpie_codec::QoS;
use magpie_tests::{Cluster, Node, output, run, scratch_dir, sh, until};

#[test]
fn the_commands_of_ctl_are_grouped_by_task() {
    for flag in ["-h", "--help"] {
        let (_, help, _) = run(&["ctl", flag]);
        let (_, group) = help.split_once("Maintenance commands:\n").unwrap();
        assert!(group.starts_with("  drain "), "{help}");
        assert!(
            help.contains("Options:\n") && help.contains("--json"),
            "{help}"
        );
        assert!(
            !help.contains("Commands:") && !help.contains('\u{1b}'),
            "{help}"
        );
    }
}

#[test]
fn every_metric_of_a_node_has_a_help_text() {
    let node = Node::anonymous();
    let metrics = node.http.metrics();
    assert!(metrics.contains("# TYPE magpie_replica_memory_bytes "));
    for line in metrics.lines().filter_map(|it| it.strip_prefix("# TYPE ")) {
        let (name, _) = line.split_once(' ').unwrap();
        assert!(metrics.contains(&format!("# HELP {name} ")), "{name}");
    }
}

#[test]
fn the_errors_of_a_newcomer_say_what_to_do() {
    let home = scratch_dir();
    let in_file =
        |lines: &str| format!("printf '{lines}' >a.toml && magpie check-config --config a.toml");
    let seeds = |list| {
        format!("export MAGPIE_CLUSTER_SECRET=0123456789abcdef; magpie check-config --seeds {list}")
    };
    for (line, expected_code, advice) in [
        ("magpie status".to_owned(), 2, "'magpie ctl status'"),
        (
            "magpie ctl drain node2".to_owned(),
            2,
            "'magpie ctl drain --node node2'",
        ),
        ("magpie ctl restore x".to_owned(), 2, "'magpie restore'"),
        (
            "magpie ctl user create x".to_owned(),
            2,
            "'magpie ctl user add'",
        ),
        ("magpie ctl nodes list".to_owned(), 2, "'magpie ctl nodes'"),
        (
            "magpie ctl clients list".to_owned(),
            2,
            "'magpie ctl clients'",
        ),
        ("magpie check-config a.toml".to_owned(), 2, "--config FILE"),
        (
            in_file("mqtt_listen = 127.0.0.1:1883"),
            1,
            "quotation marks",
        ),
        (in_file("listener 1883"), 1, "the file is TOML"),
        (
            in_file("[auth]\\nseeds = []"),
            1,
            "above the first [section]",
        ),
        (in_file("api_token = \"x\""), 1, "api_token_file"),
        (seeds("mqtt://localhost:7883"), 0, "is a URL"),
        (seeds("localhost:1883"), 0, "port of cluster_listen"),
        (seeds("192.0.2.1:7883"), 0, "cannot reach"),
    ] {
        let (code, text) = sh(home.path(), &line);
        assert!(
            code == expected_code && text.contains(advice),
            "{line}: {text}"
        );
    }
}

#[test]
fn durations_are_printed_in_days() {
    let (_, printed, _) = run(&["check-config", "--print"]);
    assert!(
        printed.contains("cluster.erasure_record_age = \"90d\""),
        "{printed}"
    );
    let node = Node::new(&[]).started();
    node.ctl("ban add client:a --for 100d");
    let bans = node.prints("ctl ban list");
    assert!(bans.contains("99d 23h") || bans.contains("100d"), "{bans}");
}

#[test]
fn only_a_backup_that_is_meant_and_kept_counts_as_the_last_one() {
    let node = Node::new(&[]).started();
    let last = || node.http.get("/backup/last");
    let before = last();
    let (code, _, error) = node.run("ctl backup list");
    assert!(
        code == 1 && error.contains("magpie backups list"),
        "{error}"
    );
    assert!(!node.path("list").exists());
    node.prints("ctl backup /dev/null");
    assert_eq!(last(), before);
    node.prints("ctl backup ./list");
    assert!(node.path("list").exists() && last() != before);
}

#[test]
fn a_new_data_directory_may_hold_the_files_that_the_settings_name() {
    for audit_log in ["data/audit.log", "./data/log/audit.log"] {
        let mut node = Node::new(&[("audit_log", audit_log)]).started();
        node.ctl("ban add client:a");
        node.stop();
        let lines = std::fs::read_to_string(node.path(audit_log)).unwrap();
        assert!(lines.contains("ban.add"), "{lines}");

        // The excuse does not cover a directory that has lost its format.
        std::fs::remove_file(node.path("data/FORMAT")).unwrap();
        let (code, text) = output(&mut node.configured("start"));
        assert!(code != 0 && text.contains("but no file FORMAT"), "{text}");
    }
    let mut node = Node::new(&[("config", "data/magpie.toml")]);
    std::fs::create_dir(node.data_dir()).unwrap();
    node.write("data/magpie.toml", "cluster_secret_file = 'data/secret'");
    node.write("data/secret", "the secret of a test");
    node.start();
}

#[test]
fn files_that_nfs_has_hidden_are_saved() {
    let mut node = Node::new(&[("audit_log", "audit.log")]).started();
    node.ctl("ban add client:first");
    node.prints("pub -q 1 -r -t a -m kept");
    node.freeze();
    // What `rm` leaves of open files on NFS.
    let hide = "n=0; for file in audit.log data/LOCK data/FORMAT data/node.json data/log/*.log; do \
                n=$((n + 1)); mv $file $(dirname $file)/.nfs00$n; done";
    assert_eq!(node.sh(hide), (0, String::new()));
    node.thaw();
    node.wait_for("the deleted files are saved");
    node.ctl("ban add client:second");
    node.stop();
    assert_eq!(node.sh("find . -name '.nfs*' -delete").0, 0);
    let lines = std::fs::read_to_string(node.path("audit.log")).unwrap();
    assert!(
        lines.contains("client:first") && lines.contains("client:second"),
        "{lines}"
    );
    node.start();
    assert_eq!(node.prints("sub -t a -C 1 -W 60"), "kept\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_session_is_listed_with_its_subscriptions() {
    let cluster = Cluster::shared();
    let [one, two, _] = &cluster.nodes;
    let mut options = one.options(V5);
    options.client_id = "slips-clean".try_into().unwrap();
    let client = magpie_client::Client::connect(options).await.unwrap();
    for filter in ["slips/a", "slips/b"] {
        client.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    }
    let listed = two.ctl("sessions list --after slips-clea --limit 1");
    assert_eq!(listed["sessions"][0]["subscriptions"], 2, "{listed}");
    let shown = two.ctl("sessions show slips-clean");
    assert_eq!(shown["subscriptions"][1]["filter"], "slips/b", "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebalance_stops_after_a_few_clients_if_none_arrives() {
    let cluster = Cluster::calm();
    let [full, other, _] = &cluster.nodes;
    // These do not reconnect, as if the other nodes refused them.
    let clients = futures::future::join_all((0..45).map(|_| full.client(V5))).await;
    let warning = full.prints("ctl drain --dry-run");
    assert!(warning.contains("no other node has a client"), "{warning}");

    let (code, _, error) = other.run("ctl rebalance --wait 0 --timeout 2");
    assert!(
        code == 1 && error.contains("5 clients were disconnected, but only 0 arrived"),
        "{error}"
    );
    until("the other clients stay", || {
        full.http.get("/status")["clients"] == clients.len() - 5
    });
}
