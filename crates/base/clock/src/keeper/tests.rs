//! Runs the keepers of a cluster with random round trips, lost pings, restarts and jumps.

use fastrand::Rng;

use super::*;

const SECOND: i64 = 1_000_000;
const MINUTE: i64 = 60 * SECOND;
const DAY: i64 = 1440 * MINUTE;
const YEAR: i64 = 365 * DAY;
const HOLD: i64 = 2 * MINUTE;
const ROUND: i64 = 400_000;
/// The true time at the monotonic time 0, and so the offset of a correct clock.
const TRUE: i64 = 57 * YEAR;
/// The error that round trips may cause.
const ERROR: i64 = 200_000;
const SEEDS: u64 = 100;

struct Node {
    /// How far its system clock is ahead.
    ahead: i64,
    /// `None` while it is stopped.
    keeper: Option<Keeper>,
    saved: Option<Saved>,
    /// Whether it exchanges no pings.
    is_isolated: bool,
}

struct Cluster {
    seed: u64,
    random: Rng,
    now_us: i64,
    nodes: Vec<Node>,
    voters: Vec<u64>,
}

impl Node {
    const fn system(&self) -> Interval {
        let offset = TRUE + self.ahead;
        Interval {
            low: offset,
            high: offset,
        }
    }
}

impl Cluster {
    /// Starts a voter for each clock.
    fn new(seed: u64, clocks: &[i64]) -> Self {
        let node = |ahead: &i64| Node {
            ahead: *ahead,
            keeper: None,
            saved: None,
            is_isolated: false,
        };
        let mut cluster = Self {
            seed,
            random: Rng::with_seed(seed),
            now_us: 0,
            nodes: clocks.iter().map(node).collect(),
            voters: (0..clocks.len() as u64).collect(),
        };
        cluster.start_all();
        cluster
    }

    /// One to five nodes with correct clocks, which have agreed.
    fn agreed(seed: u64) -> Self {
        let mut cluster = Self::new(seed, &vec![0; 1 + seed as usize % 5]);
        cluster.run(5 * SECOND, |_| true);
        cluster.expect(0, 0);
        cluster
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let keeper = Keeper::new(at as u64, node.saved, node.system(), self.now_us);
        node.keeper = Some(keeper);
    }

    fn start_all(&mut self) {
        (0..self.nodes.len()).for_each(|at| self.start(at));
    }

    /// Stops all nodes for some time.
    fn restart_all(&mut self, after: i64) {
        self.now_us += after;
        self.start_all();
    }

    fn set_all(&mut self, ahead: i64) {
        self.nodes.iter_mut().for_each(|it| it.ahead = ahead);
    }

    /// An error from 10 ms to 30 years, in either direction.
    fn draw_error(&mut self) -> i64 {
        let magnitude = 10_i64.pow(self.random.u32(4..15));
        self.random.i64(1..10) * magnitude * if self.random.bool() { 1 } else { -1 }
    }

    fn draw_jump(&mut self) -> i64 {
        let error = self.draw_error();
        error + error.signum() * 2 * JUMP_US
    }

    /// Runs rounds of pings. After each, `holds` must accept all readings, relative to the true time.
    fn run(&mut self, time: i64, holds: impl Fn(Readings) -> bool) {
        for _ in 0..time / ROUND {
            self.now_us += ROUND;
            for at in 0..self.nodes.len() {
                self.ping_and_review(at);
            }
            for it in self.readings() {
                assert!(holds(it), "seed {} at {}: {it:?}", self.seed, self.now_us);
            }
        }
    }

