//! Verified passwords are shared between nodes, so that a failover costs no slow checks.

use std::time::{Duration, Instant};

use magpie_client::Client;
use magpie_codec::ProtocolVersion;
use tokio::time::sleep;

use super::nodes::{Cluster, Node, PATIENCE};

const HASHED: &str = "magpie_auth_password_checks_total{by=\"hash\"}";
const CACHED: &str = "magpie_auth_password_checks_total{by=\"cache\"}";
const ENTRIES: &str = "magpie_auth_password_cache_entries";

async fn metric(node: &Node, name: &str) -> u64 {
    let all = node.http("GET /metrics", "").await;
    let value = all.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse().unwrap()
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let started = Instant::now();
    while !holds().await {
        assert!(started.elapsed() < PATIENCE, "{what}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn login(node: &Node, password: &'static str) -> Option<Client> {
    let mut options = node.options(ProtocolVersion::V5);
    options.username = Some("anna".try_into().unwrap());
    options.password = Some(password.into());
    Client::connect(options).await.ok()
}

async fn with_anna(settings: &'static [(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_with(settings).await;
    let (succeeded, text) = cluster.nodes[0].ctl(&["user", "add", "anna"], "secret\n");
    assert!(succeeded, "{text}");
    for node in &cluster.nodes {
        let has_anna = async || node.http("GET /api/v1/users", "").await.contains("anna");
        until("the user is known", has_anna).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_and_a_restart_hash_no_password_and_a_change_counts_at_once() {
    let mut cluster = with_anna(&[("MAGPIE_AUTH__PASSWORD_SHARING", "always")]).await;
    assert!(login(&cluster.nodes[0], "secret").await.is_some());
    assert_eq!(metric(&cluster.nodes[0], HASHED).await, 1);
    for node in &cluster.nodes {
        until("the entry is shared", async || {
            metric(node, ENTRIES).await == 1
        })
        .await;
    }
    cluster.nodes[0].kill();
    let survivor = &cluster.nodes[1];
    until("a survivor serves", async || {
        login(survivor, "secret").await.is_some()
    })
    .await;
    assert_eq!(metric(survivor, HASHED).await, 0);

    cluster.nodes[0].start();
    cluster.wait_ready().await;
    let restarted = &cluster.nodes[0];
    until("the cache is fetched", async || {
        metric(restarted, ENTRIES).await == 1
    })
    .await;
    until("it serves", async || {
        login(restarted, "secret").await.is_some()
    })
    .await;
    assert_eq!(metric(restarted, HASHED).await, 0);
    assert!(metric(restarted, CACHED).await >= 1);
    assert!(login(restarted, "wrong").await.is_none());

    let (succeeded, text) = restarted.ctl(&["user", "passwd", "anna"], "changed\n");
    assert!(succeeded, "{text}");
    assert!(login(restarted, "secret").await.is_none());
    assert!(login(restarted, "changed").await.is_some());
    let (succeeded, text) = restarted.ctl(&["user", "add", "bert"], "other\n");
    assert!(succeeded, "{text}");
    let (succeeded, text) = restarted.ctl(&["user", "remove", "anna", "--yes"], "");
    assert!(succeeded, "{text}");
    assert!(login(restarted, "changed").await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_tls_nothing_is_shared_and_an_entry_lasts_while_its_client_is_connected() {
    let cluster = with_anna(&[("MAGPIE_AUTH__PASSWORD_MEMORY", "1s")]).await;
    let [one, two, _] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    let first = login(one, "secret").await.unwrap();
    until("the entry is counted", async || {
        metric(one, ENTRIES).await == 1
    })
    .await;
    sleep(Duration::from_secs(3)).await;
    assert!(login(one, "secret").await.is_some());
    assert_eq!(
        (metric(one, HASHED).await, metric(one, CACHED).await),
        (1, 1)
    );
    assert!(login(two, "secret").await.is_some());
    assert_eq!(metric(two, HASHED).await, 1);
    drop(first);
    until("the entry expires", async || {
        metric(one, ENTRIES).await == 0
    })
    .await;
}
