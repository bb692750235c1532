#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_codec::{SubscriptionOptions, Text};
use magpie_inbox::Inbox;

use super::*;
use crate::delivery::subscribers::Insertion;
use crate::handle::Handle;

/// A table and one deliverer.
struct World {
    subscribers: Arc<Subscribers>,
    deliverer: Deliverer,
    numbers: u64,
}

impl World {
    fn new() -> Self {
        let subscribers = Arc::new(Subscribers::new(8, Arc::default()));
        let metrics = Arc::new(Metrics::register());
        Self {
            deliverer: Deliverer::new(
                Arc::clone(&subscribers),
                CacheLimits::default(),
                metrics,
                Clock::default(),
            ),
            subscribers,
            numbers: 0,
        }
    }

    fn client(&mut self, id: &'static str) -> Arc<Handle> {
        self.numbers += 1;
        Handle::connected(self.numbers, id, 0)
    }

    fn subscribe(&self, handle: &Arc<Handle>, filter: &'static str, qos: QoS, id: Option<u32>) {
        let options = SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        };
        self.subscribe_with(handle, filter, options, id);
    }

    fn subscribe_with(
        &self,
        handle: &Arc<Handle>,
        filter: &'static str,
        options: SubscriptionOptions,
        id: Option<u32>,
    ) {
        let filter = TopicFilter::from_static(filter);
        let insertion = Insertion {
            filter: &filter,
            options,
            id,
            at_least: Arc::default(),
        };
        self.subscribers
            .insert(handle, &[insertion])
            .remove(0)
            .unwrap();
    }

    fn publish(&mut self, publisher: &'static str, topic: &'static str, qos: QoS) {
        let message = message(topic);
        let publisher = ClientId(Text::from_static(publisher));
        self.deliverer.deliver(Published::new(
            &Clock::default(),
            &publisher,
            qos,
            true,
            0,
            &message,
        ));
        self.deliverer.flush();
    }
}

fn message(topic: &'static str) -> Arc<Message> {
    Arc::new(Message::new(TopicName::from_static(topic), "x".into()))
}

fn received(handle: &Handle) -> Vec<Delivery> {
    handle.mailbox.take_all(&mut Inbox::default())
}

/// [MQTT-3.8.4-8], [MQTT-3.8.4-6 v3.1.1]
#[test]
fn the_lower_qos_counts() {
    let mut world = World::new();
    let reader = world.client("reader");
    world.subscribe(&reader, "a/b", QoS::AtLeastOnce, None);
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
        world.publish("writer", "a/b", qos);
    }
    let qos: Vec<_> = received(&reader).iter().map(|it| it.qos).collect();
    assert_eq!(qos, [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::AtLeastOnce]);
}

/// [MQTT-3.3.4-2], [MQTT-3.3.4-3], [MQTT-3.3.4-4], [MQTT-3.3.5-1 v3.1.1]
#[test]
fn overlapping_subscriptions_give_one_copy_with_the_highest_qos_and_all_ids() {
    let mut world = World::new();
    let reader = world.client("reader");
    world.subscribe(&reader, "a/b", QoS::AtMostOnce, Some(1));
    world.subscribe(&reader, "a/+", QoS::ExactlyOnce, Some(2));
    world.subscribe(&reader, "#", QoS::AtLeastOnce, None);
    world.publish("writer", "a/b", QoS::ExactlyOnce);
    let received = received(&reader);
    assert_eq!(received.len(), 1);
    assert_eq!(received[0].qos, QoS::ExactlyOnce);
    let mut ids = received[0].subscription_ids.to_vec();
    ids.sort_unstable();
    assert_eq!(ids, [1, 2]);
}

/// [MQTT-3.8.3-3]
#[test]
fn no_local_keeps_own_messages_away() {
    let mut world = World::new();
    let both = world.client("both");
    let options = SubscriptionOptions {
        no_local: true,
        ..SubscriptionOptions::default()
    };
    world.subscribe_with(&both, "a/b", options, Some(1));
    world.publish("both", "a/b", QoS::AtMostOnce);
    assert!(received(&both).is_empty());
    world.publish("other", "a/b", QoS::AtMostOnce);
    assert_eq!(received(&both).len(), 1);
    // Another subscription, without No Local, takes them.
    world.subscribe(&both, "a/#", QoS::AtMostOnce, Some(2));
    world.publish("both", "a/b", QoS::AtMostOnce);
    assert_eq!(received(&both)[0].subscription_ids.to_vec(), [2]);
}

