//! Random publishing, reads, acknowledgements and reconnects during a replay, against the log.

use std::collections::BTreeMap;

use magpie_state::{Replay, ReplayChange, ReplayCursor};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const FILTER: &str = "t/#";
/// History does not keep the last one.
const TOPICS: [&str; 5] = ["t/a", "t/b", "t/c", "t/d", "t/live"];

#[derive(Debug, Clone)]
enum Step {
    Commit(usize),
    Offer(usize),
    ReadLane,
    /// Starts a step of the replay, or takes it one stage further: read (or failed), committed, answered.
    Replay {
        fails: bool,
    },
    Take(usize),
    Acknowledge,
    Reconnect,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..TOPICS.len()).prop_map(Step::Commit),
        5 => (1..4usize).prop_map(Step::Offer),
        3 => Just(Step::ReadLane),
        20 => prop::bool::weighted(0.1).prop_map(|fails| Step::Replay { fails }),
        8 => (1..6usize).prop_map(Step::Take),
        16 => Just(Step::Acknowledge),
        1 => Just(Step::Reconnect),
        1 => Just(Step::Crash),
    ]
}

struct Run {
    world: World,
    /// The most messages in a page.
    page: usize,
    /// History has dropped the messages up to here.
    floor: Position,
    /// The probe under way.
    probe: Option<ReplayRead>,
    /// The step under way, and the number of its stages that are complete.
    read: Option<(ReplayRead, u8)>,
    received: Vec<u64>,
    has_crashed: bool,
    has_resumed: bool,
    /// Pages that are read afterwards do not show it.
    has_rule_ended: bool,
}

impl Run {
    fn round(&mut self) {
        let World {
            inbox,
            queue,
            passed,
            ..
        } = &mut self.world;
        inbox.exchange(queue.get_mut(), false);
        if inbox.is_sifting() {
            let passed = Position::end_of(*passed);
            let session = self.world.session();
            let World { inbox, queue, .. } = &mut self.world;
            inbox.sift(
                queue,
                &client(),
                &session,
                now(),
                |_| passed,
                |_, it| has_rule(it) && !self.has_rule_ended,
            );
        }
    }

    fn replay(&mut self, fails: bool) {
        let world = &mut self.world;
        let fill = |read: &mut ReplayRead, world: &World| {
            for at in (0..read.parts.len()).skip(usize::from(fails && !read.is_resumed())) {
                read.handle_page(at, page_of(world, &read.parts[at], self.page, self.floor));
            }
        };
        if let Some(mut probe) = self.probe.take() {
            fill(&mut probe, world);
            world.inbox.handle_replayed(probe);
        }
        self.read = match self.read.take() {
            None => None,
            Some((mut read, 0)) => {
                fill(&mut read, world);
                Some((read, 1))
            }
            Some((read, 1)) => {
                read.change()
                    .into_iter()
                    .for_each(|it| world.replays.apply(it));
                Some((read, 2))
            }
            Some((read, _)) => {
                world.inbox.handle_replayed(read);
                None
            }
        };
        self.round();
        while let Some(read) = self.world.inbox.poll_replay(&self.world.queue) {
            match read.is_probe() {
                true => self.probe = Some(read),
                false => self.read = Some((read, 0)),
            }
        }
    }

    fn take(&mut self, step: &Step) {
        self.round();
        let world = &mut self.world;
        match *step {
            Step::Commit(topic) => world.commit(TOPICS[topic], 1),
            Step::Offer(count) => world.offer(count),
            Step::ReadLane => {
                if let Some(request) = world.ask() {
                    world.answer(world.read(request, 3)).unwrap();
                }
            }
            Step::Replay { fails } => self.replay(fails),
            Step::Take(most) => self.received.extend(world.take(most)),
            Step::Acknowledge => {
                if let Some(first) = world.unacknowledged().first() {
                    world.acknowledge(*first);
                }
            }
            Step::Reconnect | Step::Crash if !world.inbox.is_persistent => {}
            Step::Reconnect | Step::Crash => {
                let is_crash = matches!(step, Step::Crash);
                if is_crash {
                    world.crash()
                } else {
                    world.reconnect()
                }
                world.activate();
                (self.read, self.probe) = (None, None);
                (self.has_resumed, self.has_crashed) = (true, self.has_crashed || is_crash);
            }
        }
    }
}

fn has_rule(topic: &TopicName) -> bool {
    topic.as_str() != "t/live"
}

fn page_of(world: &World, part: &ReplayPart, most: usize, floor: Position) -> ReplayPage {
    let key = |it: &LogMessage| (it.message.topic.to_string(), it.position);
    let (cursor, upto) = (&part.cursor, Position::end_of(world.end()));
    let after = cursor
        .after
        .as_ref()
        .map(|(topic, position)| (topic.to_string(), *position));
    let mut items = world.log.clone();
    items.retain(|it| {
        let is_in_round = cursor.above < it.position && it.position <= cursor.upto.unwrap_or(upto);
        home(it) == cursor.partition
            && has_rule(&it.message.topic)
            && it.position > floor
            && is_in_round
            && Some(key(it)) > after
    });
    items.sort_by_key(key);
    let next = (items.len() > most).then(|| {
        (
            items[most - 1].message.topic.clone(),
            items[most - 1].position,
        )
    });
    items.truncate(most);
    let kept = |topic| Kept {
        filter: TopicFilter::from_static(topic),
        above: floor,
        from_ms: 0,
        retention_ms: u64::MAX,
        gaps: Vec::new(),
    };
    ReplayPage {
        items,
        next,
        upto,
        notice: None,
        kept: TOPICS[..4].iter().copied().map(kept).collect(),
        live_notice: None,
    }
}

