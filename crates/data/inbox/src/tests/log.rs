//! Messages of the log: live, behind, and across connections.

use super::*;

fn persistent() -> World {
    World::persistent(100, 1000).subscribed("t/a")
}

#[test]
fn a_new_subscription_gets_what_follows_it_without_a_read() {
    let mut world = World::persistent(100, 1000);
    world.publish("t/a", 1);
    world = world.subscribed("t/a");
    world.publish("t/a", 2);
    assert!(world.ask().is_none());
    assert_eq!(world.take(9), [2, 3]);
    world.acknowledge(3);
    world.crash();
    assert_eq!(world.receive(), [2]);
    world.acknowledge(2);
    world.crash();
    assert_eq!(world.receive(), NOTHING);
}

/// Otherwise it would hold the log.
#[test]
fn a_session_with_nothing_open_is_as_far_as_the_tail() {
    let mut world = persistent();
    world.publish("other", 9);
    assert_eq!(world.close().cursors[0].floor, Position::end_of(9));
}

#[test]
fn one_open_message_limits_how_many_follow_it() {
    let nothing: fn(&mut World) = |_| {};
    for (interrupt, again) in [
        (nothing, &[][..]),
        (World::reconnect, &[]),
        (World::crash, &[1]),
    ] {
        let mut world = World::persistent(100, 3).subscribed("t/a");
        world.publish("t/a", 5);
        assert_eq!(world.receive(), [1, 2, 3]);
        world.acknowledge(2);
        world.acknowledge(3);
        interrupt(&mut world);
        world.activate();
        assert_eq!(world.receive(), again);
        world.acknowledge(1);
        assert_eq!(world.receive(), [4, 5]);
        world.publish("t/a", 1);
        assert_eq!(world.take(9), [6], "live, and what was done counts no more");
    }
}

#[test]
fn a_long_queue_is_read_only_a_little_ahead() {
    let mut world = World::persistent(100_000, 100_000).subscribed("t/a");
    world.commit("t/a", 3000);
    world.crash();
    let answer = world.start_read(1000);
    world.answer(answer).unwrap();
    assert_eq!(world.take(100).len(), 100);
    assert!(world.ask().is_none(), "most of the page is unsent");
    assert_eq!(world.take(800).len(), 800);
    let answer = world.start_read(1000);
    world.answer(answer).unwrap();
    assert_eq!(world.receive(), Vec::from_iter(901..=3000));
}

#[test]
fn a_full_queue_turns_to_the_log_and_back() {
    for world in [World::clean(2), World::persistent(2, 1000)] {
        let mut world = world.subscribed("t/+");
        world.publish("t/a", 3);
        assert!(world.ask().is_none(), "there is no room");
        assert_eq!(world.take(9), [1, 2]);
        world.publish("t/a", 1);
        world.publish(elsewhere(), 1);
        assert_eq!(world.take(9), [5], "4 must not overtake 3");
        // The read gets ahead of the tail.
        world.commit("t/a", 1);
        let answer = world.start_read(9);
        world.answer(answer).unwrap();
        assert_eq!(world.take(9), [3, 4, 6]);
        world.publish("t/a", 1);
        assert_eq!(world.take(9), [7]);
        assert!(world.ask().is_none());
        for number in 1..=7 {
            world.acknowledge(number);
        }
        let queue = world.queue.get_mut();
        assert!(
            queue.is_done_upto(|_| Position(u64::MAX)),
            "nothing is remembered"
        );
    }
}

#[test]
fn a_trimmed_log_is_a_gap_only_for_a_non_persistent_session() {
    for (world, expected) in [
        (World::clean(1), Err(Gap)),
        (World::persistent(1, 1000), Ok(vec![])),
    ] {
        let mut world = world.subscribed("t/a");
        world.publish("t/a", 3);
        assert_eq!(
            world.queue.get_mut().at_risk().count(),
            usize::from(expected.is_err())
        );
        world.take(9);
        world.trimmed = 2;
        let answer = world.start_read(9);
        assert_eq!(world.answer(answer), expected);
    }
}

#[test]
fn a_new_subscription_begins_behind_what_a_read_has_passed() {
    let mut world = persistent();
    world.reconnect();
    world.commit("t/a", 7);
    world.receive();
    world = world.subscribed("#");
    for (partition, since) in &world.subscriptions[1].since {
        let was_read = *partition == home(&world.log[0]);
        assert_eq!(since.index(), if was_read { 7 } else { 0 });
    }
}