    fn ping_and_review(&mut self, at: usize) {
        let Some(mut keeper) = self.nodes[at].keeper.take() else {
            return;
        };
        for (id, other) in (0..).zip(&self.nodes) {
            let is_lost =
                self.nodes[at].is_isolated || other.is_isolated || self.random.u8(..20) == 0;
            let Some(replier) = other.keeper.as_ref().filter(|_| !is_lost) else {
                continue;
            };
            let round_trip = self.random.i64(0..ERROR / 4);
            let report = replier.report(
                other.system(),
                self.now_us - self.random.i64(0..=round_trip),
            );
            keeper.learn(id, Sample::new(report, duration(round_trip), self.now_us));
        }
        let node = &mut self.nodes[at];
        keeper.review(&Round {
            now_us: self.now_us,
            system: node.system(),
            voters: &self.voters,
            sample_age_max: duration(4 * ROUND),
            patience: duration(4 * ROUND),
            hold: duration(HOLD),
        });
        node.saved = keeper.to_save(self.now_us).or(node.saved);
        node.keeper = Some(keeper);
    }

    fn readings(&self) -> impl Iterator<Item = Readings> {
        let keepers = self.nodes.iter().filter_map(|it| it.keeper.as_ref());
        keepers.map(Keeper::readings).map(|it| Readings {
            first: it.first - TRUE,
            second: it.second - TRUE,
            ..it
        })
    }

    #[track_caller]
    fn expect(&self, first: i64, second: i64) {
        for it in self.readings() {
            let is_right = it.is_agreed && is_near(it.first, first) && is_near(it.second, second);
            assert!(is_right, "seed {}: {it:?}", self.seed);
        }
    }
}

fn duration(us: i64) -> Duration {
    Duration::from_micros(us.cast_unsigned())
}

fn is_near(one: i64, other: i64) -> bool {
    (one - other).abs() <= ERROR
}

fn is_true(it: Readings) -> bool {
    !it.is_agreed || (is_near(it.first, 0) && is_near(it.second, 0))
}

/// Nothing is deleted early, and no timestamp is too old, but for the time that nodes were stopped.
fn is_safe(stopped: i64) -> impl Fn(Readings) -> bool {
    move |it| {
        let deletes_early = it.is_agreed && it.first.min(it.second) > ERROR;
        !deletes_early && it.first.max(it.second) >= -ERROR - stopped
    }
}

#[test]
fn a_minority_of_wrong_clocks_moves_no_reading() {
    for seed in 0..SEEDS {
        let count = 3 + seed as usize % 3;
        let minority = (count - 1) / 2;
        let mut cluster = Cluster::new(seed, &vec![0; count]);
        for _ in 0..12 {
            for at in 0..minority {
                cluster.nodes[at].ahead = cluster.draw_error();
            }
            if cluster.now_us == 0 {
                cluster.start_all();
            }
            cluster.run(4 * SECOND, is_true);
            let at = cluster.random.usize(..count);
            match cluster.random.u8(..3) {
                0 => cluster.start(at),
                1 => {
                    cluster.nodes[at].is_isolated = true;
                    cluster.run(4 * SECOND, is_true);
                    cluster.nodes[at].is_isolated = false;
                }
                _ => {}
            }
        }
        cluster.run(4 * SECOND, is_true);
        cluster.expect(0, 0);
        for node in &cluster.nodes {
            let standing = node.keeper.as_ref().map(Keeper::standing);
            assert!(standing.is_some_and(|it| is_near(it.system_ahead_ms * 1000, node.ahead)));
        }
    }
}

#[test]
fn one_of_two_clocks_moves_no_reading() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(1 + 5 * seed);
        cluster.nodes[0].ahead = cluster.draw_error();
        cluster.run(HOLD + MINUTE, is_true);
        cluster.start(seed as usize % 2);
        cluster.run(4 * SECOND, is_true);
        cluster.expect(0, 0);
    }
}

