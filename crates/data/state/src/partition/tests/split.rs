//! Restores of two partitions to six: each kind of state ends up where the new cluster looks for it.

use super::*;
use crate::{
    LostTopic, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart, PublishKey,
    Replay, ReplayChange, ReplayCursor, ReplayRecord, ShareSession, TopicMembershipRecord,
    VisibleHistory, partition_of,
};

const INDEX: u64 = 1 << 44;
const NEW: u16 = 6;
/// The children of `HERE`.
const CHILDREN: [usize; 3] = [0, 2, 4];
const EVERYWHERE: [(PartitionId, Position); 2] = [(HERE, Position(10)), (THERE, Position(11))];

/// A topic, client id or user name that belongs to a new partition.
fn name(partition: usize) -> &'static str {
    let mut names = (0..).map(|number| format!("chat/{number}"));
    let found = names.find(|it| usize::from(partition_of(it, NEW).0) == partition);
    found.unwrap().leak()
}

fn id(partition: usize) -> PartitionId {
    PartitionId(partition as u16)
}

/// The positions of `EVERYWHERE` as the new partitions inherit them.
fn inherited() -> Vec<(PartitionId, Position)> {
    (0..6).map(|it| (id(it), EVERYWHERE[it % 2].1)).collect()
}

struct Old {
    replicas: [Replica; 2],
    split: Split,
}

impl Old {
    fn new() -> Self {
        let replicas = [HERE, THERE].map(|partition| {
            let mut replica = Replica::default();
            let partitions = PARTITIONS;
            replica.apply(&PartitionCommand::Configure {
                partition,
                partitions,
            });
            replica.apply(&PartitionCommand::RaiseVersion {
                to: Version::NEWEST,
            });
            replica
        });
        let split = Split::new(PARTITIONS, NEW).unwrap();
        Self { replicas, split }
    }

    /// Publishes in `HERE`, and makes the message a row, as a backup does.
    fn store(&mut self, publish: Publish) -> Position {
        let record = Record::Publish(publish);
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        let replica = &mut self.replicas[0];
        replica.send(B1, &[record]);
        let upto = replica.index;
        let position = Position::at(replica.index, 0);
        let keep = vec![position];
        replica.apply(&PartitionCommand::Trim { upto, keep });
        self.split.place_message(HERE, position, &bytes);
        position
    }

    fn store_in_each_child(&mut self) -> [Position; 3] {
        CHILDREN.map(|child| self.store(message(name(child), "publisher", Epoch(1))))
    }

    /// The new replicas, loaded from their rows.
    fn split(self) -> Vec<Replica> {
        let mut states = self.replicas.map(|it| it.state);
        let restore = Restore {
            index: INDEX,
            resume_sessions: true,
        };
        restore.apply(&mut states);
        let replica = |state| {
            let mut replica = Replica {
                state,
                index: INDEX,
                ..Replica::default()
            };
            replica.state = replica.reloaded();
            replica.checkpoint = sorted(replica.state.rows());
            replica
        };
        self.split
            .apply(states.into())
            .into_iter()
            .map(replica)
            .collect()
    }
}

/// The new partitions for which `holds` is true.
fn those(new: &[Replica], holds: impl Fn(&Replica) -> bool) -> Vec<usize> {
    (0..new.len()).filter(|it| holds(&new[*it])).collect()
}

#[test]
fn only_multiples_within_the_limit_are_possible() {
    assert_eq!(Vec::from_iter(Split::possible(300)), [300, 600, 900]);
    for (to, is_possible) in [
        (0, false),
        (4, false),
        (8, true),
        (12, false),
        (1024, true),
        (1032, false),
    ] {
        assert_eq!(Split::new(8, to).is_some(), is_possible, "{to}");
    }
}

