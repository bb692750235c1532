//! Sessions that go from one node to another: what the previous node hands over, and how its connection is kept out.

use std::time::{Duration, Instant};

use magpie_cluster::{Attach, Detach, Exception, Handover, Submission, Submitted};
use magpie_codec::{QoS, SubscriptionOptions, TopicFilter};
use magpie_state::{
    Binding, Cursor, Dedup, EncodedRecords, Laggard, PartitionId, Position, PublishHead, Record,
    SessionProgress, Stage, StoredSubscription,
};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::node::sessions::{
    attach, detach, detached, inflight, key_led_by, packet_id, separate_nodes, stop, submit,
    while_gone, while_left, with_will,
};
use crate::node::{
    Node, PATIENCE, assert_committed, calm, client, delivered, head, message, nodes, nodes_with,
    publish, restart, subscribe,
};

/// How long an attach waits for the previous node.
const CONFIRM_WITHIN: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_takeover_waits_for_the_previous_node_or_fences_it() {
    let mut nodes = nodes_with(3, calm).await;
    let attach = || Attach {
        clean_start: true,
        ..attach("phone", 0)
    };
    let first = nodes[0].cluster.sessions.attach(attach()).await.unwrap();

    // The previous node confirms.
    let second = {
        let cluster = nodes[1].cluster.clone();
        let attaching =
            tokio::spawn(async move { cluster.sessions.attach(attach()).await.unwrap() });
        let (who, epoch, gone) = timeout(PATIENCE, nodes[0].superseded.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(who, client("phone"));
        assert!(epoch > first.epoch);
        // On a slow machine it comes too late: then the connection is fenced instead.
        let _ = gone.send(None);
        let second = attaching.await.unwrap();
        assert_eq!(second.epoch, epoch);
        second
    };

    // The previous node does not: its connection's publishes are refused, everywhere.
    let third = {
        let cluster = nodes[2].cluster.clone();
        let attaching =
            tokio::spawn(async move { cluster.sessions.attach(attach()).await.unwrap() });
        let (_, epoch, held) = timeout(PATIENCE, nodes[1].superseded.recv())
            .await
            .unwrap()
            .unwrap();
        let third = attaching.await.unwrap();
        assert_eq!(third.epoch, epoch);
        std::mem::forget(held);
        third
    };
    for topic in 0..8 {
        let message = message(&format!("chat/{topic}"), "late");
        let mut records = EncodedRecords::default();
        records.push_publish(&head(&client("phone"), second.epoch), &message);
        records.push_publish(&head(&client("phone"), third.epoch), &message);
        let (done, outcome) = oneshot::channel();
        let done = Box::new(move |outcome| {
            let _ = done.send(outcome);
        });
        let partition = nodes[1].cluster.partition_of(&message.topic);
        let submission = Submission {
            records,
            client: client("phone"),
            done,
        };
        nodes[1]
            .cluster
            .submit(partition, submission)
            .await
            .unwrap();
        let Submitted::Committed(committed) = outcome.await.unwrap() else {
            panic!("not committed");
        };
        assert_eq!(committed.exceptions, [(0, Exception::Refused)]);
    }
    for node in &nodes {
        node.cluster.stop().await;
    }
}

/// A client whose partition is led by this node. One that started late leads something a moment after it is ready.
async fn client_led_by(node: &Node) -> String {
    let finding = async {
        loop {
            let mut ids = (0..1000).map(|number| format!("phone-{number}"));
            let led = ids.find(|id| node.leads(node.cluster.session_partition(&client(id))));
            if let Some(id) = led {
                break id;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let found = timeout(PATIENCE, finding).await;
    found.expect("a node of a small cluster leads something")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_survives_its_leader_and_is_handed_over() {
    let mut nodes = nodes(3, &[]).await;
    let id = client_led_by(&nodes[1]).await;
    let phone = client(&id);
    let first = nodes[0]
        .cluster
        .sessions
        .attach(attach(&id, 3600))
        .await
        .unwrap();
    assert!(first.session.is_none());
    assert_eq!(first.incarnation, first.epoch);

    let subscription = StoredSubscription {
        filter: TopicFilter::from_static("chat/+"),
        options: SubscriptionOptions {
            qos: QoS::ExactlyOnce,
            ..SubscriptionOptions::default()
        },
        id: Some(7),
        since: vec![(PartitionId(0), Position::at(5, 0))],
        basis: magpie_state::Basis::Own,
    };
    let subscribe = Record::Subscribe {
        client: phone.clone(),
        epoch: first.epoch,
        subscriptions: vec![subscription.clone()],
    };
    assert!(
        nodes[0]
            .cluster
            .sessions
            .commit(&phone, subscribe)
            .await
            .unwrap()
    );
    let bind = Record::Bind {
        client: phone.clone(),
        epoch: first.epoch,
        bindings: vec![Binding {
            packet_id: packet_id(3),
            partition: PartitionId(0),
            position: Position::at(12, 0),
            share: None,
            copy: 0,
        }],
    };
    let (done, outcome) = oneshot::channel();
    let done = Box::new(move |outcome| drop(done.send(outcome)));
    let submitting = nodes[0].cluster.sessions.submit(&phone, bind, done);
    submitting.await.unwrap();
    assert_committed(&outcome.await.unwrap());
    let progress = Record::Progress {
        floors: Vec::new(),
        laggards: vec![Laggard {
            client: phone.clone(),
            epoch: first.epoch,
            progress: vec![Cursor {
                partition: PartitionId(0),
                floor: Position::at(10, 0),
                done: vec![Position::at(14, 0)],
            }],
        }],
        joined: Vec::new(),
    };
    let partition = nodes[0].cluster.session_partition(&phone);
    let report = nodes[0]
        .cluster
        .sessions
        .report_progress(partition, progress);
    report.await.unwrap();

    // The leader of the session's partition dies. The session goes to another node, with what its previous node knows better.
    let leader = nodes.remove(1);
    drop(leader);
    let last = inflight(9, Position::at(16, 0), QoS::AtLeastOnce, Stage::Published);
    let left = SessionProgress {
        cursors: vec![Cursor {
            partition: PartitionId(0),
            floor: Position::at(12, 0),
            done: vec![Position::at(15, 0)],
        }],
        inflight: vec![last],
    };
    let (mut epoch, mut lost) = (first.epoch, 0);
    let session = loop {
        let asked = Instant::now();
        let cluster = nodes[1].cluster.clone();
        let attaching = async {
            loop {
                match cluster.sessions.attach(attach(&id, 3600)).await {
                    Ok(attached) => break attached,
                    // Until there is another leader.
                    Err(error) => println!("{error}"),
                }
            }
        };
        let progress = Box::new(left.clone());
        let handover = Handover { epoch, progress };
        let attached = while_left(&mut nodes[0], Some(handover), attaching).await;
        assert_eq!(attached.incarnation, first.epoch);
        let session = attached.session.unwrap();
        if session.inflight == [last] {
            break session;
        }
        // A node that answers later than this is fenced, and what it hands over may be lost: then the session goes back the same way.
        let is_late = asked.elapsed() >= CONFIRM_WITHIN;
        assert!(is_late, "what was handed over in time is lost");
        lost += 1;
        assert!(lost < 10, "the machine is too slow for this test");
        epoch = attached.epoch;
        nodes.swap(0, 1);
    };
    assert_eq!(session.subscriptions, [subscription]);
    let expected = Cursor {
        partition: PartitionId(0),
        floor: Position::at(12, 0),
        done: vec![Position::at(14, 0), Position::at(15, 0)],
    };
    assert_eq!(session.cursors, [expected]);

    // The old connection can change nothing any more.
    let late = Record::Unsubscribe {
        client: phone.clone(),
        epoch,
        filters: vec![TopicFilter::from_static("chat/+")],
        inflight: Vec::new(),
    };
    assert!(
        !nodes[0]
            .cluster
            .sessions
            .commit(&phone, late)
            .await
            .unwrap()
    );
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_connection_left_is_there_whether_its_detach_is_committed_or_not() {
    let mut nodes = nodes_with(3, calm).await;
    let mut known = 0;
    for round in 0..20u16 {
        let (from, to) = (usize::from(round % 3), usize::from((round + 1) % 3));
        let attached = timeout(
            PATIENCE,
            nodes[from].cluster.sessions.attach(attach("phone", 3600)),
        );
        let attached = attached.await.unwrap().unwrap();
        let left = inflight(
            round + 1,
            Position::at(u64::from(round) + 1, 0),
            QoS::AtLeastOnce,
            Stage::Published,
        );
        nodes[from].cluster.sessions.detach(Detach {
            last: Some(Box::new(SessionProgress {
                // What was under way in the rounds before is done.
                cursors: vec![Cursor {
                    partition: PartitionId(0),
                    floor: Position::at(u64::from(round), 0xffff),
                    done: Vec::new(),
                }],
                inflight: vec![left],
            })),
            ..detach("phone", &attached, true)
        });
        let asked = Instant::now();
        let cluster = nodes[to].cluster.clone();
        let attaching = cluster.sessions.attach(attach("phone", 3600));
        let next = while_gone(&mut nodes[from], attaching).await.unwrap();
        // A node that answers later than this is fenced, and what it would have handed over may be lost.
        if asked.elapsed() < CONFIRM_WITHIN {
            assert_eq!(next.session.as_ref().unwrap().inflight, [left]);
            known += 1;
        }
        detached(&nodes[to], detach("phone", &next, true)).await;
    }
    assert!(known > 0, "the machine is too slow for this test");
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_given_up_is_kept_out_although_its_connection_is_gone() {
    let mut nodes = separate_nodes(Duration::from_secs(2)).await;
    let topic = key_led_by(&nodes[2], "chat/");
    let id = key_led_by(&nodes[1], "phone-");
    let phone = client(&id);
    subscribe(&nodes[2], "chat/#").await;
    assert_committed(&publish(&nodes[0], &topic, "before").await);
    let first = nodes[0]
        .cluster
        .sessions
        .attach(attach(&id, 3600))
        .await
        .unwrap();

    // The partition stands still while a message of the connection is on its way; the connection is given up.
    let frozen = Instant::now();
    nodes[2].freeze(Duration::from_secs(8)).await;
    let head_of = |epoch| head(&phone, epoch);
    let old = submit(&nodes[0], &topic, "old", &head_of(first.epoch)).await;
    assert_eq!(old.await.unwrap(), Submitted::Unknown);
    nodes[0].cluster.sessions.detach(detach(&id, &first, false));
    sleep(Duration::from_millis(500)).await;

    // Until it is known what became of the message, nobody else can act for the client.
    let second = loop {
        let cluster = nodes[1].cluster.clone();
        let attaching = cluster.sessions.attach(attach(&id, 3600));
        match while_gone(&mut nodes[0], attaching).await {
            Ok(attached) => break attached,
            Err(error) => println!("after {:?}: {error}", frozen.elapsed()),
        }
        while let Ok((_, _, gone)) = nodes[1].superseded.try_recv() {
            let _ = gone.send(None);
        }
    };
    assert!(frozen.elapsed() >= Duration::from_secs(8));
    let new = submit(&nodes[1], &topic, "new", &head_of(second.epoch)).await;
    assert_committed(&new.await.unwrap());
    let mut arrived = Vec::new();
    while arrived.last().is_none_or(|last| last != "new") {
        arrived.extend(delivered(&mut nodes[2], 1).await);
    }
    sleep(Duration::from_secs(1)).await;
    assert!(
        nodes[2].delivered.try_recv().is_err(),
        "a message of the old connection came after one of the new"
    );
    assert!(arrived == ["before", "old", "new"] || arrived == ["before", "new"]);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_handed_over_while_the_fence_is_raised_counts_and_ends_the_wait() {
    let mut nodes = separate_nodes(PATIENCE).await;
    let id = key_led_by(&nodes[1], "phone-");
    let first = nodes[0]
        .cluster
        .sessions
        .attach(attach(&id, 3600))
        .await
        .unwrap();
    let last = inflight(9, Position::at(16, 0), QoS::AtLeastOnce, Stage::Published);
    let left = Handover {
        epoch: first.epoch,
        progress: Box::new(SessionProgress {
            cursors: Vec::new(),
            inflight: vec![last],
        }),
    };

    // One partition is gone, so no fence can be raised there; the previous node answers late.
    drop(nodes.pop());
    let cluster = nodes[1].cluster.clone();
    let attaching = tokio::spawn(async move { cluster.sessions.attach(attach(&id, 3600)).await });
    let asked = timeout(PATIENCE, nodes[0].superseded.recv()).await;
    let (_, _, gone) = asked.expect("asked in time").unwrap();
    sleep(CONFIRM_WITHIN * 2).await;
    let sent = gone.send(Some(left));
    sent.expect("the machine is too slow for this test");
    let attached = while_gone(&mut nodes[0], attaching).await.unwrap().unwrap();
    assert_eq!(attached.session.unwrap().inflight, [last]);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_are_lowered_in_a_partition_that_was_down() {
    let check = async |is_raised_there: bool| {
        let mut nodes = separate_nodes(Duration::from_secs(2)).await;
        let topic = key_led_by(&nodes[2], "chat/");
        let id = key_led_by(&nodes[1], "phone-");
        let first = nodes[0]
            .cluster
            .sessions
            .attach(attach(&id, 3600))
            .await
            .unwrap();
        if !is_raised_there {
            nodes[2].cluster.stop().await;
        }
        let (cluster, second) = (nodes[1].cluster.clone(), attach(&id, 3600));
        let attaching = tokio::spawn(async move { cluster.sessions.attach(second).await });
        let asked = timeout(PATIENCE, nodes[0].superseded.recv()).await;
        let (_, _, gone) = asked.expect("asked in time").unwrap();
        if is_raised_there {
            let _ = attaching.await.unwrap();
            nodes[2].cluster.stop().await;
        } else {
            sleep(CONFIRM_WITHIN * 2).await;
            let _ = gone.send(None);
        }
        // The first Unfence cannot commit everywhere, so the previous node is asked again.
        if is_raised_there {
            for _ in 0..2 {
                let asked = timeout(PATIENCE, nodes[0].superseded.recv()).await;
                let _ = asked.expect("asked again").unwrap().2.send(None);
            }
        } else {
            while_gone(&mut nodes[0], sleep(Duration::from_secs(3))).await;
        }
        let restarted = restart(nodes.remove(2)).await;
        nodes.push(restarted);

        // This probe follows the fences in the new node's stream, and is refused while one is left.
        let (old, others) = nodes.split_first_mut().unwrap();
        let probing = async {
            let phone = client(&id);
            loop {
                let probe = submit(&others[0], &topic, "probe", &head(&phone, first.epoch)).await;
                if matches!(probe.await.unwrap(), Submitted::Committed(it) if it.is_whole()) {
                    return;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        let lowered = timeout(PATIENCE, while_gone(old, probing)).await;
        lowered.expect("the fence is lowered");
        stop(&nodes).await;
    };
    tokio::join!(check(true), check(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_packet_id_that_commits_after_a_clean_start_is_released() {
    let mut nodes = nodes(1, &[]).await;
    let (cluster, phone) = (nodes[0].cluster.clone(), client("phone"));
    let first = cluster
        .sessions
        .attach(attach("phone", 3600))
        .await
        .unwrap();
    let exactly_once = PublishHead {
        qos: QoS::ExactlyOnce,
        dedup: Some(Dedup {
            session: first.incarnation,
            packet_id: packet_id(1),
        }),
        ..head(&phone, first.epoch)
    };
    let released = async || {
        while !cluster
            .sessions
            .unreleased(&phone)
            .await
            .unwrap()
            .is_empty()
        {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let early = submit(&nodes[0], "chat/1", "early", &exactly_once).await;
    assert_committed(&early.await.unwrap());

    let clean_start = Attach {
        clean_start: true,
        ..attach("phone", 0)
    };
    let other = cluster.clone();
    let attaching = tokio::spawn(async move { other.sessions.attach(clean_start).await });
    let asked = timeout(PATIENCE, nodes[0].superseded.recv()).await;
    let (_, _, gone) = asked.expect("asked in time").unwrap();
    timeout(PATIENCE, released()).await.expect("released");
    // On a slow machine, a fence refuses this one.
    let late = submit(&nodes[0], "chat/1", "late", &exactly_once).await;
    late.await.unwrap();
    let _ = gone.send(Some(Handover {
        epoch: first.epoch,
        progress: Box::new(SessionProgress {
            cursors: Vec::new(),
            inflight: Vec::new(),
        }),
    }));
    attaching.await.unwrap().unwrap();
    timeout(PATIENCE, released()).await.expect("released again");
    stop(&nodes).await;
}

/// The client waits for less time than it takes until its node counts as dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_comes_again_and_again_from_a_dead_node_gets_in_without_the_partition_that_died_too() {
    let mut nodes = nodes_with(3, |config| {
        config.replication_factor = 1;
        config.down_after = Duration::from_secs(5);
    })
    .await;
    let id = key_led_by(&nodes[1], "phone-");
    nodes[2]
        .cluster
        .sessions
        .attach(attach(&id, 3600))
        .await
        .unwrap();
    drop(nodes.pop());
    let cluster = nodes[0].cluster.clone();
    let attaching = async {
        loop {
            let attaching = cluster.sessions.attach(attach(&id, 3600));
            if let Ok(Ok(attached)) = timeout(Duration::from_secs(2), attaching).await {
                return attached;
            }
        }
    };
    let attached = timeout(PATIENCE, while_gone(&mut nodes[0], attaching)).await;
    assert!(attached.expect("let in").session.is_some());
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_wait_for_a_partition_that_cannot_take_its_will_but_its_messages_do() {
    let mut nodes = separate_nodes(PATIENCE).await;
    let topic = key_led_by(&nodes[2], "will/");
    let elsewhere = key_led_by(&nodes[0], "will/");
    let id = key_led_by(&nodes[1], "phone-");
    subscribe(&nodes[0], "will/#").await;
    let first = with_will(attach(&id, 3600), &topic, 0);
    let first = nodes[0].cluster.sessions.attach(first).await.unwrap();
    nodes[2].cluster.stop().await;
    detached(&nodes[0], detach(&id, &first, false)).await;

    let second = nodes[0]
        .cluster
        .sessions
        .attach(attach(&id, 3600))
        .await
        .unwrap();
    let phone = client(&id);
    let head = head(&phone, second.epoch);
    let online = submit(&nodes[0], &topic, "online", &head).await;
    let other = submit(&nodes[0], &elsewhere, "other", &head).await;
    assert_committed(&other.await.unwrap());
    assert_eq!(delivered(&mut nodes[0], 1).await, ["other"]);
    let again = submit(&nodes[0], &topic, "again", &head).await;

    let restarted = restart(nodes.remove(2)).await;
    nodes.push(restarted);
    assert_committed(&online.await.unwrap());
    assert_committed(&again.await.unwrap());
    let arrived = delivered(&mut nodes[0], 3).await;
    assert_eq!(arrived, [&topic, "online", "again"]);
    stop(&nodes).await;
}

/// Neither the old node nor the new one has a replica of the client's partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_ends_the_will_and_the_session_before_a_reconnect_without_a_replica() {
    let mut nodes = separate_nodes(PATIENCE).await;
    let id = key_led_by(&nodes[1], "phone-");
    subscribe(&nodes[1], "will/#").await;
    for round in 0..24 {
        let topic = format!("will/{round}");
        let with_will = with_will(attach(&id, 3600), &topic, 0);
        let held = nodes[0].cluster.sessions.attach(with_will).await.unwrap();
        let end = |attached| Detach {
            session_expiry_s: Some(0),
            ..detach(&id, attached, true)
        };
        nodes[0].cluster.sessions.detach(end(&held));
        let cluster = nodes[2].cluster.clone();
        let attaching = cluster.sessions.attach(attach(&id, 3600));
        let back = while_gone(&mut nodes[0], attaching).await.unwrap();
        assert!(back.session.is_none(), "{round}: its session had ended");
        let online = submit(&nodes[2], &topic, "online", &head(&client(&id), back.epoch)).await;
        assert_committed(&online.await.unwrap());
        assert_eq!(delivered(&mut nodes[1], 1).await, ["online"], "{round}");
        detached(&nodes[2], end(&back)).await;
    }
    stop(&nodes).await;
}
