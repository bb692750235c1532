//! A model of an ordered group with failing members and leaders. Each topic must be written completely, once and in order, and no member may
//! exceed its window.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, HashMap};

use bytes::BytesMut;
use magpie_codec::Text;
use magpie_state::partition::{Append, PartitionCommand, PartitionState};
use magpie_state::{
    ClientId, Epoch, Incarnation, NodeId, NodeIncarnation, Record, ShareSession, StateMachine as _,
};
use proptest::prelude::*;

use super::*;

const TOPICS: usize = 5;
const MEMBERS: usize = 4;
const WINDOW: usize = 3;
/// The most messages per fetch. It is small, so that fetches are often incomplete.
const FETCHED: usize = 2;

const STREAM: NodeIncarnation = NodeIncarnation {
    node: NodeId(7),
    incarnation: Incarnation {
        counter: 1,
        nonce: 1,
    },
};

#[derive(Debug, Clone)]
enum Step {
    Publish(usize),
    /// The member connects.
    Join(usize),
    /// The member disconnects.
    Part(usize),
    Leave(usize),
    /// The member writes and acknowledges up to this many messages.
    Work(usize, usize),
    /// The leader assigns. Optionally a member disconnects, and perhaps reconnects, before the plan commits.
    Assign(Option<(usize, bool)>),
    /// The leader changes.
    Lead,
    /// The dispatcher's budget leaves the queue this many messages.
    Cut(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let member = 0..MEMBERS;
    let meanwhile = prop::option::weighted(0.2, (member.clone(), any::<bool>()));
    prop_oneof![
        8 => (0..TOPICS).prop_map(Step::Publish),
        2 => member.clone().prop_map(Step::Join),
        1 => member.clone().prop_map(Step::Part),
        1 => member.clone().prop_map(Step::Leave),
        6 => (member, 1..4_usize).prop_map(|(member, count)| Step::Work(member, count)),
        8 => meanwhile.prop_map(Step::Assign),
        1 => Just(Step::Lead),
        2 => (0..3_usize).prop_map(Step::Cut),
    ]
}

fn topic(number: usize) -> TopicName {
    TopicName::try_from(format!("chat/{number}")).unwrap()
}

struct World {
    state: PartitionState,
    index: u64,
    seq: u64,
    published: Vec<(Position, TopicName)>,
    written: BTreeMap<TopicName, Vec<Position>>,
    /// The number of each member's connection.
    connections: [Option<u64>; MEMBERS],
    connected: u64,
    pending: Pending,
}

impl World {
    /// Creates a group with one permanent member, which keeps the group alive and is never assigned anything.
    fn new() -> Self {
        let mut world = Self {
            state: PartitionState::default(),
            index: 0,
            seq: 0,
            published: Vec::new(),
            written: BTreeMap::new(),
            connections: [None; MEMBERS],
            connected: 0,
            pending: Pending::new(
                magpie_state::ShareGroupId(Position::START),
                Self::filter(),
                Position::START,
                true,
            ),
        };
        world.connect(None);
        world.lead();
        world
    }

    fn filter() -> TopicFilter {
        TopicFilter::from_static("$share/g/chat/+")
    }

    fn apply(&mut self, command: &PartitionCommand) {
        self.index += 1;
        self.state.apply(self.index, &command.encode());
    }

    fn send(&mut self, record: &Record) {
        let mut records = BytesMut::new();
        record.encode(&mut records);
        self.seq += 1;
        self.apply(&PartitionCommand::Append(Append {
            stream: STREAM,
            seq: self.seq,
            has_control: true,
            count: 1,
            records: records.freeze(),
        }));
    }

    fn session(member: usize, epoch: u64) -> Option<ShareSession> {
        Some(ShareSession {
            client: ClientId(Text::try_from(format!("worker-{member}")).unwrap()),
            session: Epoch(1),
            epoch: Epoch(epoch),
        })
    }

    fn connect(&mut self, member: Option<usize>) {
        self.connected += 1;
        let number = self.connected;
        self.send(&Record::JoinShare {
            filter: Self::filter(),
            member: number,
            qos: QoS::ExactlyOnce,
            session: member.and_then(|member| Self::session(member, number)),
            in_order: true,
        });
        if let Some(member) = member {
            self.connections[member] = Some(number);
        }
    }

    fn remove(&mut self, member: usize, unsubscribes: bool) {
        let Some(number) = self.connections[member].take() else {
            return;
        };
        let record = if unsubscribes {
            Record::LeaveShare {
                filter: Self::filter(),
                member: number,
                session: Self::session(member, number),
                sent: None,
            }
        } else {
            Record::DetachShare {
                member: number,
                sent: None,
            }
        };
        self.send(&record);
    }

    fn group(&self) -> &ShareGroup {
        self.state.share_groups().iter().next().unwrap()
    }

    fn lead(&mut self) {
        let (id, next) = (self.group().id(), self.group().next());
        self.pending = Pending::new(id, Self::filter().unshared(), next, true);
    }

    fn work(&mut self, member: usize, count: usize) {
        let Some(number) = self.connections[member] else {
            return;
        };
        let (assigned, ..) = self.state.share_groups().assigned_to(STREAM, 0, usize::MAX);
        let mine = assigned
            .into_iter()
            .filter(|assigned| assigned.member == number);
        for assigned in mine.take(count).collect::<Vec<_>>() {
            let of = self.published.iter().find(|it| it.0 == assigned.position);
            let topic = of.unwrap().1.clone();
            self.written
                .entry(topic)
                .or_default()
                .push(assigned.position);
            let done = vec![(assigned.join_id, vec![assigned.position])];
            self.send(&Record::ShareDone { done });
        }
    }