#[test]
fn a_session_moves_with_its_start_positions_and_cursors() {
    let mut old = Old::new();
    let done = old.store_in_each_child();
    let phone = name(3);
    let exact = name(4);
    let floor = Position(20);
    let replica = &mut old.replicas[1];
    let epoch = replica.connect(A1, phone, true, 60, None).epoch;
    let changed_at = [(HERE, Position::end_of(99))];
    let progress = Record::Progress {
        floors: Vec::new(),
        laggards: vec![Laggard {
            client: client(phone),
            epoch,
            progress: vec![Cursor {
                partition: HERE,
                floor,
                done: done.to_vec(),
            }],
        }],
        joined: Vec::new(),
    };
    let records = [
        subscribe(
            phone,
            epoch,
            subscription("#", QoS::AtLeastOnce, &EVERYWHERE),
        ),
        subscribe(
            phone,
            epoch,
            subscription(exact, QoS::ExactlyOnce, &EVERYWHERE[..1]),
        ),
        subscribe(
            phone,
            epoch,
            subscription(exact, QoS::AtLeastOnce, &changed_at),
        ),
        progress,
    ];
    replica.send(A1, &records);

    let mut new = old.split();
    assert_eq!(those(&new, |it| it.session(phone).is_some()), [3]);
    let session = new[3].session(phone).unwrap();
    assert_eq!(session.subscriptions[0].since, inherited());
    assert_eq!(session.subscriptions[1].since, [(id(4), EVERYWHERE[0].1)]);
    assert_eq!(session.earlier[0].since, [(id(4), changed_at[0].1)]);
    let cursor = |at: usize| Cursor {
        partition: id(CHILDREN[at]),
        floor,
        done: vec![done[at]],
    };
    assert_eq!(session.cursors, [0, 1, 2].map(cursor));
    assert_eq!(
        new[3].state.sessions().needed_above(id(5), &topic("a")),
        Some(EVERYWHERE[1].1)
    );
    new[3].pass_s(58);
    assert!(new[3].session(phone).is_some());
    new[3].pass_s(4);
    assert!(
        new[3].session(phone).is_none(),
        "its expiry runs on the inherited clock"
    );
}

#[test]
fn a_replay_continues_in_every_child() {
    let mut old = Old::new();
    let phone = name(2);
    let replica = &mut old.replicas[0];
    let epoch = replica.connect(A1, phone, true, 60, None).epoch;
    let cursor = |(partition, above)| ReplayCursor {
        partition,
        above,
        ..ReplayCursor::default()
    };
    let replay = Replay {
        number: 1,
        filter: filter("#"),
        start: Text::from_static("all"),
        from_ms: 0,
        rules: vec![1],
        cursors: EVERYWHERE.map(cursor).to_vec(),
    };
    let begin = Record::Replay(Box::new(ReplayRecord {
        client: client(phone),
        epoch,
        change: ReplayChange::Begin(vec![replay]),
    }));
    replica.send(
        A1,
        &[
            subscribe(
                phone,
                epoch,
                subscription("#", QoS::AtLeastOnce, &EVERYWHERE),
            ),
            begin,
        ],
    );
    let replays = old.split()[2].session(phone).unwrap().replays;
    assert_eq!(
        replays.all[0].cursors,
        Vec::from_iter(inherited().into_iter().map(cursor))
    );
}

#[test]
fn queued_and_retained_messages_follow_their_topics() {
    let mut old = Old::new();
    let retained = |child| Publish {
        retain: true,
        ..message(name(child), "publisher", Epoch(1))
    };
    let positions = CHILDREN.map(|child| old.store(retained(child)));
    let new = old.split();
    assert_eq!(those(&new, |it| it.state.retained().count() > 0), CHILDREN);
    for (child, position) in CHILDREN.into_iter().zip(positions) {
        let state = &new[child].state;
        assert_eq!(state.configured(), Some((id(child), NEW)));
        assert_eq!(Vec::from_iter(state.kept().iter()), [position]);
        let found = state.retained().matching(&filter("#"), None, 9);
        let found: Vec<_> = found
            .iter()
            .map(|it| (it.topic.as_str(), it.position))
            .collect();
        assert_eq!(found, [(name(child), position)]);
    }
}

