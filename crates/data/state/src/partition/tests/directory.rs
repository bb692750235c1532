//! The pages of memberships, the two sets of partitions, and their backfill.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::{
    DirectoryRecord, FilterHash, MembershipChange, MembershipLimits, MembershipOptions,
    MembershipStart, TopicMembershipRecord, UserDigest, VisibleHistory, partition_of,
};

/// Both partitions. Their outboxes are delivered only on request.
struct World([Replica; 2]);

/// A join whose entry is in the chat's partition, and whose change is not committed yet.
struct Join(&'static str, &'static str, u64);

fn home(name: &str) -> usize {
    partition_of(name, PARTITIONS).0.into()
}

impl World {
    fn new(version: Version) -> Self {
        Self([HERE, THERE].map(|partition| {
            let mut replica = Replica::default();
            replica.apply(&PartitionCommand::Configure {
                partition,
                partitions: PARTITIONS,
            });
            replica.apply(&PartitionCommand::RaiseVersion { to: version });
            replica
        }))
    }

    /// Does what the leaders do.
    fn backfill(&mut self) {
        let step = |stage, users, owners| {
            PartitionCommand::Backfill(Box::new(BackfillStep {
                stage,
                users,
                owners,
            }))
        };
        for replica in &mut self.0 {
            replica.apply(&PartitionCommand::RaiseVersion { to: Version(6) });
            let (users, _) = replica.state.memberships().unconverted_users(0, usize::MAX);
            let (owners, _) = replica.state.sessions().persistent_owners(0, usize::MAX);
            replica.apply(&step(Backfill::Sending, users, owners));
        }
        self.settle();
        for replica in &mut self.0 {
            replica.apply(&step(Backfill::Complete, Vec::new(), Vec::new()));
        }
    }

    fn deliver(&mut self, from: usize) {
        for (to, record) in self.0[from].sent_out() {
            self.0[usize::from(to.0)]
                .send(NodeIncarnation::outbox(PartitionId(from as u16)), &[record]);
        }
        for (target, upto) in self.0[from].state.outbox().ends() {
            self.0[from].apply(&PartitionCommand::OutboxDone { target, upto });
        }
    }

    fn confirm(&mut self, partition: usize) {
        self.deliver(partition);
        let upto = self.0[partition].state.memberships().revision();
        self.0[partition].apply(&PartitionCommand::ConfirmMemberships { upto });
    }

    fn settle(&mut self) {
        (0..2).for_each(|it| self.confirm(it));
    }

    fn begin_join(&mut self, user: &'static str, chat: &'static str) -> Join {
        let registered = self.0[home(user)].index;
        let entry = (FilterHash::of(chat), partition_of(user, PARTITIONS));
        self.0[home(chat)].send(A1, &[DirectoryRecord::AddMembers(vec![entry]).into()]);
        Join(user, chat, registered)
    }

    fn change(&mut self, user: &str, chat: &str, is_member: bool, registered: Option<u64>) {
        let replica = &mut self.0[home(user)];
        let options = MembershipOptions {
            qos: QoS::AtLeastOnce,
            may_publish: true,
            history: VisibleHistory::All,
            receipts: false,
        };
        let change = TopicMembershipRecord::Change {
            change: MembershipChange {
                user: user.try_into().unwrap(),
                filter: chat.try_into().unwrap(),
                options: is_member.then_some(options),
            },
            start: MembershipStart {
                at_ms: 5,
                since: [(partition_of(chat, PARTITIONS), Position(7))]
                    .into_iter()
                    .collect(),
            },
            based_on: replica.index,
            registered,
            limits: MembershipLimits {
                user_max: 1000,
                partition_max: 1000,
            },
        };
        assert!(
            replica
                .send(A1, &[Record::TopicMembership(Box::new(change))])
                .conflicting
                .is_empty()
        );
    }

    fn connect(&mut self, partition: usize, user: &'static str) -> Epoch {
        self.0[partition]
            .try_connect_as(A1, "phone", false, 60, None, Some(user))
            .unwrap()
            .epoch
    }

    fn register(&mut self, partition: usize, user: &str, epoch: Epoch) {
        let record = DirectoryRecord::AddSessions {
            user: UserDigest::of(user),
            partition: PartitionId(partition as u16),
            at: Position(epoch.0),
        };
        self.0[home(user)].send(A1, &[record.into()]);
    }

    fn end_session(&mut self, partition: usize, user: &'static str) {
        self.0[partition]
            .try_connect_as(A1, "phone", true, 0, None, Some(user))
            .unwrap();
    }

    fn with_members(&self, chat: &str) -> Vec<PartitionId> {
        let has = |it: &PartitionId| {
            !self.0[usize::from(it.0)]
                .state
                .memberships()
                .of_filter(chat, "", 1)
                .is_empty()
        };
        [HERE, THERE].into_iter().filter(has).collect()
    }

    fn member_partitions(&self, chat: &str) -> Option<Vec<PartitionId>> {
        self.0[home(chat)]
            .state
            .memberships()
            .member_partitions(chat)
    }

    fn session_partitions(&self, user: &str) -> Option<Vec<PartitionId>> {
        self.0[home(user)]
            .state
            .memberships()
            .session_partitions(user)
    }
}

