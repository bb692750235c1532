//! Random offers, reads, gaps, acknowledgements and reconnects, checked against a list of the messages that the client must receive.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;

const READ_MAX: usize = 4;

#[derive(Debug, Clone)]
enum Step {
    Commit {
        topic: Index,
    },
    Offer(usize),
    Lose(u64),
    /// A job is published, and assigned to the client.
    Assign,
    /// The client subscribes to one more topic.
    Subscribe,
    /// Executes the next read, with at most this many messages. Its result is then in transit.
    Read(usize),
    Answer(Index),
    Take(usize),
    Acknowledge(Index),
    Idle,
    Activate,
    /// The tail offers this many more messages while the connection ends.
    Reconnect(usize),
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => any::<Index>().prop_map(|topic| Step::Commit { topic }),
        6 => (1..4usize).prop_map(Step::Offer),
        1 => (1..5u64).prop_map(Step::Lose),
        2 => Just(Step::Assign),
        1 => Just(Step::Subscribe),
        8 => (0..=READ_MAX).prop_map(Step::Read),
        8 => any::<Index>().prop_map(Step::Answer),
        6 => (1..6usize).prop_map(Step::Take),
        6 => any::<Index>().prop_map(Step::Acknowledge),
        1 => Just(Step::Idle),
        1 => Just(Step::Activate),
        1 => (0..3usize).prop_map(Step::Reconnect),
        1 => Just(Step::Crash),
    ]
}

struct Run {
    world: World,
    is_persistent: bool,
    under_way: Vec<ReadResult>,
    acknowledged: BTreeSet<u64>,
    /// The client must receive the messages to `late` after this one.
    late_since: Option<u64>,
}

impl Run {
    fn step(&mut self, step: &Step) {
        let world = &mut self.world;
        match *step {
            Step::Commit { topic } => {
                world.commit(topic.get::<&str>(&["t/a", elsewhere(), "late", "other"]), 1)
            }
            Step::Offer(count) => world.offer(count),
            Step::Lose(count) if self.is_persistent => world.lose(count),
            Step::Assign => {
                world.commit("jobs", 1);
                world.assign(world.end(), QOS1);
            }
            Step::Subscribe if self.late_since.is_none() => {
                // A SUBSCRIBE waits until the tails have passed what was committed before it.
                world.offer(usize::MAX);
                world.subscribe("late", options(QOS1), None);
                self.late_since = Some(world.end());
            }
            Step::Read(most) => self
                .under_way
                .extend(world.ask().map(|request| world.read(request, most))),
            Step::Answer(which) if !self.under_way.is_empty() => {
                let answer = self.under_way.remove(which.index(self.under_way.len()));
                assert_eq!(world.answer(answer), Ok(Vec::new()));
            }
            Step::Take(most) => self.check_deliveries(|world| world.take(most)),
            Step::Acknowledge(which) if !world.open.is_empty() => {
                let number = *which.get(&world.unacknowledged());
                self.acknowledge(number);
            }
            Step::Idle => world
                .inbox
                .shrink(&world.queue, |_| Position::end_of(world.passed)),
            Step::Activate => world.activate(),
            Step::Reconnect(offered) if self.is_persistent => {
                world.queue.get_mut().stop();
                world.offer(offered);
                world.reconnect();
                self.resume();
            }
            Step::Crash if self.is_persistent => {
                world.crash();
                self.resume();
            }
            _ => {}
        }
        // One read of each kind may come on top.
        assert!(self.world.queue.get_mut().held().messages <= self.world.capacity + 2 * READ_MAX);
    }

    /// A new connection receives no old read results, and the group reassigns the messages that are not done.
    fn resume(&mut self) {
        self.under_way.clear();
        for number in self.due() {
            if self.topic(number) == "jobs" {
                self.world.assign(number, QOS1);
            }
        }
    }

    /// Each message that comes must be the first one of its topic that is due.
    fn check_deliveries(&mut self, take: impl FnOnce(&mut World) -> Vec<u64>) {
        let mut due = self.due();
        for came in take(&mut self.world) {
            let first = due
                .iter()
                .position(|it| self.topic(*it) == self.topic(came));
            assert_eq!(first.map(|at| due.remove(at)), Some(came));
        }
    }

    /// Once all is quiet, the client gets everything, whether the session is active or not.
    fn finish(mut self) {
        self.world.offer(usize::MAX);
        for answer in std::mem::take(&mut self.under_way) {
            self.world.answer(answer).unwrap();
        }
        self.check_deliveries(World::receive);
        while let Some(number) = self.world.unacknowledged().pop() {
            self.acknowledge(number);
            self.check_deliveries(World::receive);
        }
        assert_eq!(self.due(), NOTHING);
        assert_eq!(self.world.queue.get_mut().held(), Weight::default());
    }

    fn acknowledge(&mut self, number: u64) {
        self.world.acknowledge(number);
        self.acknowledged.insert(number);
    }

    /// The messages for the client that it does not have.
    fn due(&self) -> Vec<u64> {
        let is_for_it = |number: &u64| match self.topic(*number) {
            "late" => self.late_since.is_some_and(|since| since < *number),
            topic => topic != "other",
        };
        let open = self.world.unacknowledged();
        let lacks = |number: &u64| !self.acknowledged.contains(number) && !open.contains(number);
        (1..=self.world.end())
            .filter(is_for_it)
            .filter(lacks)
            .collect()
    }

    fn topic(&self, number: u64) -> &str {
        self.world.log[number as usize - 1].message.topic.as_str()
    }
}

proptest! {
    // `PROPTEST_CASES` makes a longer run of it.
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn nothing_is_lost_duplicated_or_reordered(
        is_persistent in prop::bool::weighted(0.8),
        capacity in 1..8usize,
        ahead_max in 1..12usize,
        steps in prop::collection::vec(step(), 1..300),
    ) {
        let world = if is_persistent { World::persistent(capacity, ahead_max) } else { World::clean(capacity) };
        let world = world.subscribed("t/+").subscribed(GROUP);
        let mut run = Run { world, is_persistent, under_way: Vec::new(), acknowledged: BTreeSet::new(), late_since: None };
        steps.iter().for_each(|step| run.step(step));
        run.finish();
    }
}
