//! Topic memberships: in the partition of the user, and in the sessions that the outbox updates.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::{
    Basis, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart, TopicMembership,
    TopicMembershipRecord, VisibleHistory,
};

const QOS1: QoS = QoS::AtLeastOnce;
const MEMBER: Basis = Basis::Membership(QOS1);

/// The partition of the users, the partition of their sessions, and the outbox records on their way between the two.
struct World {
    users: Replica,
    sessions: Replica,
    in_transit: VecDeque<Record>,
    limits: MembershipLimits,
}

impl World {
    fn new() -> Self {
        Self {
            users: Replica::of_version(Version(4)),
            sessions: Replica::of_version(Version(4)),
            in_transit: VecDeque::new(),
            limits: MembershipLimits {
                user_max: 100,
                partition_max: 100,
            },
        }
    }

    /// A membership starts at the index of its request, which serves as the position in both partitions.
    fn request(&self, user: &'static str, of: &'static str, qos: Option<QoS>) -> Record {
        let options = qos.map(|qos| MembershipOptions {
            qos,
            may_publish: false,
            history: VisibleHistory::Joined,
            receipts: false,
        });
        Record::TopicMembership(Box::new(TopicMembershipRecord::Change {
            change: MembershipChange {
                user: Text::from_static(user),
                filter: filter(of),
                options,
            },
            start: MembershipStart {
                at_ms: 5,
                since: self.now().into(),
            },
            based_on: self.users.index,
            registered: None,
            limits: self.limits,
        }))
    }

    fn now(&self) -> Vec<(PartitionId, Position)> {
        vec![
            (HERE, Position(self.users.index)),
            (THERE, Position(self.users.index)),
        ]
    }

    fn commit(&mut self, request: Record) -> Outcome {
        let outcome = self.users.send(A1, &[request]);
        let sent = self
            .users
            .sent_out()
            .into_iter()
            .filter(|(to, _)| *to == HERE);
        self.in_transit.extend(sent.map(|(_, record)| record));
        for (target, upto) in self.users.state.outbox().ends() {
            self.users
                .apply(&PartitionCommand::OutboxDone { target, upto });
        }
        outcome
    }

    fn change(&mut self, user: &'static str, of: &'static str, qos: Option<QoS>) -> Outcome {
        self.commit(self.request(user, of, qos))
    }

    fn deliver(&mut self, count: usize) {
        for record in self.in_transit.drain(..count.min(self.in_transit.len())) {
            self.sessions
                .send(NodeIncarnation::outbox(THERE), &[record]);
        }
    }

    /// Changes a membership of ann, and updates her sessions.
    fn set(&mut self, of: &'static str, qos: Option<QoS>) {
        self.change("ann", of, qos);
        self.deliver(usize::MAX);
    }

    fn clear(&mut self, user: &'static str, chat: &'static str, upto: u64) -> Outcome {
        self.commit(Record::TopicMembership(Box::new(
            TopicMembershipRecord::Clear {
                user: Text::from_static(user),
                chat: filter(chat),
                upto: Position(upto),
            },
        )))
    }

    fn confirm(&mut self) {
        let upto = self.users.state.memberships().revision();
        self.users
            .apply(&PartitionCommand::ConfirmMemberships { upto });
    }

    fn connect(&mut self, id: &'static str, user: &'static str) -> Epoch {
        let attached = self
            .sessions
            .try_connect_as(A1, id, false, 60, None, Some(user));
        attached.unwrap().epoch
    }

