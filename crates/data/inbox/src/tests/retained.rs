//! Delivery of retained messages.

use magpie_codec::RetainHandling;
use magpie_state::Stage;

use super::*;

/// A client that has just subscribed to `count` retained messages in each of `topics`.
fn retained(topics: &[&'static str], count: usize) -> World {
    let mut world = World::persistent(100, 1000);
    topics.iter().for_each(|topic| world.publish(topic, count));
    world.log.iter_mut().for_each(|item| item.retain = true);
    world.subscribed("t/+")
}

#[test]
fn copies_are_read_as_the_client_takes_them_and_come_before_live_messages() {
    let mut world = retained(&["t/a", elsewhere()], 300);
    world.publish("t/a", 1);
    assert!(world.ask().is_none());
    assert_eq!(world.take(usize::MAX).len(), 300);
    assert_eq!(world.receive()[300..], [601]);
    assert!(world.open.iter().all(|it| it.retain == (number(it) <= 600)));
}

#[test]
fn the_next_connection_gets_the_copies_that_are_left() {
    let mut world = retained(&["t/a"], 4);
    world.take(3);
    assert_eq!(world.acknowledge(3), Some(Done::Retained));
    // The first one is not found for its packet id, so it comes as a new copy.
    world.trimmed = 1;
    world.reconnect();
    assert_eq!(world.unacknowledged(), [2]);
    assert_eq!(world.receive(), [1, 4]);
    for number in [1, 4, 2] {
        assert_eq!(world.inbox.poll_retained_done(&world.session()), []);
        world.acknowledge(number);
    }
    let stored = world.inbox.poll_retained_done(&world.session());
    assert_eq!(stored[0].options.retain_handling, RetainHandling::DoNotSend);
}

#[test]
fn nothing_is_repeated_if_the_next_connection_overtakes_the_commit_that_all_are_delivered() {
    let mut world = retained(&["t/a"], 2);
    assert_eq!(world.receive(), [1, 2]);
    world.acknowledge(1);
    world.acknowledge(2);
    assert_eq!(world.inbox.poll_retained_done(&world.session()).len(), 1);
    world.reconnect();
    assert!(world.receive().is_empty());
    assert_eq!(world.inbox.poll_retained_done(&world.session()).len(), 1);
    world.inbox.handle_retained_stored();
    assert_eq!(world.inbox.poll_retained_done(&world.session()), []);
}

#[test]
fn a_copy_for_a_former_subscription_does_not_count_for_a_new_one() {
    let mut world = retained(&["t/a", "other"], 1);
    assert_eq!(world.receive(), [1]);
    world.subscriptions.clear();
    world.reconnect();
    world = world.subscribed("other");
    assert_eq!(world.receive(), [2]);
    world.acknowledge(1);
    assert_eq!(world.inbox.poll_retained_done(&world.session()), []);
}

#[test]
fn a_message_is_sent_again_with_the_identifiers_of_the_first_time() {
    let mut world = World::persistent(100, 1000);
    world.subscribe("t/#", options(QOS1), Some(1));
    world.subscribe("$share/g/t/#", options(QOS1), Some(3));
    world.publish("t/a", 1);
    world.subscribe("t/+", options(QOS1), Some(2));
    world.subscribe("$share/h/t/#", options(QOS1), Some(4));
    let (shared @ (partition, _, position), progress) = (world.assign(1, QOS1), world.close());
    let session = world.stored(progress);
    for (origin, id) in [
        (Origin::Log(partition, position), 1),
        (Origin::Retained(partition, position), 2),
        (Origin::Shared(shared), 3),
    ] {
        let inflight = origin.stored(PacketId::MIN, QOS1, Stage::Published);
        let again = stored::resend(&client(), &session, &inflight, &world.log[0], now());
        assert_eq!(again.subscription_ids[..], [id]);
    }
}

#[test]
fn a_copy_is_pending_only_for_the_subscription_that_asked_for_it() {
    let world = retained(&["t/a"], 1);
    let asking = world.subscriptions[0].clone();
    let mut read = RetainedRead::default();
    read.add(&asking);
    world.fill(&mut read, usize::MAX);
    let overlapping = StoredSubscription {
        filter: TopicFilter::from_static("t/#"),
        ..asking.clone()
    };
    let mut both = [asking, overlapping];
    read.mark_pending(&mut both, &HashSet::new());
    let stored = both.map(|it| it.options.retain_handling);
    assert_eq!(stored, [RetainHandling::Send, RetainHandling::DoNotSend]);
}

/// Reads to the end. Returns the numbers of the messages, and the number of pages.
fn read_all(world: &World, mut read: RetainedRead) -> (Vec<u64>, usize) {
    let mut pages = 0;
    while read.poll_page().is_some() {
        world.fill(&mut read, 1);
        pages += 1;
    }
    (read.deliveries.iter().map(number).collect(), pages)
}

#[test]
fn skipping_empty_pages_finds_the_same_messages() {
    let mut world = retained(&["t/a", elsewhere()], 2);
    for filter in ["none/+", "t/a", "none", "+/a", "none/#"] {
        world = world.subscribed(filter);
    }
    let start = || {
        let mut read = RetainedRead::default();
        world.subscriptions.iter().for_each(|it| read.add(it));
        read
    };
    let (expected, pages) = read_all(&world, start());
    assert_eq!((expected.len(), pages), (8, 18));
    // Each bit says whether a partition answers the test.
    for answering in 0..1 << PARTITIONS {
        let mut read = start();
        let test = |(partition, scans): (PartitionId, PartitionScans<'_>)| {
            let stored = || world.log.iter().filter(|it| home(it) == partition);
            let has_none =
                |filter: &&TopicFilter| !stored().any(|it| filter.matches(&it.message.topic));
            let results = scans.filters.iter().map(has_none);
            let answers = answering & (1 << partition.0) != 0;
            (partition, results.filter(|_| answers).collect())
        };
        let has_none: Vec<_> = read.by_partition().into_iter().map(test).collect();
        read.skip_empty(has_none);
        let (found, pages) = read_all(&world, read);
        assert_eq!(found, expected);
        assert_eq!(pages == 4, answering == (1 << PARTITIONS) - 1);
    }
}

#[test]
fn a_partition_is_tested_at_the_highest_index_that_a_scan_needs() {
    let world = retained(&["t/a"], 2);
    let mut read = RetainedRead::default();
    read.add(&world.subscriptions[0]);
    read.require(&[(PartitionId(0), 0), (PartitionId(2), 99)]);
    let indexes = Vec::from_iter(read.by_partition().values().map(|it| it.at_least));
    assert_eq!(indexes, [world.passed, world.passed, 99, world.passed]);
    assert!(world.passed > 0);
}

#[test]
fn a_read_ends_with_an_empty_page_that_has_a_next_one() {
    let world = retained(&["t/a"], 1).subscribed("+/b");
    let mut read = RetainedRead::default();
    read.add(world.subscriptions.last().unwrap());
    let partition = read.poll_page().unwrap().partition;
    let examined = TopicName::try_from("t/a").unwrap();
    read.handle_page(&client(), [], Some(examined.clone()), now());
    assert!(read.poll_page().is_none(), "SUBACK would wait for the scan");
    let mut rest = RetainedRead::of(read.scans);
    let query = rest.poll_page().unwrap();
    assert_eq!((query.partition, query.after), (partition, Some(&examined)));
}
