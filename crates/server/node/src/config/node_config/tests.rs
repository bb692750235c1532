#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;

fn load(variables: &[(&str, &str)]) -> Result<NodeConfig, Problems> {
    NodeConfig::load(&Layers {
        variables: variables
            .iter()
            .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
            .collect(),
        ..Layers::default()
    })
}

fn check(variables: &[(&str, &str)], expected: &[&str]) {
    let problems = load(variables).map_or_else(|problems| problems.to_string(), |_| String::new());
    assert_eq!(problems.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn the_defaults_can_be_started() {
    let config = load(&[]).unwrap_or_else(|problems| panic!("{problems}"));
    assert_eq!(config.cluster.cluster_advertise, "127.0.0.1:7883");
    assert_eq!(config.cluster.mqtt_addr, "127.0.0.1:1883");
    assert_eq!(config.cluster.http_addr, "127.0.0.1:9883");
}

#[test]
fn a_short_cluster_secret_is_a_warning() {
    let warnings = |secret| {
        load(&[("MAGPIE_CLUSTER_SECRET", secret)])
            .ok()
            .unwrap()
            .warnings
    };
    let short = warnings("x")[0].to_string();
    assert!(
        short.starts_with("MAGPIE_CLUSTER_SECRET: the secret is too short"),
        "{short}"
    );
    assert_eq!(warnings("0123456789abcdef"), []);
}

#[test]
fn a_second_cluster_secret_needs_a_first_but_no_file() {
    let second = ("MAGPIE_SECOND_CLUSTER_SECRET_FILE", "absent");
    check(&[second, ("MAGPIE_CLUSTER_SECRET", "x")], &[]);
    check(
        &[second],
        &[
            "MAGPIE_SECOND_CLUSTER_SECRET_FILE: needs a first secret: set cluster_secret_file, or MAGPIE_CLUSTER_SECRET",
        ],
    );
}

#[test]
fn a_cluster_needs_a_secret_and_a_reachable_address() {
    let seeds = ("MAGPIE_SEEDS", "a:7883,b,:1,c:0");
    let problems = load(&[seeds, ("MAGPIE_CLUSTER_LISTEN", "0.0.0.0:7883")])
        .err()
        .unwrap();
    let text = problems.to_string();
    assert_eq!(problems.0.len(), 5, "{text}");
    assert!(
        text.contains("cluster_secret_file: a cluster with seeds needs a secret"),
        "{text}"
    );
    assert!(text.contains("MAGPIE_SEEDS: \"b\" has no port"), "{text}");
    assert!(text.contains("MAGPIE_SEEDS: \":1\" has no host"), "{text}");
    assert!(
        text.contains("MAGPIE_SEEDS: \"c:0\" has no valid port"),
        "{text}"
    );
    assert!(text.contains("cluster_advertise: must be set"), "{text}");
}

#[test]
fn listeners_on_all_interfaces_are_announced_with_the_advertised_host() {
    let config = load(&[
        ("MAGPIE_SEEDS", "n1:7883,n2:7883,n3:7883"),
        ("MAGPIE_CLUSTER_SECRET", "s"),
        ("MAGPIE_CLUSTER_LISTEN", "0.0.0.0:7883"),
        ("MAGPIE_CLUSTER_ADVERTISE", "n1:7883"),
        ("MAGPIE_MQTT_LISTEN", "[::]:1883"),
        ("MAGPIE_HTTP_LISTEN", "0.0.0.0:9883"),
        ("MAGPIE_ALLOW_ANONYMOUS", "true"),
    ])
    .unwrap_or_else(|problems| panic!("{problems}"));
    assert_eq!(config.cluster.mqtt_addr, "n1:1883");
    assert_eq!(config.cluster.http_addr, "n1:9883");
}

#[test]
fn conflicting_values_are_reported_with_their_keys() {
    check(
        &[
            ("MAGPIE_HTTP_LISTEN", "127.0.0.1:1883"),
            ("MAGPIE_LOG_LEVEL", "a=b=c"),
        ],
        &[
            "MAGPIE_LOG_LEVEL: \"a=b=c\" is not a log level; write one like info, or info,magpie_cluster=debug",
            "MAGPIE_HTTP_LISTEN: 127.0.0.1:1883 is also mqtt_listen; give each its own port",
        ],
    );
}

#[test]
fn timeouts_that_are_too_short_are_raised() {
    let config = load(&[
        ("MAGPIE_CLUSTER__ELECTION_TIMEOUT", "3s"),
        ("MAGPIE_CLUSTER__DOWN_AFTER", "10s"),
    ]);
    let config = config.unwrap_or_else(|problems| panic!("{problems}"));
    let adjusted: Vec<String> = config.adjusted.iter().map(ToString::to_string).collect();
    assert_eq!(adjusted.len(), 1, "{adjusted:?}");
    assert!(adjusted[0].starts_with("MAGPIE_CLUSTER__DOWN_AFTER: is too short"));
    // Otherwise a publisher would be disconnected before an unresponsive leader is replaced.
    let deadline = config.cluster.publish_deadline;
    assert!(deadline > config.cluster.election_timeout * 4);
    assert_eq!(config.broker.session.publish_deadline, deadline);
}

#[test]
fn a_secret_that_cannot_be_read_is_reported_once() {
    let problems = load(&[
        ("MAGPIE_SEEDS", "a:1"),
        ("MAGPIE_CLUSTER_SECRET_FILE", "/nowhere/secret"),
    ])
    .err()
    .unwrap();
    assert_eq!(problems.0.len(), 1, "{problems}");
    assert!(
        problems
            .to_string()
            .starts_with("MAGPIE_CLUSTER_SECRET_FILE: /nowhere/secret cannot be read")
    );
}

#[test]
fn a_named_listener_is_refused_if_a_setting_would_have_no_effect() {
    for (name, value, expected) in [
        ("listen", "0.0.0.0:1883", "is also mqtt_listen"),
        ("listen", "[::]:1883", "is also mqtt_listen"),
        ("auth", "http", "that auth.order leaves out"),
        ("auth", "", "no client could connect"),
        ("max_connections", "0", "must be at least 1"),
        ("tls_client_ca", "ca.pem", "needs TLS"),
        ("tls_record_size", "100", "must be from 256B to 16KiB"),
        (
            "proxy_certificates_from",
            "10.0.0.0/24",
            "needs proxy_protocol",
        ),
        (
            "proxy_certificates_from",
            "0.0.0.0/0",
            "list only the networks of your proxies",
        ),
        ("transport", "wss", "tls_cert: must be set"),
    ] {
        let layers = Layers::default().with("auth.order", "users");
        let layers = layers.with("listeners.a.listen", "127.0.0.1:1");
        assert!(NodeConfig::load(&layers).is_ok());
        let loaded = NodeConfig::load(&layers.with(&format!("listeners.a.{name}"), value));
        let problems = loaded.err().unwrap().to_string();
        assert!(problems.contains(expected), "{name}: {problems}");
    }
}