#[test]
fn an_idempotency_key_still_names_the_first_position() {
    let keyed = |key| {
        let mut publish = message(name(2), "phone", Epoch(5));
        publish.key = Some(PublishKey::new(
            &publish.client,
            key,
            false,
            &publish.message,
        ));
        publish
    };
    let mut old = Old::new();
    let stored = old.store(keyed("stored"));
    old.replicas[0].send(A1, &[Record::Publish(keyed("trimmed"))]);
    let trimmed = Position::at(old.replicas[0].index, 0);
    let mut new = old.split();
    assert_eq!(CHILDREN.map(|it| new[it].state.key_count()), [1, 2, 1]);
    let outcome = new[2].send(
        A1,
        &["stored", "trimmed"].map(|it| Record::Publish(keyed(it))),
    );
    assert_eq!(outcome.originals, [(0, stored), (1, trimmed)]);

    new[2].apply(&PartitionCommand::SetLimits(PartitionLimits {
        keys_max: 1,
        ..PartitionLimits::default()
    }));
    let outcome = new[2].send(
        A1,
        &["new", "one too many"].map(|it| Record::Publish(keyed(it))),
    );
    assert_eq!(outcome.full, [1], "inherited keys do not count");
    new[2].pass_s(599);
    assert_eq!(new[2].state.key_count(), 3);
    new[2].pass_s(1);
    assert_eq!(new[2].state.key_count(), 1);
}

#[test]
fn wills_go_from_the_clients_partition_to_the_topics() {
    let mut old = Old::new();
    let will_to = |payload, delay_s| {
        let mut will = will(payload, delay_s);
        will.will.topic = topic(name(5));
        Some(will)
    };
    old.replicas[0].connect(A1, name(2), true, 0, will_to(b"now", 0));
    old.replicas[0].connect(A1, name(4), true, 60, will_to(b"later", 2));
    let mut new = old.split();
    assert_eq!(those(&new, |it| it.state.outbox().has_messages()), [2]);
    assert_eq!(
        new[2].state.outbox().of_client(&client(name(2))),
        [(id(5), 1)]
    );
    new[4].pass_s(4);
    assert_eq!(
        new[4].state.outbox().of_client(&client(name(4))),
        [(id(5), 1)]
    );
}

#[test]
fn records_for_all_partitions_reach_each_new_one_once() {
    let mut old = Old::new();
    let replica = &mut old.replicas[0];
    replica.connect(A1, name(2), true, 60, None);
    replica.connect(A1, name(2), true, 60, None);
    let lost = LostTopic {
        topic: topic(name(4)),
        first: Position(1),
        last: Position(2),
        messages: 2,
    };
    replica.apply(&PartitionCommand::Evict {
        positions: Vec::new(),
        lost: vec![lost.clone()],
    });
    let new = old.split();
    assert_eq!(those(&new, |it| !it.sent_out().is_empty()), [2, 4]);
    assert_eq!(Vec::from_iter(new[2].released().into_values()), [6]);
    let record = Record::ReportLost {
        partition: id(4),
        topics: vec![lost],
    };
    let to_each: Vec<_> = (0..6).map(|it| (id(it), record.clone())).collect();
    assert_eq!(new[4].sent_out(), to_each);
}

#[test]
fn pending_loss_flags_name_the_new_partitions() {
    let mut old = Old::new();
    let topics = vec![LostTopic {
        topic: topic(name(4)),
        first: Position(1),
        last: Position(2),
        messages: 2,
    }];
    let partition = id(4);
    let upto = Position(2);
    old.replicas[0].apply(&PartitionCommand::FlagLoss {
        topics: topics.clone(),
    });
    old.replicas[0].apply(&PartitionCommand::FlagReaders {
        targets: vec![id(1)],
        upto,
    });
    let sent = old.split()[4].sent_out();
    let targets = |record: crate::LossRecord| {
        let record = Record::from(record);
        Vec::from_iter(sent.iter().filter(|it| it.1 == record).map(|it| it.0.0))
    };
    let of_topics = targets(crate::LossRecord::Topics { partition, topics });
    assert_eq!(of_topics, [0, 1, 2, 3, 4, 5]);
    let of_readers = targets(crate::LossRecord::Partition { partition, upto });
    assert_eq!(of_readers, [1, 3, 5]);
}

fn join(filter_text: &'static str, in_order: bool) -> Record {
    Record::JoinShare {
        filter: filter(filter_text),
        member: 1,
        qos: QoS::AtLeastOnce,
        session: Some(ShareSession {
            client: client("worker"),
            session: Epoch(1),
            epoch: Epoch(1),
        }),
        in_order,
    }
}

