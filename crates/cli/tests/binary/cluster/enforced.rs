//! What users, rules and bans of one node do to clients of the others: who gets in, who may what, and how soon a right is gone.

use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_client::{Client, Error, Options};
use magpie_codec::{ProtocolVersion, QoS, ReasonCode, Text};
use magpie_tests::{Cluster, Node, PATIENCE, within};
use tokio::time::timeout;

/// The aim, on a machine that has nothing else to do; here other tests run beside.
const REVOKED_WITHIN: Duration = Duration::from_secs(1);
/// How long it may take on this one.
const REVOKED_AT_LAST: Duration = Duration::from_secs(10);

fn as_user(node: &Node, version: ProtocolVersion, user: &str, client: &str) -> Options {
    with_password(node, version, user, client, &format!("secret of {user}"))
}

fn with_password(
    node: &Node,
    version: ProtocolVersion,
    user: &str,
    client: &str,
    password: &str,
) -> Options {
    let mut options = node.options(version);
    options.client_id = Text::try_from(client).unwrap();
    options.username = Some(Text::try_from(user).unwrap());
    options.password = Some(Bytes::copy_from_slice(password.as_bytes()));
    // Debug builds hash slowly on a machine that is busy.
    options.connect_timeout = PATIENCE;
    options
}

async fn refused(options: Options) -> ReasonCode {
    match Client::connect(options).await {
        Err(Error::Refused { reason, .. }) => reason,
        Err(other) => panic!("not refused, but {other}"),
        Ok(_) => panic!("let in"),
    }
}

/// The same, of a node that may not have heard of it yet.
async fn refused_soon(options: Options) -> ReasonCode {
    let started = Instant::now();
    while let Ok(client) = Client::connect(options.clone()).await {
        assert!(started.elapsed() < REVOKED_AT_LAST, "let in");
        drop(client);
    }
    refused(options).await
}

/// The reason with which the server ends the connection, and how long it took.
async fn ended(client: &mut Client, since: Instant) -> (ReasonCode, Duration) {
    loop {
        match timeout(PATIENCE, client.next()).await {
            Ok(Ok(_)) => {}
            Ok(Err(Error::Disconnected { reason, .. })) => return (reason, since.elapsed()),
            other => panic!("ended with {other:?}"),
        }
    }
}

/// Three nodes that know `anna`, who may do everything below `a/`, and `root`, who may do everything. Both are set on the first node, the rule
/// on the second.
fn with_users() -> Cluster {
    let cluster = Cluster::calm();
    let nodes = &cluster.nodes;
    nodes[0].add_user("anna", "secret of anna");
    nodes[0].add_user("root --superuser", "secret of root");
    nodes[1].ctl("acl add allow all a/# --user anna");
    for node in nodes {
        within(PATIENCE, "the rule is known", || {
            node.http.get("/acl")["total"] == 1
        });
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn bans_new_passwords_and_removed_users_end_connections_on_every_node() {
    let cluster = with_users();
    let [one, two, three] = &cluster.nodes;
    let connect = async |node: &Node, client: &str| {
        Client::connect(as_user(node, ProtocolVersion::V5, "anna", client))
            .await
            .unwrap()
    };
    let mut delays = Vec::new();

    let mut banned = connect(three, "noisy").await;
    let mut stays = connect(two, "quiet").await;
    one.ctl("ban add client:noisy --for 1h");
    let (reason, within) = ended(&mut banned, Instant::now()).await;
    assert_eq!(reason, ReasonCode::AdministrativeAction);
    delays.push(within);
    let again = refused_soon(as_user(two, ProtocolVersion::V5, "anna", "noisy")).await;
    assert_eq!(again, ReasonCode::Banned);
    stays
        .publish("a/x", "x", QoS::AtLeastOnce, false, None)
        .await
        .unwrap();
    two.ctl("ban remove client:noisy");

    three
        .try_ctl("user passwd anna", "another secret\n")
        .unwrap();
    let (reason, within) = ended(&mut stays, Instant::now()).await;
    assert_eq!(reason, ReasonCode::NotAuthorized);
    delays.push(within);
    refused(as_user(two, ProtocolVersion::V5, "anna", "quiet")).await;
    let new =
        |node: &Node| with_password(node, ProtocolVersion::V5, "anna", "quiet", "another secret");
    let mut back = Client::connect(new(two)).await.unwrap();

    one.ctl("user remove anna");
    let (reason, within) = ended(&mut back, Instant::now()).await;
    assert_eq!(reason, ReasonCode::NotAuthorized);
    delays.push(within);
    refused_soon(new(three)).await;
    println!("ended after the answers: {delays:?}");
    assert!(
        delays.iter().all(|delay| *delay < REVOKED_AT_LAST),
        "{delays:?}"
    );
    // A busy machine may be late; not all three times.
    assert!(
        delays.iter().any(|delay| *delay < REVOKED_WITHIN),
        "{delays:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_decided_holds_when_all_nodes_have_been_killed() {
    let mut cluster = with_users();
    cluster.nodes[0].ctl("ban add client:noisy");
    cluster.kill();
    cluster.start();
    for node in &cluster.nodes {
        // The first that get in are those who may.
        let nobody = refused(node.options(ProtocolVersion::V5)).await;
        assert_eq!(nobody, ReasonCode::NotAuthorized);
        let banned = refused(as_user(node, ProtocolVersion::V5, "anna", "noisy")).await;
        assert_eq!(banned, ReasonCode::Banned);
        let anna = Client::connect(as_user(node, ProtocolVersion::V5, "anna", "c"))
            .await
            .unwrap();
        assert!(anna.subscribe("b", QoS::AtLeastOnce).await.is_err());
        anna.subscribe("a/b", QoS::AtLeastOnce).await.unwrap();
    }
}
