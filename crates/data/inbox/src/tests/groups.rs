//! Assignments of share groups.

use super::*;

fn worker() -> World {
    let mut world = World::persistent(1, 1000).subscribed(GROUP);
    world.publish("jobs", 9);
    world
}

#[test]
fn deferred_assignments_are_read_in_order_and_one_read_at_a_time() {
    let mut world = worker();
    let shared = [1, 2, 3].map(|number| world.assign(number, QOS1));
    assert_eq!(world.take(9), [1]);
    world.assign(4, QOS1);
    let failed = world.start_read(0);
    assert!(world.ask().is_none());
    world.answer(failed).unwrap();
    assert_eq!(world.receive(), [2, 3, 4]);
    assert_eq!(
        world.acknowledge(2),
        Some(Done::Shared(ShareDone::Unbound(shared[1])))
    );
}

#[test]
fn an_assignment_that_the_log_has_dropped_is_done() {
    let mut world = worker();
    let shared = [1, 2, 3].map(|number| world.assign(number, QOS1));
    world.take(9);
    world.trimmed = 2;
    let answer = world.start_read(9);
    assert_eq!(world.answer(answer), Ok(vec![shared[1]]));
    assert_eq!(world.receive(), [3]);
}

#[test]
fn only_qos_2_assignments_stay_with_the_session() {
    let mut world = worker();
    let assign_all = |world: &mut World| {
        [(1, QOS1), (2, QoS::ExactlyOnce), (3, QoS::ExactlyOnce)]
            .map(|(number, qos)| world.assign(number, qos))
    };
    let shared = assign_all(&mut world);
    world.receive();
    assert_eq!(
        world.acknowledge(3),
        Some(Done::Shared(ShareDone::Bound(shared[2])))
    );
    world.reconnect();
    assert_eq!(world.unacknowledged(), [2]);
    assert_eq!(world.queue.get_mut().unsettled_shared(), [shared[2]]);
    assign_all(&mut world);
    assert_eq!(world.receive(), [1]);
}

#[test]
fn an_assignment_that_arrives_after_it_is_settled_is_not_sent_again() {
    let mut world = worker();
    let shared = [1, 2].map(|number| world.assign(number, QoS::ExactlyOnce));
    world.receive();
    world.acknowledge(1);
    world.reconnect();
    world.acknowledge(2);
    let queue = world.queue.get_mut();
    assert!(!shared.iter().any(|id| queue.is_settled_shared(*id)));
    queue.settle_shared(&shared);
    assert!(shared.iter().all(|id| queue.is_settled_shared(*id)));
    for number in [1, 2, 3] {
        world.assign(number, QoS::ExactlyOnce);
    }
    assert_eq!(world.receive(), [3]);
}