    /// Reads ann's memberships, as a CONNECT does after its attach.
    fn read(&self, id: &'static str, epoch: Epoch, covered: &[&'static str]) -> Record {
        let all = self
            .users
            .state
            .memberships()
            .of_user("ann", "", usize::MAX);
        Record::TopicMembership(Box::new(TopicMembershipRecord::Synchronize {
            client: client(id),
            epoch,
            revision: self.users.state.memberships().revision(),
            memberships: all
                .into_iter()
                .map(|it| (it.filter, it.options.qos))
                .collect(),
            covered: covered.iter().copied().map(filter).collect(),
            since: self.now(),
        }))
    }

    fn subscribe(&mut self, epoch: Epoch, of: &'static str, basis: Basis) {
        let new = StoredSubscription {
            basis,
            ..subscription(of, QOS1, &[(HERE, Position(1)), (THERE, Position(1))])
        };
        self.sessions.send(A1, &[subscribe("phone", epoch, new)]);
    }

    fn stored(&self, id: &'static str) -> Vec<(TopicFilter, Basis)> {
        let all = self.sessions.session(id).unwrap().subscriptions;
        all.into_iter().map(|it| (it.filter, it.basis)).collect()
    }

    fn needed_above(&self, name: &'static str) -> Option<u64> {
        self.sessions
            .state
            .sessions()
            .needed_above(HERE, &topic(name))
            .map(|it| it.0)
    }
}

#[test]
fn a_change_reaches_the_persistent_sessions_of_its_user_and_no_others() {
    let mut world = World::new();
    world.connect("phone", "ann");
    let tablet = world.connect("tablet", "ann");
    world.sessions.send(A1, &[detach("tablet", tablet, true)]);
    world.connect("other", "bob");
    world
        .sessions
        .try_connect_as(A1, "page", true, 0, None, Some("ann"));
    let joined_at = world.users.index;
    world.set("a/#", Some(QOS1));
    for id in ["phone", "tablet"] {
        assert_eq!(world.stored(id), [(filter("a/#"), MEMBER)]);
    }
    assert!(world.stored("other").is_empty() && world.stored("page").is_empty());
    world.set("a/#", Some(QoS::ExactlyOnce));
    assert_eq!(
        world.needed_above("a/b"),
        Some(joined_at),
        "a change of the options keeps the queue"
    );

    world.set("a/#", None);
    assert_eq!(world.needed_above("a/b"), None);
    let rejoined_at = world.users.index;
    world.set("a/#", Some(QOS1));
    assert_eq!(world.needed_above("a/b"), Some(rejoined_at));
}

#[test]
fn a_leave_ends_the_subscriptions_that_only_the_membership_allowed() {
    let mut world = World::new();
    let epoch = world.connect("phone", "ann");
    world.set("a/#", Some(QOS1));
    world.set("a/+/c", Some(QOS1));
    world.subscribe(epoch, "a/b", Basis::Covered);
    world.subscribe(epoch, "a/b/c", Basis::Covered);
    world.subscribe(epoch, "a/own", Basis::Own);
    world.set("a/#", None);
    let left = [
        ("a/+/c", MEMBER),
        ("a/b/c", Basis::Covered),
        ("a/own", Basis::Own),
    ];
    let left = left.map(|(of, basis)| (filter(of), basis));
    assert_eq!(world.stored("phone"), left);

    // These were authorized before the leave, and commit after it.
    world.subscribe(epoch, "a/b", Basis::Covered);
    world.subscribe(epoch, "a/#", MEMBER);
    assert_eq!(world.stored("phone"), left);
}

#[test]
fn a_client_cannot_end_the_subscription_of_a_membership() {
    let mut world = World::new();
    let epoch = world.connect("phone", "ann");
    world.set("a", Some(QOS1));
    world.subscribe(epoch, "a", Basis::Own);
    let unsubscribe = Record::Unsubscribe {
        client: client("phone"),
        epoch,
        filters: vec![filter("a")],
        inflight: Vec::new(),
    };
    world.sessions.send(A1, &[unsubscribe]);
    assert_eq!(world.stored("phone"), [(filter("a"), MEMBER)]);
}

#[test]
fn a_connect_that_read_before_a_leave_does_not_revive_the_subscription() {
    let mut world = World::new();
    world.set("a", Some(QOS1));
    world.set("b", Some(QOS1));
    let epoch = world.connect("phone", "ann");
    let stale = world.read("phone", epoch, &[]);
    world.set("a", None);
    assert_eq!(world.sessions.send(A1, &[stale]).conflicting, [0]);
    assert!(world.stored("phone").is_empty());
    let fresh = world.read("phone", epoch, &[]);
    assert!(world.sessions.send(A1, &[fresh]).is_empty());
    assert_eq!(world.stored("phone"), [(filter("b"), MEMBER)]);
}

