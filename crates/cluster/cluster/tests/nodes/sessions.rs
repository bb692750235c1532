//! Durable sessions over whole nodes in one process: reads from any node, and the limit for a user.

use std::time::Duration;

use magpie_cluster::{Attach, Error};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{ClientId, Epoch, PartitionId, PublishHead};
use tokio::time::{sleep, timeout};

use crate::node::sessions::{attach, detach, detached, separate_nodes, stop, submit};
use crate::node::{PATIENCE, assert_committed, calm, client, head, nodes_with};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_retained_messages_are_read_from_nodes_without_a_replica() {
    let nodes = separate_nodes(Duration::from_secs(10)).await;
    let publisher = client("publisher");
    for number in 0..300 {
        let head = PublishHead {
            retain: true,
            ..head(&publisher, Epoch(1))
        };
        let topic = format!("state/{number:03}");
        let outcome = submit(&nodes[0], &topic, "on", &head).await;
        assert_committed(&outcome.await.unwrap());
    }
    let cleared = TopicName::from_static("state/007");
    nodes[1].cluster.retained.clear(&cleared).await.unwrap();
    let filter = TopicFilter::from_static("state/#");
    for node in &nodes {
        let mut topics = Vec::new();
        for partition in 0..3 {
            let mut after = None;
            loop {
                let page =
                    node.cluster
                        .retained
                        .page(PartitionId(partition), &filter, 1, after.as_ref());
                let page = page.await.unwrap();
                assert!(page.items.iter().all(|it| it.item.retain));
                let items = page.items.iter().map(|it| &it.item);
                topics.extend(items.map(|item| item.message.topic.to_string()));
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        topics.sort();
        assert_eq!(topics.len(), 299);
        assert!(!topics.contains(&cleared.to_string()));
        let (list, more) = node
            .cluster
            .retained
            .list(&filter, Some(&cleared), 10, Clone::clone)
            .await
            .unwrap();
        assert_eq!((list.len(), more), (10, true));
        assert_eq!(list[0].message.topic.as_str(), "state/008");
    }

    let ids: Vec<String> = (0..10).map(|number| format!("phone-{number}")).collect();
    for id in &ids {
        let attached = nodes[0]
            .cluster
            .sessions
            .attach(attach(id, 3600))
            .await
            .unwrap();
        detached(&nodes[0], detach(id, &attached, true)).await;
        let resumed = nodes[2]
            .cluster
            .sessions
            .attach(attach(id, 3600))
            .await
            .unwrap();
        assert_eq!(resumed.incarnation, attached.epoch);
        detached(&nodes[2], detach(id, &resumed, true)).await;
    }
    for node in &nodes {
        let after = ClientId(client(&ids[3]).0);
        let listed = node
            .cluster
            .inspector
            .sessions(Some(&after), 4)
            .await
            .unwrap();
        let listed: Vec<_> = listed.iter().map(|it| it.client.to_string()).collect();
        assert_eq!(listed, ["phone-4", "phone-5", "phone-6", "phone-7"]);
    }
    assert!(
        nodes[1]
            .cluster
            .inspector
            .end_session(&client("phone-4"), None)
            .await
            .unwrap()
    );
    let gone = async {
        let (cluster, phone) = (&nodes[0].cluster, client("phone-4"));
        while cluster.inspector.session(&phone).await.unwrap().is_some() {
            sleep(Duration::from_millis(20)).await;
        }
        assert!(!cluster.inspector.end_session(&phone, None).await.unwrap());
    };
    timeout(PATIENCE, gone).await.expect("ended in time");
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_has_no_more_sessions_than_one_may_have_on_all_nodes() {
    let nodes = nodes_with(2, |config| {
        calm(config);
        config.settings.get_mut().user_sessions_max = 4;
    })
    .await;
    let of = |owner: &str, number: usize, session_expiry_s| Attach {
        owner: Some(Text::try_from(owner.to_owned()).unwrap()),
        ..attach(&format!("{owner}-{number}"), session_expiry_s)
    };
    let (mut admitted, mut refused) = (Vec::new(), Vec::new());
    for number in 0..20 {
        let node = &nodes[number % 2];
        let expiry_s = if number % 3 == 0 { 0 } else { 60 };
        match node
            .cluster
            .sessions
            .attach(of("ann", number, expiry_s))
            .await
        {
            Ok(_) => admitted.push(number),
            Err(error) => {
                assert!(matches!(error, Error::Full(_)), "{error}");
                refused.push(number);
            }
        }
    }
    // A partition that has no more than its share asks nobody: three of one each may come on top of the others.
    assert!((4..=6).contains(&admitted.len()), "{admitted:?}");
    assert_eq!(admitted[..4], [0, 1, 2, 3], "nobody with fewer is refused");
    for number in refused {
        let gone = async {
            let client = client(&format!("ann-{number}"));
            while nodes[0]
                .cluster
                .inspector
                .session(&client)
                .await
                .unwrap()
                .is_some()
            {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(PATIENCE, gone).await.expect("ended again");
    }
    // Others have theirs, and who has a session goes on with it, on another node.
    nodes[0]
        .cluster
        .sessions
        .attach(of("bob", 0, 60))
        .await
        .unwrap();
    nodes[1]
        .cluster
        .sessions
        .attach(attach("anybody", 60))
        .await
        .unwrap();
    nodes[0]
        .cluster
        .sessions
        .attach(of("ann", 1, 60))
        .await
        .unwrap();
    stop(&nodes).await;
}