#[test]
fn a_share_group_gets_each_assigned_message_back_in_one_partition() {
    let mut old = Old::new();
    let exact = format!("$share/exact/{}", name(4)).leak();
    let joins = [
        join("$share/plain/#", false),
        join("$share/ordered/#", true),
        join(exact, false),
    ];
    old.replicas[0].send(A1, &joins);
    let positions = old.store_in_each_child();
    let replica = &mut old.replicas[0];
    let ids = |group: &ShareGroup| (group.id(), group.members().next().unwrap().id());
    let groups: Vec<_> = replica.state.share_groups().iter().map(ids).collect();
    let upto = positions[2];
    let qos = QoS::AtLeastOnce;
    let (group, member) = groups[0];
    let assignments = positions
        .map(|position| Assignment {
            position,
            member,
            qos,
        })
        .to_vec();
    let assignments = vec![GroupAssignments {
        group,
        upto,
        assignments,
    }];
    replica.apply(&PartitionCommand::Assign { assignments });
    let (group, member) = groups[1];
    let topics = vec![TopicAssignments {
        topic: topic(name(2)),
        member,
        messages: vec![(positions[1], qos)],
        behind: None,
    }];
    let assignments = vec![OrderedAssignments {
        group,
        round: 0,
        upto,
        topics,
    }];
    replica.apply(&PartitionCommand::AssignInOrder { assignments });

    let new = old.split();
    assert_eq!(
        CHILDREN.map(|it| new[it].state.share_groups().iter().count()),
        [2, 2, 3]
    );
    for (child, position) in CHILDREN.into_iter().zip(positions) {
        let plain = new[child].state.share_groups().get(groups[0].0).unwrap();
        assert_eq!((plain.next(), plain.members().len()), (upto, 1));
        assert_eq!(Vec::from_iter(plain.returned()), [(position, qos)]);
    }
    assert_eq!(
        those(&new, |it| it.state.share_groups().behind().count() > 0),
        [2]
    );
    let ordered = new[2].state.share_groups().get(group).unwrap();
    assert_eq!(
        ordered.behind(&topic(name(2))),
        Some(Position(positions[1].0 - 1))
    );
}

#[test]
fn a_membership_moves_with_its_user_and_its_change_stays_ahead_of_later_ones() {
    let mut old = Old::new();
    let user = name(4);
    let phone = name(1);
    old.replicas[1].try_connect_as(A1, phone, true, 60, None, Some(user));
    let change = TopicMembershipRecord::Change {
        change: MembershipChange {
            user: Text::from_static(user),
            filter: filter("chat/#"),
            options: Some(MembershipOptions {
                qos: QoS::AtLeastOnce,
                may_publish: false,
                history: VisibleHistory::Joined,
                receipts: false,
            }),
        },
        start: MembershipStart {
            at_ms: 5,
            since: EVERYWHERE.into(),
        },
        based_on: old.replicas[0].index,
        registered: None,
        limits: MembershipLimits {
            user_max: 9,
            partition_max: 9,
        },
    };
    old.replicas[0].send(A1, &[Record::TopicMembership(Box::new(change))]);
    let revision = old.replicas[0].state.memberships().revision();
    let private = TopicMembershipRecord::Private {
        user: Text::from_static(user),
        chat: filter("chat/#"),
        text: crate::TextChange::parse(Some("pinned")).unwrap(),
    };
    old.replicas[0].send(A1, &[Record::TopicMembership(Box::new(private))]);

    let new = old.split();
    assert_eq!(those(&new, |it| it.state.memberships().count() > 0), [4]);
    assert_eq!(
        those(&new, |it| it.state.memberships().unconfirmed_users().len()
            > 0),
        [4]
    );
    assert_eq!(new[4].state.memberships().revision(), revision);
    let moved = new[4].state.memberships().of_user(user, "", 9).remove(0);
    assert_eq!(moved.texts.private.unwrap().as_str(), "pinned");
    let start = moved.start;
    assert_eq!((start.at_ms, start.since.to_vec()), (5, inherited()));
    assert_eq!(
        new[1].session(phone).unwrap().subscriptions[0].since,
        inherited()
    );
    let sent = new[4].sent_out();
    assert_eq!(sent.len(), 6);
    for (_, record) in sent {
        let Record::TopicMembership(record) = record else {
            panic!("{record:?}");
        };
        assert!(
            matches!(*record, TopicMembershipRecord::Changed { start: sent, .. } if sent == start)
        );
    }
}