#[test]
fn a_connect_between_a_leave_and_a_new_join_does_not_subscribe_from_the_start_of_the_log() {
    let mut world = World::new();
    let epoch = world.connect("phone", "ann");
    world.set("a/#", Some(QOS1));
    world.set("a/#", None);
    let rejoined_at = world.users.index;
    world.change("ann", "a/#", Some(QOS1));
    // The connection loaded the session before the leave reached it, so it took no positions for this filter.
    let read = TopicMembershipRecord::Synchronize {
        client: client("phone"),
        epoch,
        revision: world.users.state.memberships().revision(),
        memberships: vec![(filter("a/#"), QOS1)],
        covered: Vec::new(),
        since: Vec::new(),
    };
    let read = Record::TopicMembership(Box::new(read));
    assert!(world.sessions.send(A1, &[read]).is_empty());
    world.deliver(usize::MAX);
    assert_eq!(world.needed_above("a/b"), Some(rejoined_at));
}

#[test]
fn a_subscription_that_comes_to_depend_on_a_membership_loses_its_older_messages() {
    let mut world = World::new();
    let epoch = world.connect("phone", "ann");
    world.subscribe(epoch, "a/+", Basis::Own);
    let joined_at = world.users.index;
    world.set("a/#", Some(QOS1));
    assert_eq!(world.needed_above("a/b"), Some(1));
    let read = world.read("phone", epoch, &["a/+"]);
    world.sessions.send(A1, &[read]);
    assert_eq!(world.needed_above("a/b"), Some(joined_at));
    world.set("a/#", None);
    assert!(world.stored("phone").is_empty());
}

#[test]
fn a_join_that_timed_out_does_not_undo_a_later_leave() {
    let mut world = World::new();
    let delayed = world.request("ann", "a", Some(QOS1));
    assert_eq!(world.change("ann", "a", None).duplicates, [0]);
    world.confirm();
    assert_eq!(world.commit(delayed).conflicting, [0]);
    assert_eq!(world.users.state.memberships().count(), 0);
    assert!(world.change("ann", "a", Some(QOS1)).is_empty());
}

#[test]
fn a_join_that_timed_out_does_not_undo_a_leave_that_awaits_its_confirmation() {
    let mut world = World::new();
    let [delayed, other] = ["ann", "bob"].map(|user| world.request(user, "a", Some(QOS1)));
    world.change("ann", "a", None);
    assert_eq!(world.commit(delayed).conflicting, [0]);
    assert_eq!(world.users.state.memberships().count(), 0);
    assert!(world.commit(other).is_empty());
    let bulk = ["a", "b"].map(|of| world.request("ann", of, Some(QOS1)));
    assert!(world.users.send(A1, &bulk).is_empty());
}

#[test]
fn a_retry_changes_nothing_but_is_confirmed_again() {
    let mut world = World::new();
    assert!(world.change("ann", "a", Some(QOS1)).is_empty());
    let first = world.users.state.memberships().of_user("ann", "", 9);
    let upto = world.users.state.memberships().revision();
    assert_eq!(world.change("ann", "a", Some(QOS1)).duplicates, [0]);
    assert_eq!(world.users.state.memberships().of_user("ann", "", 9), first);
    world
        .users
        .apply(&PartitionCommand::ConfirmMemberships { upto });
    assert_eq!(world.users.state.memberships().unconfirmed_users().len(), 1);
    world.change("ann", "a", None);
    world.confirm();
    let rows = world.users.state.rows();
    let rows = rows.iter().filter(|row| b"MU".contains(&row.key[0]));
    assert_eq!(rows.count(), 1, "only the revisions stay");
}