#[test]
fn the_log_is_not_read_while_a_subscription_takes_effect() {
    let mut world = persistent();
    world.reconnect();
    world.inbox.exchange(world.queue.get_mut(), false);
    let session = world.session();
    let mut ask = |is_subscribing| {
        world
            .inbox
            .poll_read(&world.queue, &session, PARTITIONS, is_subscribing)
    };
    assert!(ask(true).is_none());
    assert!(ask(false).is_some());
}

#[test]
fn a_read_for_fewer_subscriptions_is_repeated() {
    let mut world = World::persistent(1, 1000).subscribed("t/+");
    world.reconnect();
    world.commit("other", 1);
    // Up to the read that passes over it.
    let answer = loop {
        match world.start_read(9) {
            ReadResult::Log(read, page) if read.partition == home(&world.log[0]) => {
                break ReadResult::Log(read, page);
            }
            answer => world.answer(answer).unwrap(),
        };
    };
    world = world.subscribed("other");
    world.offer(1);
    world.answer(answer).unwrap();
    assert_eq!(world.receive(), [1]);
}

#[test]
fn a_read_that_comes_after_the_lane_is_live_passes_over_nothing() {
    let mut world = persistent();
    world.reconnect();
    world.commit("t/a", 2);
    let answer = world.start_read(9);
    world.activate();
    world.answer(answer).unwrap();
    world.offer(9);
    assert_eq!(world.receive(), [1, 2]);
}

#[test]
fn a_restored_session_gets_what_is_neither_done_nor_sent() {
    let mut world = persistent();
    world.publish("t/a", 5);
    world.take(4);
    world.acknowledge(2);
    // As if only 4 had been bound to its packet id.
    world.open.drain(..2);
    world.reconnect();
    assert_eq!(world.unacknowledged(), [4]);
    assert_eq!(world.receive(), [1, 3, 5]);
    for number in [1, 3, 5] {
        world.acknowledge(number);
    }
    world.crash();
    assert_eq!(world.receive(), [4]);
}

#[test]
fn only_a_live_session_with_nothing_open_is_done() {
    let is_done_upto = |world: &World, number| {
        world
            .queue
            .borrow()
            .is_done_upto(|_| Position::end_of(number))
    };
    let mut world = persistent();
    world.reconnect();
    assert!(!is_done_upto(&world, 0));
    world.activate();
    world.publish("t/a", 1);
    world.receive();
    assert!(is_done_upto(&world, 0) && !is_done_upto(&world, 1));
    world.acknowledge(1);
    assert!(is_done_upto(&world, 1));
}

#[test]
fn what_is_offered_before_a_restored_session_is_active_is_read() {
    let mut world = persistent();
    world.reconnect();
    let answer = world.start_read(9);
    world.publish("t/a", 1);
    world.answer(answer).unwrap();
    world.queue.get_mut().activate(&everywhere(0));
    assert_eq!(world.receive(), [1]);
}

/// A restored session is not active until all partitions have answered, and one may have no leader for long.
#[test]
fn messages_come_while_another_partition_does_not_answer() {
    let mut world = persistent();
    world.reconnect();
    let nothing = world.start_read(9);
    world.publish("t/a", 1);
    world.answer(nothing).unwrap();
    assert_eq!(world.receive(), [1], "offered during a read");
    world.publish("t/a", 1);
    assert_eq!(world.receive(), [2], "offered after the last read");
    world.commit("t/a", 1);
    world.lose(1);
    assert_eq!(world.receive(), [3], "lost by the tail");
}

#[test]
fn a_parked_lane_is_not_read_and_loses_nothing() {
    let mut world = persistent().subscribed(elsewhere());
    world.publish(elsewhere(), 1);
    world.reconnect();
    let lost = world.subscriptions[1].since[0].0;
    let queue = world.queue.get_mut();
    queue.park(lost);
    queue.activate_except(&everywhere(world.passed), &[lost]);
    world.publish(elsewhere(), 1);
    world.publish("t/a", 1);
    assert_eq!(world.receive(), [3]);
    assert!(world.ask().is_none());
    assert_eq!(world.queue.get_mut().unpark(), Offered::Deferred);
    world.activate();
    assert_eq!(world.receive(), [1, 2]);
}

#[test]
fn a_lane_without_a_subscription_is_not_read_for_ever() {
    let mut world = persistent().subscribed(elsewhere());
    world.publish(elsewhere(), 1);
    world.receive();
    world.subscriptions.pop();
    world.reconnect();
    world
        .queue
        .get_mut()
        .activate(&world.subscriptions[0].since);
    assert!(world.ask().is_none());
    assert_eq!(world.unacknowledged(), [1]);
}

