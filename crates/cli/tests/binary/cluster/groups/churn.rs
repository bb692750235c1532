//! A user joins and leaves a group again and again, while its devices connect, subscribe and disconnect, and a node is killed.
//!
//! A device must receive each message that is published after a join's response, and none that is published after a leave's.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use magpie_client::{Acknowledge, Client, Options};
use magpie_tests::{Cluster, Node, Response};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{QOS1, api, call_concurrently, close_cluster, device};

const ROUNDS: usize = 10;
/// Longer than it takes to declare a node down.
const PATIENCE: Duration = Duration::from_secs(60);

type Received = HashSet<String>;

/// Retries after status 503, as a backend does.
async fn change(node: &Node, method: &str) {
    let started = Instant::now();
    loop {
        let request = format!("{method} /users/ann/memberships/g%2F%23");
        match call_concurrently(node, request).await {
            Response { status: 200, .. } => return,
            other => assert!(
                other.status == 503 && started.elapsed() < PATIENCE,
                "{other:?}"
            ),
        }
    }
}

/// Returns the payload of the attempt that was acknowledged. Nothing is known about the others.
fn publish(node: &Node, text: &str) -> String {
    let started = Instant::now();
    loop {
        let payload = format!("{text} {:?}", started.elapsed());
        let message = serde_json::json!({ "topic": "g/text", "payload": payload, "qos": 1 });
        match api(node, "POST", "/publish", &message) {
            (200..300, _) => return payload,
            (status, body) => assert!(started.elapsed() < PATIENCE, "{status} {body}"),
        }
    }
}

async fn connect(options: Options) -> Client {
    let started = Instant::now();
    loop {
        match Client::connect(options.clone()).await {
            Ok(client) => return client,
            Err(error) => assert!(started.elapsed() < PATIENCE, "{error}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Moves from node to node, and stays for about `stay` at each. Sometimes it subscribes to the group's filter, or to a narrower one.
async fn roam(places: Vec<Options>, stay: Duration, received: watch::Sender<Received>) {
    for visit in 0..u32::MAX {
        let mut options = places[visit as usize % places.len()].clone();
        options.acknowledge = Acknowledge::ByHand;
        let Ok(mut client) = Client::connect(options).await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        // It is denied outside a membership.
        let _ = client
            .subscribe(["g/text", "g/#", "open/x", "g/+"][visit as usize % 4], QOS1)
            .await;
        while let Ok(Ok(message)) = timeout(stay * (1 + visit % 5), client.next()).await {
            let text = String::from_utf8(message.payload.to_vec()).unwrap();
            received.send_modify(|all| _ = all.insert(text));
            let _ = client.acknowledge(&message).await;
        }
    }
}

/// Resumes a session, and returns what it receives up to `last`.
async fn resume(node: &Node, id: &str, last: &str) -> Received {
    let (mut received, started) = (Received::new(), Instant::now());
    while !received.contains(last) {
        assert!(started.elapsed() < PATIENCE, "{id} misses {last}");
        let mut options = device(node, id);
        options.acknowledge = Acknowledge::ByHand;
        let mut client = connect(options).await;
        while !received.contains(last)
            && let Ok(Ok(message)) = timeout(PATIENCE, client.next()).await
        {
            received.insert(String::from_utf8(message.payload.to_vec()).unwrap());
        }
    }
    received
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_and_leaves_hold_while_devices_race_with_them_and_a_node_is_killed() {
    // With the default heartbeat, two nodes on a busy machine keep losing their leaders.
    let settings = &[("cluster.heartbeat", "500ms"), ("partitions", "4")];
    let mut cluster = Cluster::new(settings).started();
    close_cluster(&cluster.nodes);
    let (mut roaming, mut devices) = (JoinSet::new(), Vec::new());
    // The last one stays on the node that is killed.
    for (id, stay_ms) in [("fast", 20), ("slow", 150), ("fixed", 100_000)] {
        let places: Vec<_> = cluster
            .nodes
            .iter()
            .rev()
            .map(|node| device(node, id))
            .collect();
        connect(places[0].clone()).await.disconnect().await.unwrap();
        let (sender, received) = watch::channel(Received::new());
        roaming.spawn(roam(places, Duration::from_millis(stay_ms), sender));
        devices.push((id, received));
    }
    let (mut forbidden, mut others) = (Received::new(), Received::new());
    let mut raced_with_leave: Option<String> = None;
    for round in 0..ROUNDS {
        match round {
            4 => cluster.nodes[2].kill(),
            7 => _ = cluster.nodes[2].spawn(),
            _ => {}
        }
        let (here, there) = (&cluster.nodes[round % 2], &cluster.nodes[(round + 1) % 2]);
        // A new session, whose CONNECT starts at a different moment of the change in each round.
        let race = async |id: &str| {
            sleep(Duration::from_millis(5 * round as u64)).await;
            let _ = connect(device(there, id)).await.disconnect().await;
        };
        let raced_with_join = format!("join-{round}");
        tokio::join!(change(here, "PUT"), race(&raced_with_join));
        let owed = publish(there, &format!("in {round}"));
        for id in raced_with_leave.iter().chain([&raced_with_join]) {
            others.extend(resume(here, id, &owed).await);
        }
        for (id, received) in &mut devices {
            let has_it = timeout(PATIENCE, received.wait_for(|all| all.contains(&owed))).await;
            assert!(has_it.is_ok(), "{id} misses {owed}");
        }
        let id = raced_with_leave.insert(format!("leave-{round}"));
        tokio::join!(change(here, "DELETE"), race(id));
        forbidden.insert(publish(there, &format!("out {round}")));
    }
    for (id, received) in devices {
        let leaked: Vec<_> = received
            .borrow()
            .intersection(&forbidden)
            .cloned()
            .collect();
        assert!(leaked.is_empty(), "{id} received {leaked:?}");
    }
    assert!(others.is_disjoint(&forbidden), "{others:?}");
}