#[test]
fn jumps_of_all_clocks_that_are_corrected_in_time_are_safe() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(seed);
        let count = cluster.nodes.len();
        let mut stopped = 0;
        for _ in 0..cluster.random.u8(1..4) {
            let jump = cluster.draw_jump();
            for at in 0..count {
                cluster.nodes[at].ahead = jump;
                let pause = cluster.random.i64(0..2 * SECOND);
                cluster.run(pause, is_safe(stopped));
            }
            cluster.run(4 * SECOND, is_safe(stopped));
            let at = cluster.random.usize(..count);
            match cluster.random.u8(..3) {
                0 => cluster.start(at),
                1 if count > 1 => {
                    cluster.nodes[at].saved = None;
                    cluster.start(at);
                    // Until it has heard another node, it is not ready, and dates nothing.
                    (0..5).for_each(|_| cluster.ping_and_review(at));
                }
                _ => {}
            }
            stopped += ROUND;
            cluster.run(HOLD / 5, is_safe(stopped));
        }
        cluster.set_all(0);
        cluster.run(4 * SECOND, is_safe(stopped));
        cluster.expect(0, 0);
    }
}

#[test]
fn a_lasting_jump_is_followed_a_hold_after_the_last_one() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(seed);
        let jump = cluster.draw_jump();
        for ahead in [jump, jump + jump.signum() * DAY] {
            cluster.set_all(ahead);
            cluster.run(HOLD - 5 * SECOND, |it| is_near(it.second, 0));
            cluster.expect(ahead, 0);
        }
        // A node that starts now takes the rest of the hold from the others.
        if cluster.nodes.len() > 1 {
            cluster.start(0);
        }
        cluster.run(10 * SECOND, |_| true);
        let ahead = cluster.nodes[0].ahead;
        cluster.expect(ahead, ahead);
    }
}

#[test]
fn a_stop_of_all_nodes_is_a_jump_only_if_it_is_longer_than_the_hold() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(seed);
        // One node has stopped long before the others.
        if let [_, .., last] = &mut cluster.nodes[..] {
            last.saved = last.saved.map(|it| Saved { second_ms: 1, ..it });
        }
        cluster.restart_all(HOLD / 2);
        cluster.run(4 * SECOND, is_true);
        cluster.expect(0, 0);
        cluster.restart_all(DAY);
        cluster.run(HOLD - 5 * SECOND, is_safe(DAY));
        cluster.expect(0, -DAY);
        cluster.run(10 * SECOND, is_safe(DAY));
        cluster.expect(0, 0);
    }
}

#[test]
fn a_jump_during_a_stop_of_all_nodes_is_held() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(seed);
        let jump = cluster.draw_jump();
        let jump = jump + jump.signum() * HOLD;
        cluster.set_all(jump);
        cluster.restart_all(MINUTE);
        cluster.run(HOLD / 2, is_safe(MINUTE));
        cluster.expect(jump, -MINUTE);
        cluster.set_all(0);
        cluster.run(4 * SECOND, is_safe(MINUTE));
        cluster.expect(0, 0);
    }
}

#[test]
fn a_restart_of_all_nodes_does_not_end_the_hold_of_a_small_jump() {
    for seed in 0..5 {
        let mut cluster = Cluster::agreed(seed);
        cluster.set_all(HOLD / 2);
        cluster.run(4 * SECOND, is_safe(0));
        cluster.restart_all(0);
        cluster.run(HOLD / 2, is_safe(0));
        cluster.expect(HOLD / 2, 0);
        // A further jump in the same direction is no correction.
        cluster.set_all(HOLD / 2 + 2 * JUMP_US);
        cluster.run(4 * SECOND, is_safe(0));
    }
}

#[test]
fn a_correction_ends_a_hold_that_a_restart_has_interrupted() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(seed);
        let jump = cluster.draw_jump();
        cluster.set_all(jump + jump.signum() * HOLD);
        cluster.run(4 * SECOND, is_safe(0));
        cluster.restart_all(MINUTE);
        cluster.run(4 * SECOND, is_safe(MINUTE));
        cluster.set_all(0);
        cluster.run(4 * SECOND, is_safe(MINUTE));
        cluster.expect(0, 0);
    }
}