#[test]
fn what_is_in_flight_stays_open_in_whichever_order_it_is_stored() {
    for subscriptions in [0, 1] {
        let mut world = persistent();
        world.publish("t/a", 2);
        world.receive();
        let mut progress = world.close();
        progress.cursors.clear();
        progress.inflight.reverse();
        world.subscriptions.truncate(subscriptions);
        world.restore(progress);
        world.acknowledge(2);
        let cursor = world.close().cursors.remove(0);
        assert_eq!(
            (cursor.floor, cursor.done),
            (Position::end_of(0), vec![Position::at(2, 0)])
        );
    }
}

/// The session's size limit moves the start of a subscription, and so does a new SUBSCRIBE after an UNSUBSCRIBE.
#[test]
fn what_is_in_flight_stays_open_below_the_start_of_the_subscriptions() {
    let mut world = persistent();
    world.publish("t/a", 3);
    world.take(2);
    let mut progress = world.close();
    // The state drops a cursor that is below the start.
    progress.cursors.clear();
    world.subscriptions[0].since = everywhere(3);
    world.restore(progress);
    world.publish("t/a", 1);
    assert_eq!(world.receive(), [4]);
    world.acknowledge(1);
    let cursor = world.close().cursors.remove(0);
    assert_eq!(cursor.floor, Position::end_of(1));
}

#[test]
fn partitions_are_read_in_turn() {
    let mut world = World::persistent(1, 1000).subscribed("t/+");
    world.publish("t/a", 3);
    world.publish(elsewhere(), 2);
    let came = world.receive();
    assert!(
        came == [1, 2, 4, 3, 5] || came == [1, 4, 2, 5, 3],
        "{came:?}"
    );
}

#[test]
fn it_knows_up_to_where_nothing_is_left_in_the_log() {
    let has_read = |world: &World, number| world.queue.borrow().has_read(&everywhere(number));
    let mut world = World::persistent(1, 1000).subscribed("t/a");
    world.publish("t/a", 1);
    world.publish("other", 1);
    world.publish("t/a", 1);
    assert!(has_read(&world, 2) && !has_read(&world, 3));
    world.receive();
    assert!(has_read(&world, 3));
}

#[test]
fn what_the_tail_has_lost_is_read() {
    let nothing: fn(&mut World) = |_| {};
    for (before, after) in [
        (nothing, nothing),
        (World::reconnect, nothing),
        (nothing, World::crash),
    ] {
        let mut world = persistent();
        before(&mut world);
        world.commit("t/a", 4);
        world.offer(1);
        world.lose(2);
        world.offer(1);
        after(&mut world);
        world.queue.get_mut().activate(&everywhere(world.passed));
        assert_eq!(world.receive(), [1, 2, 3, 4]);
    }
}

#[test]
fn what_a_read_has_passed_is_no_gap() {
    let mut world = persistent();
    world.commit("t/a", 3);
    world.lose(1);
    let answer = world.start_read(9);
    world.answer(answer).unwrap();
    world.lose(2);
    assert!(world.ask().is_none());
}

#[test]
fn what_passes_while_the_connection_ends_comes_on_the_next_one() {
    let mut world = persistent();
    world.queue.get_mut().stop();
    world.publish("t/a", 1);
    assert_eq!(world.take(9), NOTHING);
    world.reconnect();
    assert_eq!(world.receive(), [1]);
}

/// The client publishes before and after each of three SUBSCRIBEs, while it is behind. [MQTT-3.8.4-4]
#[test]
fn a_queued_message_uses_the_options_of_its_time() {
    let (kept, live) = (options(QOS1), options(QoS::AtMostOnce));
    let deaf = SubscriptionOptions {
        no_local: true,
        ..kept
    };
    for (subscribes, expected) in [
        ([kept, kept, kept], &[2, 3, 4][..]),
        ([kept, deaf, kept], &[2, 4]),
        ([deaf, kept, deaf], &[3]),
        ([kept, live, kept], &[2, 4]),
        ([live, live, kept], &[4]),
        ([kept, kept, live], &[2, 3]),
    ] {
        let mut world = World::persistent(100, 1000).subscribed("other/+");
        world.commit("t/a", 4);
        world.lose(1);
        for options in subscribes {
            world.subscribe("t/+", options, None);
            world.lose(1);
            world
                .inbox
                .shrink(&world.queue, |_| Position::end_of(world.passed));
        }
        assert_eq!(world.receive(), expected, "{subscribes:?}");
    }
}