/// [MQTT-3.3.1-12], [MQTT-3.3.1-13], [MQTT-3.3.1-9 v3.1.1]
#[test]
fn retain_is_kept_only_as_published() {
    let mut world = World::new();
    let (plain, keeping) = (world.client("plain"), world.client("keeping"));
    world.subscribe(&plain, "a", QoS::AtMostOnce, None);
    let options = SubscriptionOptions {
        retain_as_published: true,
        ..SubscriptionOptions::default()
    };
    world.subscribe_with(&keeping, "a", options, None);
    world.publish("writer", "a", QoS::AtMostOnce);
    assert!(!received(&plain)[0].retain);
    assert!(received(&keeping)[0].retain);
}

#[test]
fn the_cache_sees_every_change() {
    let mut world = World::new();
    let reader = world.client("reader");
    world.publish("writer", "a", QoS::AtMostOnce);
    world.subscribe(&reader, "a", QoS::AtMostOnce, None);
    world.publish("writer", "a", QoS::AtMostOnce);
    assert_eq!(received(&reader).len(), 1);
    assert!(
        world
            .subscribers
            .remove(&reader, &TopicFilter::from_static("a"))
    );
    world.publish("writer", "a", QoS::AtMostOnce);
    world.subscribe(&reader, "+", QoS::AtMostOnce, None);
    let filters = world.subscribers.remove_all(&reader);
    assert_eq!(filters, [TopicFilter::from_static("+")]);
    world.publish("writer", "a", QoS::AtMostOnce);
    assert!(received(&reader).is_empty());
}

#[test]
fn a_cached_lookup_survives_unrelated_connections() {
    let mut world = World::new();
    let topic = TopicName::from_static("chat/1");
    let first = world.deliverer.find(&topic);
    for _ in 0..300 {
        let other = world.client("other");
        for filter in ["chat", "chat/2", "chat/3/#", "user/+", "$share/g/jobs/#"] {
            world.subscribe(&other, filter, QoS::AtMostOnce, None);
        }
        world.subscribers.remove_all(&other);
        assert!(Arc::ptr_eq(&first, &world.deliverer.find(&topic)));
    }
}

#[test]
fn a_crowd_gets_it_once_each() {
    // The larger one is delivered in steps.
    [2000, 20_000].into_iter().for_each(deliver_to_a_crowd);
}

fn deliver_to_a_crowd(size: usize) {
    let mut world = World::new();
    let readers: Vec<_> = (0..size).map(|_| world.client("reader")).collect();
    for reader in &readers {
        world.subscribe(reader, "news", QoS::AtMostOnce, None);
        world.subscribe(reader, "#", QoS::AtMostOnce, None);
    }
    world.publish("writer", "news", QoS::AtMostOnce);
    assert!(readers.iter().all(|reader| received(reader).len() == 1));
}

/// A subscription inserted while a log entry is being delivered starts after that entry.
#[test]
fn a_crowd_gets_from_the_log_what_came_after_each_subscribed() {
    let mut world = World::new();
    let readers: Vec<_> = (0..2000).map(|_| world.client("reader")).collect();
    let topic = TopicName::from_static("news");
    let partition = magpie_state::partition_of(topic.as_str(), 8);
    for (number, reader) in readers.iter().enumerate() {
        if number == 1000 {
            world.subscribers.positions.begin(partition, 5);
        }
        world.subscribe(reader, "news", QoS::AtLeastOnce, None);
    }
    let (early, late) = readers.split_at(1000);
    // Only one of its two subscriptions existed before the entry.
    world.subscribe(&early[0], "#", QoS::AtLeastOnce, None);
    let (publisher, message) = (ClientId(Text::from_static("writer")), message("news"));
    for (index, expected) in [(5, 0), (6, 1)] {
        let published = Published::new(
            &Clock::default(),
            &publisher,
            QoS::AtLeastOnce,
            false,
            0,
            &message,
        );
        let position = Position::at(index, 0);
        world.deliverer.deliver(published.at(position));
        world.deliverer.flush();
        assert!(early.iter().all(|reader| received(reader).len() == 1));
        assert!(late.iter().all(|reader| received(reader).len() == expected));
    }
}

