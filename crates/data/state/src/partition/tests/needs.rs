//! The searches for needed messages: their work, and the commands that come between their steps.

use proptest::prelude::*;

use super::*;

const SESSIONS: u64 = 48;
const LAST: Position = Position(u64::MAX);

/// The tests of the rules read the results of whole searches.
impl Sessions {
    pub(super) fn needed_above(
        &self,
        partition: PartitionId,
        topic: &TopicName,
    ) -> Option<Position> {
        let mut needs = NeedsByFilter::new(partition);
        let steps = std::iter::repeat_with(|| needs.step(self, topic, &mut 1, LowestNeed::add));
        steps.flatten().next()?.above
    }

    pub(super) fn inflight_in(&self, partition: PartitionId) -> Vec<Position> {
        let mut search = InflightSearch::default();
        let steps = std::iter::repeat_with(|| search.step(self, partition, &mut 1));
        steps.flatten().take(1).flatten().collect()
    }
}

/// Persistent sessions on `dev/#`, of which the one with the number `n` begins at `since(n)`.
struct Fleet {
    replica: Replica,
    sessions: Vec<(&'static str, Epoch)>,
}

impl Fleet {
    fn new(since: impl Fn(u64) -> u64) -> Self {
        let mut replica = Replica::configured();
        let ids = (0..SESSIONS).map(|it| &*format!("device{it}").leak());
        let connect = |id| (id, replica.connect(A1, id, true, 60, None).epoch);
        let sessions = Vec::from_iter(ids.map(connect));
        let records = sessions.iter().zip(0..).map(|((id, epoch), number)| {
            let since = [(THERE, Position(since(number)))];
            subscribe(id, *epoch, subscription("dev/#", QoS::AtLeastOnce, &since))
        });
        replica.send(A1, &Vec::from_iter(records));
        Self { replica, sessions }
    }

    fn unsubscribe(&mut self, number: usize) {
        let (id, epoch) = self.sessions[number];
        let record = Record::Unsubscribe {
            client: client(id),
            epoch,
            filters: vec![filter("dev/#")],
            inflight: Vec::new(),
        };
        self.replica.send(A1, &[record]);
    }