#[test]
fn the_backfill_converts_older_rows_and_enters_them_and_the_sessions() {
    let mut world = World::new(Version(5));
    world.connect(1, "ann");
    for (user, chat) in [("ann", "a"), ("ann", "b/#"), ("bob", "a"), ("dan", "b")] {
        world.change(user, chat, true, None);
    }
    let mark = TopicMembershipRecord::Mark {
        user: Text::from_static("ann"),
        chat: filter("a"),
        read: Position(99),
        muted_until_ms: Some(1234),
    };
    assert!(
        world.0[home("ann")]
            .send(A1, &[Record::TopicMembership(Box::new(mark))])
            .is_empty()
    );
    let of_ann = |world: &World| {
        world.0[home("ann")]
            .state
            .memberships()
            .of_user("ann", "", 9)
    };
    let has_old_rows = |world: &World| {
        world
            .0
            .iter()
            .flat_map(|it| it.checkpoint.keys())
            .any(|it| it[0] == table::TOPIC_MEMBERSHIP)
    };
    let before = of_ann(&world);
    assert!(
        has_old_rows(&world)
            && world.member_partitions("a").is_none()
            && world.session_partitions("ann").is_none()
    );

    world.backfill();
    assert!(!has_old_rows(&world));
    assert_eq!(
        (of_ann(&world), before[0].read()),
        (before.clone(), Position(99))
    );
    for chat in ["a", "b", "nobody"] {
        assert_eq!(
            world.member_partitions(chat),
            Some(world.with_members(chat)),
            "{chat}"
        );
    }
    assert_eq!(
        [
            world.session_partitions("ann"),
            world.session_partitions("bob")
        ],
        [Some(vec![THERE]), Some(vec![])]
    );
}

#[test]
fn a_change_goes_only_to_the_partitions_with_sessions_and_a_late_removal_spares_a_newer_one() {
    let mut world = World::new(Version(6));
    world.backfill();
    let targets = |world: &mut World, chat| {
        let Join(user, chat, registered) = world.begin_join("ann", chat);
        world.change(user, chat, true, Some(registered));
        let sent = world.0[home("ann")].sent_out();
        world.settle();
        Vec::from_iter(sent.into_iter().map(|(to, _)| usize::from(to.0)))
    };
    assert!(targets(&mut world, "a").is_empty());

    let away = 1 - home("ann");
    let epoch = world.connect(away, "ann");
    world.register(away, "ann", epoch);
    world.end_session(away, "ann");
    let epoch = world.connect(away, "ann");
    world.register(away, "ann", epoch);
    world.deliver(away);
    assert_eq!(targets(&mut world, "b"), [away]);

    world.end_session(away, "ann");
    world.deliver(away);
    assert!(targets(&mut world, "c").is_empty());
}

#[test]
fn chats_with_one_hash_keep_their_members_apart_and_share_an_entry() {
    let [one, other] = ["plumless", "buckeroo"];
    assert_eq!(FilterHash::of(one), FilterHash::of(other));
    let mut world = World::new(Version(6));
    world.backfill();
    world.change("ann", one, true, None);
    world.change("ann", other, true, None);
    world.change("ann", one, false, None);
    world.settle();
    assert!(world.with_members(one).is_empty());
    assert_eq!(
        world.member_partitions(other),
        Some(vec![partition_of("ann", PARTITIONS)])
    );
}

#[test]
fn the_memberships_of_one_user_fill_several_pages_and_leave_none() {
    let mut world = World::new(Version(6));
    let chats = Vec::from_iter((0..24).map(|it| format!("{:02}{}", it * 7 % 24, "x".repeat(600))));
    let pages = |world: &World| {
        world.0[home("ann")]
            .checkpoint
            .keys()
            .filter(|it| it[0] == table::MEMBERSHIP_PAGE)
            .count()
    };
    let mut model = BTreeSet::new();
    for is_member in [true, false] {
        for chat in &chats {
            world.change("ann", chat, is_member, None);
            if !model.remove(chat) {
                model.insert(chat.clone());
            }
            let found = world.0[home("ann")]
                .state
                .memberships()
                .of_user("ann", chat, usize::MAX);
            assert!(
                found
                    .iter()
                    .map(|it| it.filter.as_str())
                    .eq(model.iter().filter(|it| *it > chat))
            );
        }
        assert!(if is_member {
            pages(&world) >= 4
        } else {
            pages(&world) == 0
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Joins race with the removals that leaves have put into the outbox.
    #[test]
    fn a_confirmed_member_is_always_in_the_set_and_the_set_ends_up_empty(steps in prop::collection::vec((0..5_u8, 0..4_usize), 0..30)) {
        const USERS: [&str; 4] = ["ann", "bob", "cy", "dan"];
        let (mut world, mut begun) = (World::new(Version(6)), Vec::new());
        world.backfill();
        for (step, pick) in steps {
            match step {
                0 => begun.push(world.begin_join(USERS[pick], "a")),
                1 if !begun.is_empty() => {
                    let Join(user, chat, registered) = begun.remove(pick % begun.len());
                    world.change(user, chat, true, Some(registered));
                }
                2 => world.change(USERS[pick], "a", false, None),
                3 => world.deliver(pick % 2),
                _ => world.confirm(pick % 2),
            }
            let known = world.member_partitions("a").unwrap();
            for partition in world.with_members("a") {
                let is_confirmed = world.0[usize::from(partition.0)].state.memberships().unconfirmed_users().len() == 0;
                prop_assert!(known.contains(&partition) || !is_confirmed);
            }
        }
        for Join(user, chat, registered) in begun {
            world.change(user, chat, true, Some(registered));
        }
        USERS.iter().for_each(|user| world.change(user, "a", false, None));
        world.settle();
        prop_assert_eq!(world.member_partitions("a"), Some(Vec::new()));
    }
}