/// Section 4.8.2.
#[test]
fn wildcard_filters_of_one_insertion_share_their_start_unless_it_differs() {
    let mut world = World::new();
    let handle = world.client("c");
    world.subscribers.positions.begin(PartitionId(1), 5);
    let filters = ["a/+", "exact", "b/#", "c/+"].map(TopicFilter::from_static);
    let insertions = filters
        .iter()
        .zip([3, 3, 3, 7])
        .map(|(filter, index)| Insertion {
            filter,
            options: SubscriptionOptions::default(),
            id: None,
            at_least: (0..8).map(|it| (PartitionId(it), index)).collect(),
        });
    let insertions: Vec<_> = insertions.collect();
    let inserted = world.subscribers.insert(&handle, &insertions).into_iter();
    let starts: Vec<_> = inserted.map(|it| it.unwrap().after).collect();
    for (new, start) in insertions.iter().zip(&starts) {
        let alone = world.subscribers.positions.begun(new.filter, &new.at_least);
        assert_eq!(*start, alone);
    }
    assert!(Arc::ptr_eq(&starts[0], &starts[2]));
}

#[test]
fn one_member_of_a_share_group_gets_each() {
    let mut world = World::new();
    let filter = TopicFilter::from_static("$share/g/a");
    let members: Vec<_> = (0..3).map(|_| world.client("member")).collect();
    for member in &members {
        world.subscribe(member, "$share/g/a", QoS::AtLeastOnce, None);
    }
    let publisher = ClientId(Text::from_static("writer"));
    let message = message("a");
    let published = Published::new(
        &Clock::default(),
        &publisher,
        QoS::AtLeastOnce,
        false,
        0,
        &message,
    );
    // Members of a share group get nothing from non-shared delivery.
    world.deliverer.deliver(published);
    for _ in 0..6 {
        let redirect = || unreachable!("a local member can take it");
        assert_eq!(
            world
                .deliverer
                .deliver_to_any_member(&filter, published, || false, redirect),
            None
        );
    }
    for member in &members {
        assert_eq!(received(member).len(), 2);
    }
}

/// The larger group is not cached.
#[test]
fn publishers_share_one_round_robin_and_see_members_leave() {
    for size in [3, 40] {
        let mut world = World::new();
        let filter = TopicFilter::from_static("$share/g/a");
        let mut members: Vec<_> = (0..size).map(|_| world.client("member")).collect();
        for member in &members {
            world.subscribe(member, "$share/g/a", QoS::AtMostOnce, None);
        }
        let (publisher, message) = (ClientId(Text::from_static("writer")), message("a"));
        let published = Published::new(
            &Clock::default(),
            &publisher,
            QoS::AtMostOnce,
            false,
            0,
            &message,
        );
        let mut deliverers = [(); 2].map(|()| {
            let (subscribers, metrics) = (Arc::clone(&world.subscribers), Metrics::register());
            Deliverer::new(
                subscribers,
                CacheLimits::default(),
                Arc::new(metrics),
                Clock::default(),
            )
        });
        for _ in 0..2 {
            for turn in 0..members.len() {
                let sent = deliverers[turn % 2].deliver_to_any_member(
                    &filter,
                    published,
                    || false,
                    || None,
                );
                assert_eq!(sent, None);
            }
            assert!(members.iter().all(|member| received(member).len() == 1));
            assert!(world.subscribers.remove(&members.remove(0), &filter));
        }
    }
}

/// The larger group is not cached.
#[test]
fn an_ordered_group_moves_only_the_topics_of_a_member_that_leaves() {
    for size in [3, 40] {
        let mut world = World::new();
        let filter = TopicFilter::from_static("$share/g/+");
        let members: Vec<_> = (0..size).map(|_| world.client("member")).collect();
        for member in &members {
            world.subscribe(member, "$share/g/+", QoS::AtMostOnce, None);
        }
        let publisher = ClientId(Text::from_static("writer"));
        let receivers = |world: &mut World| {
            ["a", "b", "c", "d", "e", "f", "g"].map(|topic| {
                let (clock, message) = (Clock::default(), message(topic));
                let published =
                    Published::new(&clock, &publisher, QoS::AtMostOnce, false, 0, &message);
                let deliverer = &mut world.deliverer;
                let sent = deliverer.deliver_to_any_member(&filter, published, || true, || None);
                assert_eq!(sent, None);
                members
                    .iter()
                    .position(|it| received(it).len() == 1)
                    .expect("a receiver")
            })
        };
        let before = receivers(&mut world);
        assert_eq!(receivers(&mut world), before);
        assert!(before.iter().any(|it| *it != before[0]));
        assert!(world.subscribers.remove(&members[before[0]], &filter));
        for (old, new) in before.into_iter().zip(receivers(&mut world)) {
            assert_eq!(old == new, old != before[0]);
        }
    }
}