    /// Reports the floor of the cohort, and makes these sessions join it.
    fn report(&mut self, floor: u64, joined: &[(&'static str, Epoch)]) {
        let record = Record::Progress {
            floors: vec![(THERE, Position(floor))],
            laggards: Vec::new(),
            joined: joined.iter().map(|(id, it)| (client(id), *it)).collect(),
        };
        self.replica.send(A1, &[record]);
    }

    fn step(&self, needs: &mut NeedsByFilter<LowestNeed>, mut budget: usize) -> Option<u64> {
        let sessions = self.replica.state.sessions();
        let lowest = needs.step(sessions, &topic("dev/1"), &mut budget, LowestNeed::add)?;
        Some(lowest.above.unwrap().0)
    }

    /// The lowest needed position of a new query, and the work that it took.
    fn query(&self, needs: &mut NeedsByFilter<LowestNeed>, upto: Position) -> (u64, u64) {
        let sessions = self.replica.state.sessions();
        needs.refresh(sessions, upto);
        let mut budget = usize::MAX;
        let lowest = needs.step(sessions, &topic("dev/1"), &mut budget, LowestNeed::add);
        let above = lowest.unwrap().above.unwrap();
        (above.0, (usize::MAX - budget) as u64)
    }

    fn digest(&self, upto: u64) -> u64 {
        let revision = NeedsRevision::of(self.replica.state.sessions(), THERE);
        revision.digest(1, Position(upto))
    }
}

#[test]
fn the_work_is_the_sum_of_sessions_and_topics() {
    let fleet = Fleet::new(|number| 100 - number);
    let sessions = fleet.replica.state.sessions();
    let mut needs = NeedsByFilter::new(THERE);
    let mut budget = usize::MAX;
    for number in 0..1000 {
        let topic = TopicName::try_from(format!("dev/{number}")).unwrap();
        let lowest = needs.step(sessions, &topic, &mut budget, LowestNeed::add);
        assert_eq!(lowest.unwrap().above, Some(Position(101 - SESSIONS)));
    }
    assert_eq!(usize::MAX - budget, SESSIONS as usize + 2 * 1000);
}

#[test]
fn a_step_visits_no_more_sessions_than_its_budget() {
    let fleet = Fleet::new(|number| 10 + number);
    let mut needs = NeedsByFilter::new(THERE);
    let steps = Vec::from_iter((0..4).map(|_| fleet.step(&mut needs, SESSIONS as usize / 4)));
    assert_eq!(steps, [None, None, None, Some(10)]);
}

#[test]
fn a_later_query_visits_the_sessions_only_after_a_change_that_concerns_it() {
    let mut fleet = Fleet::new(|number| 10 + number);
    fleet.report(20, &fleet.sessions.clone());
    let mut needs = NeedsByFilter::new(THERE);
    assert_eq!(fleet.query(&mut needs, LAST), (20, SESSIONS + 2));
    let digests = [fleet.digest(20), fleet.digest(21)];

    fleet.replica.tick(100);
    assert_eq!(fleet.query(&mut needs, LAST), (20, 2));
    assert_eq!(fleet.digest(21), digests[1]);

    fleet.report(30, &[]);
    assert_eq!(fleet.query(&mut needs, Position(20)), (20, 2));
    assert_eq!(fleet.digest(20), digests[0]);
    assert_eq!(fleet.query(&mut needs, Position(21)), (30, SESSIONS + 2));
    assert_ne!(fleet.digest(21), digests[1]);

    let (id, epoch) = fleet.sessions[0];
    let older = subscription("dev/+", QoS::AtLeastOnce, &[]);
    fleet.replica.send(A1, &[subscribe(id, epoch, older)]);
    assert_eq!(fleet.query(&mut needs, Position(20)), (30, SESSIONS + 3));
    assert_ne!(fleet.digest(20), digests[0]);
}

#[test]
fn a_search_starts_over_on_another_copy_of_the_state() {
    let mut fleet = Fleet::new(|number| if number == 9 { 5 } else { 10 });
    let mut needs = NeedsByFilter::new(THERE);
    assert_eq!(fleet.step(&mut needs, 30), None);
    fleet.replica.state = fleet.replica.reloaded();
    assert_eq!(fleet.step(&mut needs, 30), None);
    assert_eq!(fleet.step(&mut needs, 30), Some(5));
}

#[test]
fn a_page_of_offline_sessions_passes_few_attached_ones() {
    let mut fleet = Fleet::new(|_| 1);
    let (id, epoch) = fleet.sessions[25];
    fleet.replica.send(A1, &[detach(id, epoch, true)]);
    let page = |from| {
        let (found, next) = fleet.replica.state.sessions().offline(from, 20);
        (Vec::from_iter(found.into_iter().map(|it| it.0)), next)
    };
    assert_eq!(page(0), (vec![], Some(20)));
    assert_eq!(page(20), (vec![client(id)], Some(39)));
    assert_eq!(page(39), (vec![], None));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn removals_between_the_steps_hide_no_session(
        oldest in 0..SESSIONS,
        steps in prop::collection::vec((1..6_usize, 0..SESSIONS), SESSIONS as usize),
    ) {
        let mut fleet = Fleet::new(|number| if number == oldest { 5 } else { 10 });
        let mut needs = NeedsByFilter::new(THERE);
        let result = steps.into_iter().find_map(|(budget, leaving)| {
            if leaving != oldest {
                fleet.unsubscribe(leaving as usize);
            }
            fleet.step(&mut needs, budget)
        });
        prop_assert_eq!(result, Some(5));
    }
}
