//! The limits of a queue, and the buffers that its messages keep alive.

use magpie_codec::MessageProperties;

use super::*;
use crate::weight::SLICES_MAX;

const QOS0: QoS = QoS::AtMostOnce;

fn direct(qos: QoS, change: impl FnOnce(&mut Message)) -> Delivery {
    let mut message = message("t");
    change(Arc::get_mut(&mut message).unwrap());
    Delivery {
        message,
        qos,
        retain: false,
        subscription_ids: Default::default(),
        token: Origin::Nowhere.into(),
        expires_at: None,
        overlapping: None,
        published: Default::default(),
    }
}

fn offer(queue: &RefCell<Queue>, delivery: &Delivery) -> Offered {
    queue
        .borrow_mut()
        .offer(delivery.clone(), &mut Compactor::default())
}

#[test]
fn a_message_counts_until_it_is_handed_on() {
    let (mut world, small) = (World::clean(2), direct(QOS0, |_| {}));
    offer(&world.queue, &small);
    offer(&world.queue, &small);
    let full = world.queue.get_mut().held();
    assert!(world.inbox.exchange(world.queue.get_mut(), true));
    assert_eq!(offer(&world.queue, &small), Offered::Dropped);
    world.take(1);
    assert!(!world.inbox.exchange(world.queue.get_mut(), true));
    assert_eq!(offer(&world.queue, &small), Offered::Queued);
    assert_eq!(world.queue.get_mut().held(), full);
}

#[test]
fn small_messages_are_bounded_by_the_memory_that_they_take() {
    const BYTES: usize = 8 << 20;
    for (qos, full) in [(QOS0, Offered::Dropped), (QOS1, Offered::Overflowed)] {
        let (queue, small) = (queue(usize::MAX, BYTES), direct(qos, |_| {}));
        let count = (0..BYTES)
            .take_while(|_| offer(&queue, &small) == Offered::Queued)
            .count();
        assert_eq!(offer(&queue, &small), full);
        // About as many as a hundred publishers may have in flight.
        assert!(count > 24_000, "{count}");
        assert!(
            count.next_power_of_two() * size_of::<Delivery>() + count * size_of::<Message>()
                <= BYTES
        );
    }
}

/// Otherwise a small message could keep a whole log entry in memory.
#[test]
fn queued_messages_do_not_keep_their_buffers_alive() {
    let mut world = World::clean(10_000);
    let buffers: Vec<_> = (0..2 * SLICES_MAX)
        .map(|_| bytes::Bytes::from(vec![b'x'; 1000]))
        .collect();
    for buffer in &buffers {
        offer(
            &world.queue,
            &direct(QOS0, |it| it.payload = buffer.slice(..10)),
        );
    }
    let alive = || buffers.iter().filter(|it| !it.is_unique()).count();
    assert_eq!(alive(), SLICES_MAX);
    world.inbox.shrink(&world.queue, |_| Position::START);
    assert_eq!(alive(), 0);
    assert_eq!(world.take(usize::MAX).len(), buffers.len());
}

#[test]
fn slow_receivers_of_one_message_share_its_copy() {
    let (last, mut compactor) = (direct(QOS0, |_| {}), Compactor::default());
    let [one, other] = [(); 2].map(|()| {
        let mut world = World::clean(10_000);
        for _ in 0..SLICES_MAX {
            offer(&world.queue, &direct(QOS0, |_| {}));
        }
        world.queue.get_mut().offer(last.clone(), &mut compactor);
        world.take(usize::MAX);
        world.open.pop().unwrap().message
    });
    assert!(Arc::ptr_eq(&one, &other) && !Arc::ptr_eq(&one, &last.message));
}

#[test]
fn bytes_are_bounded_but_one_message_is_taken() {
    let (queue, large) = (
        queue(100, 10),
        direct(QOS0, |it| it.payload = vec![0; 100].into()),
    );
    assert_eq!(offer(&queue, &large), Offered::Queued);
    assert_eq!(offer(&queue, &large), Offered::Dropped);
}

/// Otherwise a publisher could fill the memory of a node through a subscriber that does not read.
#[test]
fn properties_count_as_the_payload_does() {
    let value = Text::try_from("v".repeat(60_000).as_str()).unwrap();
    let properties = MessageProperties {
        user_properties: vec![(Text::from_static("name"), value); 10],
        ..MessageProperties::default()
    };
    let large = direct(QOS0, |it| it.properties = Some(Box::new(properties)));
    let queue = queue(100, 1 << 20);
    assert_eq!(offer(&queue, &large), Offered::Queued);
    assert_eq!(offer(&queue, &large), Offered::Dropped);
    assert!(queue.borrow().held().bytes > 600_000);
}

#[test]
fn a_share_defers_logged_messages_before_it_drops_any() {
    const SHARE: usize = 1 << 20;
    let large = |qos| direct(qos, |it| it.payload = vec![0; 50_000].into());
    let held = |queue: &RefCell<Queue>| queue.borrow().held().bytes;
    let queue = queue(usize::MAX, 8 << 20);
    queue.borrow_mut().set_share(SHARE as u32);
    let logged = (1..100).map(|index| Delivery {
        token: Origin::Log(PartitionId(0), Position::end_of(index)).into(),
        ..large(QOS1)
    });
    let mut offers = logged.map(|it| offer(&queue, &it));
    assert_eq!(
        offers.find(|it| *it != Offered::Queued),
        Some(Offered::Deferred)
    );
    assert!((SHARE / 5..=SHARE / 4).contains(&held(&queue)));

    let mut offers = (0..100).map(|_| offer(&queue, &large(QOS0)));
    assert_eq!(
        offers.find(|it| *it != Offered::Queued),
        Some(Offered::Shed)
    );
    assert!((SHARE * 9 / 10..=SHARE).contains(&held(&queue)));

    assert_eq!(offer(&queue, &large(QOS1)), Offered::Queued);
    queue.borrow_mut().set_share(0);
    assert_eq!(offer(&queue, &large(QOS1)), Offered::Overflowed);
    queue.borrow_mut().set_share(NO_SHARE);
    assert_eq!(offer(&queue, &large(QOS0)), Offered::Queued);
}

#[test]
fn only_full_memory_keeps_a_large_message_from_an_empty_queue() {
    let large = direct(QOS0, |it| it.payload = vec![0; 50_000].into());
    for (share, delivery, expected) in [
        (1, &large, Offered::Queued),
        (0, &large, Offered::Shed),
        (0, &direct(QOS0, |_| {}), Offered::Queued),
    ] {
        let queue = queue(usize::MAX, 8 << 20);
        queue.borrow_mut().set_share(share);
        assert_eq!(offer(&queue, delivery), expected);
    }
}
