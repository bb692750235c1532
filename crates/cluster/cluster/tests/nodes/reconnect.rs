//! A client's next connection, while its previous one closes slowly, an abandoned one is pending, or a partition has no leader.

use std::time::Duration;

use magpie_cluster::{Attach, Error, Fetch, Submitted};
use magpie_codec::{TopicFilter, TopicName};
use magpie_state::Position;
use tokio::time::{sleep, timeout};

use crate::node::sessions::{attach, detach, key_led_by, stop, submit, while_gone, with_will};
use crate::node::{
    Node, PATIENCE, assert_committed, client, delivered, head, nodes_with, publish, subscribe,
};

/// Nodes that stay reachable on a busy machine.
async fn patient_nodes(replication_factor: u8) -> Vec<Node> {
    nodes_with(3, |config| {
        config.replication_factor = replication_factor;
        config.quorum_lost_after = Duration::from_secs(10);
        config.down_after = PATIENCE;
        config.publish_deadline = PATIENCE;
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_that_takes_seconds_still_discards_the_will() {
    let mut nodes = patient_nodes(3).await;
    subscribe(&nodes[2], "will").await;
    let first = with_will(attach("phone", 3600), "will", 0);
    let first = nodes[0].cluster.sessions.attach(first).await.unwrap();
    let (here, there) = (nodes[0].cluster.clone(), nodes[1].cluster.clone());
    let closing = nodes[0].has_newer.clone().lock_owned().await;
    let disconnecting = async {
        sleep(Duration::from_secs(2)).await;
        here.sessions.detach(detach("phone", &first, true));
        drop(closing);
    };
    let attaching = while_gone(&mut nodes[0], there.sessions.attach(attach("phone", 3600)));
    let (back, ()) = tokio::join!(attaching, disconnecting);

    let phone = client("phone");
    let head = head(&phone, back.unwrap().epoch);
    let online = submit(&nodes[1], "will", "online", &head).await;
    assert_committed(&online.await.unwrap());
    assert_eq!(delivered(&mut nodes[2], 1).await, ["online"]);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_attach_waits_until_a_slow_one_is_announced() {
    let mut nodes = nodes_with(1, |config| config.publish_deadline = PATIENCE).await;
    let cluster = nodes[0].cluster.clone();
    let (begin, begun) = tokio::sync::oneshot::channel();
    let (end, ended) = std::sync::mpsc::sync_channel::<()>(0);
    let announce = Box::new(move || {
        begin.send(()).unwrap();
        let _ = tokio::task::block_in_place(|| ended.recv());
    });
    let sessions = &cluster.sessions;
    let mut slow = sessions.attach_then(attach("phone", 3600), None, announce);
    // One poll starts it, and the announcement needs no other.
    assert!(futures::FutureExt::now_or_never(&mut slow).is_none());
    timeout(PATIENCE, begun).await.unwrap().unwrap();
    sleep(Attach::GIVES_UP_AFTER).await;

    let mut next = sessions.attach(attach("phone", 3600));
    let early = timeout(Duration::from_secs(1), &mut next);
    assert!(while_gone(&mut nodes[0], early).await.is_err());
    drop(end);
    let next = while_gone(&mut nodes[0], next).await.unwrap();
    assert!(slow.await.unwrap().epoch < next.epoch);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_attach_does_not_take_over_a_newer_connection() {
    let mut nodes = patient_nodes(3).await;
    let (stalled, healthy) = (nodes[0].cluster.clone(), nodes[1].cluster.clone());
    let id = client("phone");
    *nodes[1].has_newer.lock().await = true;
    // The stalled node sees no connection, and its stream sends nothing until the other attach is committed.
    let thaw = nodes[0].stall().await;
    let delayed = tokio::spawn(async move { stalled.sessions.attach(attach("phone", 3600)).await });
    sleep(Duration::from_millis(100)).await;
    let newer = healthy
        .sessions
        .attach(attach("phone", 3600))
        .await
        .unwrap();
    drop(thaw);

    let delayed = while_gone(&mut nodes[1], delayed).await.unwrap();
    assert!(
        matches!(
            delayed,
            Err(Error::NotProposed("the client has a newer connection"))
        ),
        "{delayed:?}"
    );
    let session = healthy.inspector.session(&id).await.unwrap().unwrap();
    assert_eq!(session.attached.unwrap().0, newer.epoch);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_messages_are_read_from_a_partition_without_a_leader() {
    let mut nodes = nodes_with(3, |config| {
        config.replication_factor = 2;
        config.down_after = PATIENCE;
        config.publish_deadline = 2 * PATIENCE;
    })
    .await;
    let leads = |node: &Node| {
        let mut groups = node.cluster.status().groups.into_iter();
        groups.any(|it| it.leading && it.holds.is_some() && it.voters.len() == 2)
    };
    let leader = until(|| nodes.iter().position(leads)).await;
    let leader = nodes.remove(leader);
    let topic = key_led_by(&leader, "chat/");
    let name = TopicName::try_from(topic.as_str()).unwrap();
    let partition = leader.cluster.partition_of(&name);
    let Submitted::Committed(committed) = publish(&leader, &topic, "queued").await else {
        panic!("not committed");
    };
    let position = committed.first.unwrap();
    let has_it = |node: &Node| {
        let mut groups = node.cluster.status().groups.into_iter();
        groups.any(|it| {
            it.group == partition.to_string()
                && it.tail >= Some(position.index())
                && it.applied >= position.index()
        })
    };
    let follower = until(|| nodes.iter().position(has_it)).await;
    let follower = nodes.remove(follower);
    let reader = nodes[0].cluster.clone();

    drop(leader);
    let fetch = Fetch {
        filters: vec![TopicFilter::from_static("chat/#")],
        after: Position::START,
        bytes_max: 1 << 20,
    };
    let resent = timeout(PATIENCE, reader.queued.fetch_at(partition, vec![position])).await;
    assert_eq!(resent.unwrap().unwrap()[0].message.payload, "queued");
    let queued = timeout(PATIENCE, reader.queued.fetch(partition, &fetch)).await;
    assert_eq!(queued.unwrap().unwrap().items[0].message.payload, "queued");

    // The deadline is longer than this test waits.
    drop(follower);
    let failing = async { while reader.queued.try_fetch(partition, &fetch).await.is_ok() {} };
    timeout(PATIENCE, failing).await.unwrap();
}

async fn until<T>(find: impl Fn() -> Option<T>) -> T {
    let finding = async {
        loop {
            match find() {
                Some(found) => return found,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(PATIENCE, finding).await.unwrap()
}
