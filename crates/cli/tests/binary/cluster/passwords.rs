//! Verified passwords are shared between nodes, so that a failover costs no slow checks.

use std::time::Duration;

use magpie_client::Client;
use magpie_codec::ProtocolVersion;
use magpie_tests::{Cluster, Node, PATIENCE, Settings, eventually, within};
use tokio::time::sleep;

const HASHED: &str = "magpie_auth_password_checks_total{by=\"hash\"}";
const CACHED: &str = "magpie_auth_password_checks_total{by=\"cache\"}";
const ENTRIES: &str = "magpie_auth_password_cache_entries";

async fn login(node: &Node, password: &'static str) -> Option<Client> {
    let mut options = node.options(ProtocolVersion::V5);
    options.username = Some("anna".try_into().unwrap());
    options.password = Some(password.into());
    Client::connect(options).await.ok()
}

fn with_anna(settings: Settings<'_>) -> Cluster {
    let cluster = Cluster::calm_with(settings);
    cluster.nodes[0].add_user("anna", "secret");
    for node in &cluster.nodes {
        let has_anna = || node.http.get("/users").to_string().contains("anna");
        within(PATIENCE, "the user is known", has_anna);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_and_a_restart_hash_no_password_and_a_change_counts_at_once() {
    let mut cluster = with_anna(&[("auth.password_sharing", "always")]);
    assert!(login(&cluster.nodes[0], "secret").await.is_some());
    assert_eq!(cluster.nodes[0].http.metric(HASHED).unwrap(), 1);
    for node in &cluster.nodes {
        within(PATIENCE, "the entry is shared", || {
            node.http.metric(ENTRIES).unwrap() == 1
        });
    }
    cluster.nodes[0].kill();
    let survivor = &cluster.nodes[1];
    eventually(PATIENCE, "a survivor serves", async || {
        login(survivor, "secret").await.is_some()
    })
    .await;
    assert_eq!(survivor.http.metric(HASHED).unwrap(), 0);

    cluster.start();
    let restarted = &cluster.nodes[0];
    within(PATIENCE, "the cache is fetched", || {
        restarted.http.metric(ENTRIES).unwrap() == 1
    });
    eventually(PATIENCE, "it serves", async || {
        login(restarted, "secret").await.is_some()
    })
    .await;
    assert_eq!(restarted.http.metric(HASHED).unwrap(), 0);
    assert!(restarted.http.metric(CACHED).unwrap() >= 1);
    assert!(login(restarted, "wrong").await.is_none());

    restarted.try_ctl("user passwd anna", "changed\n").unwrap();
    assert!(login(restarted, "secret").await.is_none());
    assert!(login(restarted, "changed").await.is_some());
    restarted.add_user("bert", "other");
    restarted.ctl("user remove anna --yes");
    assert!(login(restarted, "changed").await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_tls_nothing_is_shared_and_an_entry_lasts_while_its_client_is_connected() {
    let cluster = with_anna(&[("auth.password_memory", "1s")]);
    let [one, two, _] = &cluster.nodes;
    let first = login(one, "secret").await.unwrap();
    within(PATIENCE, "the entry is counted", || {
        one.http.metric(ENTRIES).unwrap() == 1
    });
    sleep(Duration::from_secs(3)).await;
    assert!(login(one, "secret").await.is_some());
    assert_eq!(
        (
            one.http.metric(HASHED).unwrap(),
            one.http.metric(CACHED).unwrap()
        ),
        (1, 1)
    );
    assert!(login(two, "secret").await.is_some());
    assert_eq!(two.http.metric(HASHED).unwrap(), 1);
    drop(first);
    within(PATIENCE, "the entry expires", || {
        one.http.metric(ENTRIES).unwrap() == 0
    });
}