#[test]
fn limits_refuse_only_new_memberships_and_lists_page_both_ways() {
    let mut world = World::new();
    (world.limits.user_max, world.limits.partition_max) = (2, 4);
    for (user, of) in [("ann", "b"), ("ann", "a"), ("anna", "a"), ("bob", "a/b")] {
        assert!(world.change(user, of, Some(QOS1)).is_empty());
    }
    assert_eq!(world.change("ann", "c", Some(QOS1)).refused, [0]);
    assert_eq!(world.change("bob", "c", Some(QOS1)).full, [0]);
    assert!(world.change("ann", "a", Some(QoS::ExactlyOnce)).is_empty());
    let state = &world.users.state;
    let pairs = |all: Vec<TopicMembership>| {
        all.iter()
            .map(|it| format!("{} {}", it.user, it.filter))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        pairs(state.memberships().of_user("ann", "", 9)),
        ["ann a", "ann b"]
    );
    assert_eq!(pairs(state.memberships().of_user("ann", "a", 9)), ["ann b"]);
    assert_eq!(pairs(state.memberships().of_filter("a", "", 1)), ["ann a"]);
    assert_eq!(
        pairs(state.memberships().of_filter("a", "ann", 9)),
        ["anna a"]
    );
    world.change("ann", "b", None);
    assert!(world.change("ann", "c", Some(QOS1)).is_empty());
}

#[test]
fn changes_wait_while_half_of_the_outbox_is_full() {
    let mut world = World::new();
    world
        .users
        .apply(&PartitionCommand::SetLimits(PartitionLimits {
            outbox_bytes_max: 2,
            ..PartitionLimits::default()
        }));
    let requests = ["a", "b"].map(|of| world.request("ann", of, Some(QOS1)));
    assert_eq!(world.users.send(A1, &requests).conflicting, [1]);
}