    /// Simulates a fetch through the topic index.
    fn fetch(
        &self,
        after: Position,
        of: Option<&TopicName>,
    ) -> (Vec<(Position, TopicName)>, Position) {
        let waiting = self.published.iter().filter(|it| it.0 > after);
        let mut found: Vec<_> = waiting
            .filter(|it| of.is_none_or(|topic| *topic == it.1))
            .cloned()
            .collect();
        let end = Position::end_of(self.index);
        let is_cut = found.len() > FETCHED;
        found.truncate(FETCHED);
        let upto = if is_cut { found.last().unwrap().0 } else { end };
        (found, upto)
    }

    fn assign(&mut self, meanwhile: Option<(usize, bool)>) {
        let read = Position::end_of(self.index);
        let members: Vec<_> = self
            .group()
            .members()
            .filter(|member| member.session().is_some() && member.at().is_some())
            .map(|member| AvailableMember {
                member: member.id(),
                capacity: WINDOW - member.open_count(),
            })
            .filter(|it| it.capacity > 0)
            .collect();
        if members.is_empty() {
            return;
        }
        let topics = topics_behind(self.group(), &members).into_iter();
        let topics: Vec<_> = topics
            .map(|(after, topic)| {
                let (messages, upto) = self.fetch(after, Some(&topic));
                let messages = messages.into_iter();
                TopicQueue {
                    topic,
                    after,
                    messages: messages.map(|it| (it.0, QoS::ExactlyOnce)).collect(),
                    upto,
                }
            })
            .collect();
        if let Some(refill) = self.pending.refill(usize::MAX, WINDOW) {
            let (messages, upto) = self.fetch(refill.after, None);
            let messages = messages.iter();
            let messages = messages.map(|it| (it.0, QoS::ExactlyOnce, &it.1));
            self.pending.handle_fetched(messages, upto, read);
        }
        let group = self.state.share_groups().iter().next().unwrap();
        // Some plans have bytes for only one topic, or for a few.
        let topic_bytes = [1, 15, usize::MAX][self.index as usize % 3];
        let assignments = self
            .pending
            .plan(group, &topics, &members, read, topic_bytes);
        if let Some((member, reconnects)) = meanwhile {
            self.remove(member, false);
            if reconnects {
                self.connect(Some(member));
            }
        }
        if let Some(assignments) = assignments {
            self.apply(&PartitionCommand::AssignInOrder {
                assignments: vec![assignments],
            });
        }
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Cut(count) => self.pending.cut(count),
            Step::Publish(number) => {
                self.index += 1;
                let position = Position::at(self.index, 0);
                self.published.push((position, topic(number)));
                self.pending
                    .handle_message(position, QoS::ExactlyOnce, &topic(number));
            }
            Step::Join(member) => self.connect(Some(member)),
            Step::Part(member) => self.remove(member, false),
            Step::Leave(member) => self.remove(member, true),
            Step::Work(member, count) => self.work(member, count),
            Step::Assign(meanwhile) => self.assign(meanwhile),
            Step::Lead => self.lead(),
        }
        self.check();
    }

    fn check(&self) {
        let group = self.group();
        for member in group.members() {
            assert!(member.open_count() <= WINDOW);
        }
        for (topic, written) in &self.written {
            let published = self.published.iter().filter(|it| it.1 == *topic);
            let published: Vec<_> = published.map(|it| it.0).take(written.len()).collect();
            assert_eq!(*written, published, "{topic}");
        }
        let (assigned, ..) = self.state.share_groups().assigned_to(STREAM, 0, usize::MAX);
        let mut holders: HashMap<&TopicName, JoinId> = HashMap::new();
        for assigned in &assigned {
            assert_eq!(assigned.qos, QoS::AtLeastOnce);
            let of = self.published.iter().find(|it| it.0 == assigned.position);
            let holder = *holders.entry(&of.unwrap().1).or_insert(assigned.join_id);
            assert_eq!(holder, assigned.join_id, "a topic has one holder");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn each_topic_is_written_in_its_order(steps in prop::collection::vec(step(), 1..150)) {
        let mut world = World::new();
        for step in &steps {
            world.run(step);
        }
        world.run(&Step::Join(0));
        world.run(&Step::Join(1));
        for round in 0..4 * world.published.len() + 8 {
            world.run(&Step::Assign(None));
            world.run(&Step::Work(round % MEMBERS, WINDOW));
        }
        let written: usize = world.written.values().map(Vec::len).sum();
        prop_assert_eq!(written, world.published.len(), "every message is written");
    }
}

fn members(capacities: &[usize]) -> Vec<AvailableMember> {
    let ids = (1..).map(|number| JoinId(Position(number)));
    let members = ids.zip(capacities);
    members
        .map(|(member, capacity)| AvailableMember {
            member,
            capacity: *capacity,
        })
        .collect()
}

#[test]
fn a_free_topic_goes_to_the_member_with_the_most_capacity() {
    let (members, mut turn) = (members(&[4, 2, 4]), 0);
    let mut capacities = Capacities::new(&members, &mut turn);
    let mut got = Vec::new();
    while let Some(member) = capacities.pick() {
        assert_eq!(capacities.take(member, 1), 1);
        got.push(member.0.0);
    }
    assert_eq!(got, [1, 3, 1, 3, 1, 2, 3, 1, 2, 3]);
    assert!(capacities.is_exhausted());
}