#[test]
fn the_saved_time_outvotes_a_wrong_clock_while_the_third_node_is_stopped() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::agreed(2 + 5 * seed);
        let jump = cluster.draw_jump();
        cluster.nodes[0].ahead = jump + jump.signum() * HOLD;
        cluster.restart_all(MINUTE);
        cluster.nodes[2].keeper = None;
        cluster.run(4 * SECOND, |_| true);
        cluster.run(MINUTE, |it| !it.is_agreed && is_near(it.first, 0));
        let standing = cluster.nodes[0].keeper.as_ref().map(Keeper::standing);
        assert!(standing.is_some_and(Standing::is_clock_wrong));
    }
}

#[test]
fn a_node_that_has_missed_the_hold_follows_the_majority_at_once() {
    let mut cluster = Cluster::agreed(2);
    cluster.nodes[0].is_isolated = true;
    cluster.set_all(YEAR);
    cluster.run(HOLD + MINUTE, |_| true);
    assert!(cluster.readings().next().is_some_and(|it| it.first == 0));
    cluster.nodes[0].is_isolated = false;
    cluster.run(4 * SECOND, |_| true);
    cluster.expect(YEAR, YEAR);
}

#[test]
fn without_a_majority_a_hold_ends_only_by_a_correction() {
    let mut cluster = Cluster::agreed(2);
    cluster.set_all(YEAR);
    cluster.run(4 * SECOND, is_safe(0));
    cluster
        .nodes
        .iter_mut()
        .for_each(|it| it.is_isolated = true);
    cluster.run(2 * HOLD, is_safe(0));
    cluster.expect(YEAR, 0);
    cluster.set_all(0);
    cluster.run(ROUND, is_safe(0));
    cluster.expect(0, 0);
}

#[test]
fn the_stale_sample_of_a_corrected_clock_makes_no_majority() {
    let mut cluster = Cluster::agreed(2);
    cluster.nodes[1].ahead = DAY;
    cluster.run(4 * SECOND, is_true);
    cluster.nodes[1].keeper = None;
    cluster.nodes[0].ahead = DAY;
    cluster.run(4 * SECOND, is_true);
    cluster.expect(0, 0);
}

#[test]
fn clocks_that_never_agree_give_no_time_and_no_early_timestamp() {
    let mut cluster = Cluster::new(0, &[-YEAR, 0, -DAY]);
    cluster.run(2 * SECOND, |it| !it.is_agreed);
    cluster.run(MINUTE, |it| !it.is_agreed && is_safe(0)(it));
    cluster.nodes[2].ahead = 0;
    cluster.run(4 * SECOND, is_true);
    cluster.expect(0, 0);
}

#[test]
fn the_clock_of_a_node_that_does_not_vote_does_not_count() {
    let mut cluster = Cluster::new(0, &[0, DAY, DAY]);
    cluster.voters = vec![0];
    cluster.run(MINUTE, is_true);
    cluster.expect(0, 0);
}

#[test]
fn no_report_overflows_a_reading() {
    for (ms, held) in [(0, Duration::ZERO), (u64::MAX, Duration::MAX)] {
        let mut cluster = Cluster::new(0, &[0, 0, 0]);
        cluster.nodes[0].is_isolated = true;
        let report = Report {
            system_ms: ms,
            first_ms: ms,
            second_ms: Some(u64::MAX - ms),
            held: Some(held),
            is_resumed: true,
            is_agreed: true,
        };
        for (node, round_trip) in [(1, Duration::ZERO), (2, Duration::MAX)] {
            let keeper = cluster.nodes[0].keeper.as_mut().expect("it runs");
            keeper.learn(node, Sample::new(report, round_trip, 0));
        }
        cluster.run(ROUND, |_| true);
        cluster.nodes[0].is_isolated = false;
        cluster.run(HOLD + MINUTE, |_| true);
        cluster.expect(0, 0);
    }
}