#[derive(Debug, Clone)]
enum Op {
    Change(&'static str, Option<QoS>),
    Deliver,
    /// A connection that reads the memberships, and stores them with the next `Synchronize`.
    Connect(&'static str),
    Synchronize,
    SubscribeNarrower(&'static str),
}

fn op() -> impl Strategy<Value = Op> {
    let qos = prop::sample::select(vec![None, None, Some(QOS1), Some(QoS::ExactlyOnce)]);
    let of = prop::sample::select(vec!["a/#", "a/+", "b"]);
    prop_oneof![
        3 => (of, qos).prop_map(|(of, qos)| Op::Change(of, qos)),
        3 => Just(Op::Deliver),
        1 => prop::sample::select(vec!["phone", "tablet"]).prop_map(Op::Connect),
        1 => Just(Op::Synchronize),
        1 => prop::sample::select(vec!["a/b", "a/b/c"]).prop_map(Op::SubscribeNarrower),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn sessions_end_with_their_users_memberships_in_any_order_of_events(ops in prop::collection::vec(op(), 1..40)) {
        let mut world = World::new();
        let (mut epochs, mut reads) = (BTreeMap::new(), VecDeque::new());
        let (mut members, mut left_at) = (BTreeMap::new(), HashMap::new());
        let synchronize = |world: &mut World, (id, epoch, read): (&'static str, Epoch, Record)| {
            if !world.sessions.send(A1, &[read]).conflicting.is_empty() {
                let again = world.read(id, epoch, &["a/b", "a/b/c"]);
                assert!(world.sessions.send(A1, &[again]).is_empty());
            }
        };
        for op in ops {
            match op {
                Op::Change(of, qos) => {
                    world.change("ann", of, qos);
                    match qos {
                        Some(qos) => _ = members.insert(of, qos),
                        None if members.remove(of).is_some() => _ = left_at.insert(of, world.users.index),
                        None => {}
                    }
                }
                Op::Deliver => world.deliver(1),
                Op::Connect(id) => {
                    let epoch = world.connect(id, "ann");
                    epochs.insert(id, epoch);
                    reads.push_back((id, epoch, world.read(id, epoch, &["a/b", "a/b/c"])));
                }
                Op::Synchronize => reads.pop_front().into_iter().for_each(|it| synchronize(&mut world, it)),
                Op::SubscribeNarrower(of) => {
                    epochs.get("phone").into_iter().for_each(|epoch| world.subscribe(*epoch, of, Basis::Covered));
                }
            }
        }
        reads.into_iter().for_each(|it| synchronize(&mut world, it));
        world.deliver(usize::MAX);
        for id in epochs.into_keys() {
            let mut found = BTreeMap::new();
            for it in world.sessions.session(id).unwrap().subscriptions {
                let Basis::Membership(qos) = it.basis else {
                    let narrower = TopicName::try_from(it.filter.as_str()).unwrap();
                    prop_assert!(members.keys().any(|of| filter(of).matches(&narrower)), "{it:?}");
                    continue;
                };
                let (of, _) = members.get_key_value(it.filter.as_str()).expect("a membership");
                let left_at = left_at.get(of).copied().unwrap_or_default();
                prop_assert!(it.since.iter().all(|(_, since)| since.0 >= left_at), "{it:?} begins before {left_at}");
                prop_assert_eq!(it.options.qos, qos);
                found.insert(*of, qos);
            }
            prop_assert_eq!(&found, &members);
        }
    }
}

#[test]
fn a_receipt_is_the_highest_position_marked_with_receipts() {
    // The option, the mark that follows, and then the receipt in data formats 6 and 7.
    let steps = [
        (false, 50, [0, 0]),
        (true, 0, [50, 0]),
        (true, 40, [50, 40]),
        (true, 60, [60, 60]),
        (false, 70, [0, 60]),
        (true, 0, [70, 60]),
        (true, 70, [70, 70]),
    ];
    for (column, version) in [Version(6), Version(7)].into_iter().enumerate() {
        let mut world = World::new();
        world.users = Replica::of_version(version);
        for (receipts, read, expected) in steps {
            let mut request = world.request("ann", "a", Some(QOS1));
            if let Record::TopicMembership(record) = &mut request
                && let TopicMembershipRecord::Change { change, .. } = &mut **record
            {
                change.options.as_mut().unwrap().receipts = receipts;
            }
            let mark = Record::TopicMembership(Box::new(TopicMembershipRecord::Mark {
                user: Text::from_static("ann"),
                chat: filter("a"),
                read: Position(read),
                muted_until_ms: None,
            }));
            world.users.send(A1, &[request, mark]);
            let stored = world.users.state.memberships().of_user("ann", "", 1);
            assert_eq!(stored[0].read_receipt(), Position(expected[column]));
            let sent = TopicMembership::encode_list(&stored);
            assert_eq!(TopicMembership::decode_list(sent).unwrap(), stored);
        }
    }
}

#[test]
fn a_cleared_position_rises_and_lasts_as_long_as_its_membership() {
    let mut world = World::new();
    world.users = Replica::of_version(Version::CLEARED_CHATS);
    let stored = |world: &World| world.users.state.memberships().get("ann", "a").unwrap();
    assert_eq!(world.clear("ann", "a", 500).refused.len(), 1);
    world.set("a", Some(QOS1));
    assert!(world.clear("ann", "a", 500).is_empty());
    assert_eq!(world.clear("ann", "a", 400).duplicates.len(), 1);
    world.set("a", Some(QoS::ExactlyOnce));
    assert_eq!(stored(&world).marker.cleared, Position(500));
    assert_eq!(stored(&world).read(), Position(500));
    world.set("a", None);
    world.set("a", Some(QOS1));
    assert_eq!(stored(&world).marker.cleared_upto(), None);
}

#[test]
fn clearing_neither_overtakes_a_request_nor_lets_an_overtaken_one_pass() {
    let mut world = World::new();
    world.users = Replica::of_version(Version::CLEARED_CHATS);
    let overtaken = world.request("ann", "a", None);
    world.set("a", Some(QOS1));
    world.confirm();
    let removal = world.request("ann", "a", None);
    world.clear("ann", "a", 500);
    assert_eq!(world.users.state.memberships().unconfirmed_users().len(), 1);
    assert_eq!(world.commit(overtaken).conflicting.len(), 1);
    assert!(world.commit(removal).is_empty());
}
