#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::task::{Context, Waker};

use magpie_codec::{Message, QoS, SubscriptionOptions, Text, TopicFilter, TopicName};
use magpie_inbox::{Inbox, QueueLock, ReadRequest};
use magpie_session::Session;
use magpie_state::{ClientId, Cursor, PartitionId, partition_of};

use super::*;
use crate::delivery::subscribers::Insertion;
use crate::handle::Handle;
use crate::mailbox::Taken;
use crate::metrics::Metrics;

const TOPIC: &str = "chat/1";
const PARTITIONS: u16 = 8;

/// One node's subscribers to one topic, and the tail of that topic's partition.
struct World {
    subscribers: Arc<Subscribers>,
    registry: Registry,
    deliverer: Deliverer,
    partition: PartitionId,
    /// The inbox of the only client.
    inbox: Inbox,
}

impl World {
    fn new() -> Self {
        let subscribers = Arc::new(Subscribers::new(PARTITIONS, Arc::default()));
        let metrics = Arc::new(Metrics::register());
        Self {
            deliverer: Deliverer::new(
                Arc::clone(&subscribers),
                CacheLimits::default(),
                metrics,
                Default::default(),
            ),
            registry: Registry::new(),
            inbox: Inbox::default(),
            subscribers,
            partition: partition_of(TOPIC, PARTITIONS),
        }
    }

    /// Adds a subscribed client, with or without a persistent session.
    fn client(&mut self, number: u64, id: &'static str, is_persistent: bool) -> Arc<Handle> {
        let handle = Handle::connected(number, id, if is_persistent { 60 } else { 0 });
        let client = ClientId(Text::from_static(id));
        self.registry.enter(&client, &handle);
        let filter = TopicFilter::from_static(TOPIC);
        if is_persistent {
            self.inbox.make_persistent(&*handle.mailbox, 1000);
            let begun = [(self.partition, 0)];
            handle
                .mailbox
                .with_queue(|queue| queue.open_lanes(&begun, &mut []));
        }
        let options = SubscriptionOptions {
            qos: QoS::AtLeastOnce,
            ..SubscriptionOptions::default()
        };
        let insertion = Insertion {
            filter: &filter,
            options,
            id: None,
            at_least: Arc::default(),
        };
        self.subscribers
            .insert(&handle, &[insertion])
            .remove(0)
            .unwrap();
        handle
    }

    /// The tail hands out an entry with one message.
    fn deliver(&mut self, index: u64) {
        let item = LogMessage {
            position: Position::at(index, 0),
            publisher: ClientId(Text::from_static("publisher")),
            qos: QoS::AtLeastOnce,
            retain: false,
            published_ms: 0,
            message: Arc::new(Message::new(TopicName::from_static(TOPIC), "x".into())),
        };
        let batch = TailBatch {
            partition: self.partition,
            index,
            items: vec![item],
        };
        deliver_all(&mut self.deliverer, &self.subscribers, &batch);
    }

    /// The tail has a gap.
    fn lose(&self, after: u64, upto: u64) {
        let partition = self.partition;
        let lost = TailLost {
            partition,
            after,
            upto,
        };
        pass_over(&self.subscribers, &self.registry, lost);
    }

    /// The progress that the session would report.
    fn floor(&self, handle: &Handle) -> Position {
        let positions = &self.subscribers.positions;
        let cursors = handle
            .mailbox
            .with_queue(|queue| queue.cursors(|partition| positions.passed(partition), || true));
        let [Cursor { floor, .. }] = <[Cursor; 1]>::try_from(cursors.unwrap()).unwrap();
        floor
    }

    /// Acknowledges all deliveries, and returns their number.
    fn finish(&mut self, handle: &Handle) -> usize {
        let mailbox = &*handle.mailbox;
        let got = mailbox.take_all(&mut self.inbox);
        for delivery in &got {
            self.inbox.handle_done(mailbox, delivery.token);
        }
        mailbox.with_queue(|queue| self.inbox.exchange(queue, false));
        got.len()
    }
}

#[test]
fn what_the_tail_cannot_offer_is_read_for_sessions_that_last() {
    let mut world = World::new();
    let handle = world.client(1, "lasts", true);
    world.deliver(5);
    assert_eq!(world.finish(&handle), 1);
    world.lose(7, 20);
    assert!(!handle.mailbox.is_evicted());
    world.deliver(21);
    assert_eq!(world.finish(&handle), 0, "in its turn");
    assert_eq!(world.floor(&handle), Position::end_of(7));
    let request = world
        .inbox
        .poll_read(&*handle.mailbox, &Session::default(), PARTITIONS, false);
    let Some(ReadRequest::Log(read)) = request else {
        panic!("{request:?}")
    };
    assert_eq!(
        (read.partition, read.after),
        (world.partition, Position::end_of(7))
    );
}

#[test]
fn a_session_whose_connection_is_being_closed_has_nothing_of_a_gap() {
    for evicted_before in [true, false] {
        let mut world = World::new();
        let handle = world.client(1, "lasts", true);
        world.deliver(5);
        assert_eq!(world.finish(&handle), 1);
        if evicted_before {
            handle.mailbox.evict(Eviction::Busy);
        }
        world.lose(5, 20);
        handle.mailbox.evict(Eviction::Busy);
        world.deliver(21);
        world.deliver(22);
        assert_eq!(world.floor(&handle), Position::end_of(5));
    }
}

#[test]
fn whose_session_ends_with_the_connection_is_closed_at_a_gap_and_gets_nothing_behind_it() {
    let mut world = World::new();
    let handle = world.client(1, "clean", false);
    world.deliver(5);
    world.lose(5, 20);
    world.deliver(21);
    let (cx, mut taken) = (Context::from_waker(Waker::noop()), Taken::default());
    assert!(handle.mailbox.poll_events(&cx, &mut taken).is_ready());
    assert_eq!(taken.eviction, Some(Eviction::Busy));
    assert_eq!(world.finish(&handle), 1);
}

#[test]
fn who_subscribes_after_a_gap_begins_behind_it() {
    let mut world = World::new();
    world.deliver(5);
    world.lose(5, 20);
    let handle = world.client(1, "late", true);
    let begun = world
        .subscribers
        .positions
        .begun(&TopicFilter::from_static(TOPIC), &[]);
    assert_eq!(*begun, [(world.partition, 20)]);
    world.deliver(21);
    assert_eq!(world.finish(&handle), 1);
    assert_eq!(world.floor(&handle), Position::end_of(21));
}