/// A replay begins after `stored` messages. If the client `was_subscribed`, they are also queued for it, and history has `dropped` some.
fn begin(
    mut world: World,
    stored: usize,
    was_subscribed: bool,
    dropped: usize,
    page: usize,
) -> Run {
    let dropped = if was_subscribed {
        dropped.min(stored)
    } else {
        0
    };
    if was_subscribed {
        world.subscribe(FILTER, options(QOS1), None);
    }
    (0..stored).for_each(|number| world.publish(TOPICS[number % 4], 1));
    world.subscribe(FILTER, options(QOS1), None);
    let cursor = |partition| ReplayCursor {
        partition: PartitionId(partition),
        ..ReplayCursor::default()
    };
    let replay = Replay {
        number: world.inbox.next_replay_number(),
        filter: TopicFilter::from_static(FILTER),
        start: Text::from_static("all"),
        from_ms: 0,
        rules: Vec::new(),
        cursors: (0..PARTITIONS).map(cursor).collect(),
    };
    world
        .replays
        .apply(ReplayChange::Begin(vec![replay.clone()]));
    world.inbox.start_replay(replay, !was_subscribed, None);
    Run {
        world,
        page,
        floor: Position::end_of(dropped as u64),
        probe: None,
        read: None,
        received: Vec::new(),
        has_crashed: false,
        has_resumed: false,
        has_rule_ended: false,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(34), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_message_comes_once_and_in_the_order_of_its_topic(
        is_persistent: bool,
        was_subscribed: bool,
        capacity in 1..20usize,
        stored in 0..30usize,
        dropped in 0..20usize,
        page in 1..6usize,
        steps in prop::collection::vec(step(), 0..300),
    ) {
        let world = if is_persistent { World::persistent(capacity, 8) } else { World::clean(capacity) };
        let mut run = begin(world, stored, was_subscribed, dropped, page);
        let rest = [Step::Offer(9), Step::ReadLane, Step::Replay { fails: false }, Step::Take(9), Step::Acknowledge];
        steps.iter().chain(rest.iter().cycle().take(3000)).for_each(|step| run.take(step));
        if run.has_crashed {
            let mut seen = HashSet::new();
            run.received.retain(|number| seen.insert(*number));
        }
        // Live messages can fill so small a queue during a resumed step, which then overtakes the messages that history has dropped.
        if run.has_resumed {
            run.received.sort_by_key(|number| Position::end_of(*number) > run.floor);
        }
        let by_topic = |numbers: Vec<u64>| {
            let mut topics = BTreeMap::<_, Vec<_>>::new();
            for number in numbers {
                topics.entry(run.world.log[number as usize - 1].message.topic.to_string()).or_default().push(number);
            }
            topics
        };
        prop_assert_eq!(by_topic(run.received.clone()), by_topic((1..=run.world.end()).collect()));
        prop_assert!(!run.world.inbox.is_sifting());
        prop_assert_eq!(run.world.queue.borrow().held(), Weight::default());
        prop_assert_eq!(run.world.queue.borrow().limit.messages, capacity);
    }
}

#[test]
fn live_messages_do_not_pile_up_behind_a_stalled_replay() {
    let mut run = begin(World::clean(2), 20, false, 0, 2);
    for _ in 0..100 {
        run.take(&Step::Replay { fails: false });
    }
    for _ in 0..100 {
        run.world.publish("t/a", 1);
        run.round();
        run.round();
    }
    assert_eq!(run.world.queue.borrow().at_risk().count(), 0);
}

#[test]
fn a_message_comes_once_if_its_rule_ends_after_its_page_was_read() {
    let replay = Step::Replay { fails: false };
    let rest = [Step::Offer(9), Step::Take(9), Step::Acknowledge];
    // The live copy arrives during the read, or after it.
    for stages in [1, 3] {
        let mut run = begin(World::clean(8), 0, false, 0, 5);
        run.take(&replay);
        run.take(&Step::Commit(0));
        (0..stages).for_each(|_| run.take(&replay));
        run.has_rule_ended = true;
        for _ in 0..5 {
            rest.iter().chain([&replay]).for_each(|step| run.take(step));
        }
        assert_eq!(run.received, [1], "after {stages} stages");
    }
}

#[test]
fn a_replay_that_ends_with_its_connection_does_not_return_at_a_higher_qos() {
    let mut run = begin(World::persistent(8, 8), 20, false, 0, 2);
    for (qos, rounds) in [(QoS::AtMostOnce, 4), (QOS1, 0)] {
        run.world.subscribe(FILTER, options(qos), None);
        run.take(&Step::Reconnect);
        (0..rounds).for_each(|_| run.take(&Step::Replay { fails: false }));
    }
    run.round();
    assert!(run.world.inbox.poll_replay(&run.world.queue).is_none());
}

#[test]
fn the_same_start_replays_again_only_after_a_restore() {
    let (filter, start) = (TopicFilter::from_static(FILTER), Text::from_static("all"));
    for is_restored in [false, true] {
        let mut world = begin(World::persistent(8, 8), 2, false, 0, 2).world;
        let progress = world.close();
        world.resume(&StoredSession {
            is_restored,
            ..world.stored(progress)
        });
        assert_eq!(world.inbox.replays().count(), 1);
        assert_eq!(world.inbox.has_replayed(&filter, &start), !is_restored);
    }
}