#[test]
fn events_follow_their_clients_and_every_child_continues_the_push_round() {
    let mut old = Old::new();
    let replica = &mut old.replicas[0];
    replica.apply(&PartitionCommand::SetEvents { is_on: true });
    replica.connect(A1, name(4), true, 60, None);
    let cursor = PushCursor {
        after: Position(7),
        round: Some(OpenRound {
            upto: Position(9),
            topic: topic("chat/1"),
            client: client("phone"),
        }),
    };
    replica.apply(&PartitionCommand::Push(Box::new(PushStep {
        from: None,
        to: Some(cursor.clone()),
        events: vec![Bytes::from_static(b"{}")],
    })));
    let new = old.split();
    assert_eq!(those(&new, |it| it.state.emits_events()), CHILDREN);
    assert_eq!(those(&new, |it| it.state.has_pending_events()), [4]);
    assert_eq!(
        those(&new, |it| it.state.push_cursor() == Some(&cursor)),
        CHILDREN
    );
    let sent: Vec<_> = new
        .iter()
        .flat_map(Replica::sent_out)
        .map(|it| it.0)
        .collect();
    assert_eq!(sent, [partition_of("$events/push/0", NEW)]);
}

#[test]
fn every_child_has_the_history_rules_with_its_parents_floor() {
    let mut rules = crate::HistoryRules::default();
    let set = crate::HistoryChange::Set {
        filter: "#".to_owned(),
        retention_s: 60,
        bytes_max: 1 << 20,
        now_ms: 5,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: crate::Restrictions::default(),
    };
    rules.apply(set).unwrap();
    let mut old = Old::new();
    old.replicas[0].apply(&PartitionCommand::History(HistoryCommand::Rules(rules)));
    let floor = HistoryFloor {
        index: old.replicas[0].index,
        time_ms: 5,
    };
    let new = old.split();
    assert_eq!(
        those(&new, |it| it
            .state
            .history()
            .rules()
            .any(|(_, it)| it.floor == floor)),
        CHILDREN
    );
}

#[test]
fn every_child_continues_a_sink_at_its_parents_cursor_and_one_keeps_the_counters() {
    let rule = SinkRule {
        id: 1,
        filters: vec![filter("#")],
        reads_history: true,
        is_suspended: false,
        stores_qos0: true,
    };
    let rules = SinkRules {
        revision: 1,
        rules: vec![rule],
    };
    let step = SinkStep {
        sink: 1,
        from: SinkCursor::after(0),
        to: SinkCursor::after(2),
        delivered: 7,
        rejected: 0,
        dead_letter: None,
    };
    let mut old = Old::new();
    for command in [SinkCommand::Rules(rules), SinkCommand::Step(step)] {
        old.replicas[0].apply(&PartitionCommand::Sinks(Box::new(command)));
    }
    let series = old.replicas[0].state.series();
    let new = old.split();
    assert_eq!(those(&new, |it| it.state.series() == series), CHILDREN);
    let sinks = CHILDREN.map(|it| new[it].state.sinks().get(1).unwrap());
    assert_eq!(
        sinks.map(|it| (it.cursor.done, it.delivered)),
        [(2, 7), (2, 0), (2, 0)]
    );
}

#[test]
fn a_pending_erasure_hides_its_messages_in_every_child() {
    let mut old = Old::new();
    let erasure = crate::Erasure::Sender(Text::from_static("ann"));
    old.replicas[0].send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
    let hides = |it: &Replica| {
        it.state
            .erasures()
            .hides_original(b"chat/1", b"ann", Position::at(1, 0))
    };
    assert_eq!(those(&old.split(), hides), CHILDREN);
}

#[test]
fn a_scheduled_message_goes_to_the_child_of_its_topic() {
    let mut old = Old::new();
    old.replicas[0].send(A1, &[scheduled::add(name(2), None, 5, 1)]);
    assert_eq!(those(&old.split(), |it| scheduled::waiting(it) == [5]), [2]);
}
