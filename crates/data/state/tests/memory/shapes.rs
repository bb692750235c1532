//! Fills each table with rows of a random shape. A replica that loads those rows must not allocate
//! more than it estimates.

use std::ops::Range;
use std::sync::Arc;

use magpie_codec::{
    Message, MessageProperties, PacketId, QoS, SubscriptionOptions, Text, TopicFilter, TopicName,
    Will,
};
use magpie_state::control::{
    ControlCommand, ControlState, Member, MemberState, RouteChange, Settings,
};
use magpie_state::partition::{
    Assignment, GroupAssignments, OrderedAssignments, PartitionCommand, ShareGroup,
    TopicAssignments,
};
use magpie_state::{
    Basis, ClientId, ClusterId, Dedup, Epoch, Extensions, MembershipChange, MembershipLimits,
    MembershipOptions, MembershipStart, PartitionId, Permit, Position, Publish, PublishKey, Reach,
    Record, ScheduleLimits, ScheduleRecord, ScheduleSize, ShareSession, StateMachine,
    StoredSubscription, StoredWill, TopicMembershipRecord, Version, VisibleHistory, partitions_of,
};
use proptest::prelude::*;

use crate::counting::measure;
use crate::replica::{PARTITIONS, Replica, STREAM};

/// The memory that does not grow with the rows: the last pages of tables, which are partly empty,
/// and the names of the heaviest users of idempotency keys.
const CONSTANT_BYTES: u64 = 320 << 10;
/// The most rows of a table, and about the most bytes of their names and payloads.
const ROWS: Range<usize> = 2000..6000;
const TEXT_BYTES_MAX: usize = 2 << 20;

/// The dimensions that a client can choose.
#[derive(Debug, Clone, Copy)]
struct Shape {
    rows: usize,
    /// The rows of one client, user or share group.
    rows_each: usize,
    /// The length of client ids and user names.
    name_bytes: usize,
    levels: usize,
    level_bytes: usize,
    /// Whether the levels of different rows have different texts.
    has_distinct_levels: bool,
    has_wildcard: bool,
    payload_bytes: usize,
    /// Whether a session is connected, and a message expires.
    is_transient: bool,
}

fn shape() -> impl Strategy<Value = Shape> {
    let size = |small: usize, large: usize| prop_oneof![Just(1), 1..=small, 1..=large];
    let sizes = (
        size(4, 200),
        size(30, 500),
        size(5, 120),
        size(40, 500),
        size(50, 5000),
    );
    (ROWS, sizes, any::<[bool; 3]>()).prop_map(|(rows, sizes, flags)| {
        let (rows_each, name_bytes, levels, level_bytes, payload_bytes) = sizes;
        let row_bytes = name_bytes + levels * (level_bytes + 20) + payload_bytes;
        Shape {
            rows: rows.min(TEXT_BYTES_MAX / row_bytes),
            rows_each,
            name_bytes,
            levels,
            level_bytes,
            has_distinct_levels: flags[0],
            has_wildcard: flags[1],
            payload_bytes,
            is_transient: flags[2],
        }
    })
}

impl Shape {
    /// The numbers of the clients, users or groups.
    const fn holders(self) -> Range<usize> {
        0..self.rows.div_ceil(self.rows_each)
    }

    const fn rows_of(self, holder: usize) -> Range<usize> {
        holder * self.rows_each..(holder + 1) * self.rows_each
    }

    fn name(self, holder: usize) -> Text {
        format!("{holder:0width$}", width = self.name_bytes)
            .try_into()
            .unwrap()
    }

    fn path(self, row: usize) -> String {
        let level = |level| {
            let is_distinct = level == 0 || self.has_distinct_levels;
            let number = usize::from(is_distinct) * (row * self.levels + level);
            format!("{number:0width$x}", width = self.level_bytes)
        };
        Vec::from_iter((0..self.levels).map(level)).join("/")
    }

    fn topic(self, row: usize) -> TopicName {
        self.path(row).try_into().unwrap()
    }

    fn filter(self, prefix: &str, row: usize) -> TopicFilter {
        let wildcard = if self.has_wildcard { "/#" } else { "" };
        format!("{prefix}{}{wildcard}", self.path(row))
            .try_into()
            .unwrap()
    }

    fn publish(self, row: usize) -> Publish {
        let name = self.name(row / self.rows_each);
        let properties = MessageProperties {
            expiry_interval_s: Some(60),
            ..MessageProperties::default()
        };
        Publish {
            client: ClientId(name.clone()),
            epoch: Epoch(1),
            qos: QoS::AtLeastOnce,
            retain: false,
            reach: Reach::Subscribers,
            published_ms: 1,
            dedup: None,
            key: None,
            owner: None,
            message: Arc::new(Message {
                topic: self.topic(row),
                payload: vec![0; self.payload_bytes].into(),
                properties: self.is_transient.then(|| Box::new(properties)),
                stamp: None,
                sender: Some(name),
            }),
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions::NONE,
        }
    }

    fn attach(self, holder: usize, will: Option<Box<StoredWill>>) -> Record {
        Record::Attach {
            client: ClientId(self.name(holder)),
            clean_start: false,
            session_expiry_s: 3600,
            will,
            owner: Some(self.name(holder)),
            replaces_foreign: false,
            replaces: None,
        }
    }

    fn join(self, filter: TopicFilter, member: usize, in_order: bool) -> Record {
        let session = ShareSession {
            client: ClientId(self.name(member)),
            session: Epoch(1),
            epoch: Epoch(1),
        };
        Record::JoinShare {
            filter,
            member: member as u64,
            qos: QoS::AtLeastOnce,
            session: Some(session),
            in_order,
        }
    }

    fn disconnect(self, replica: &mut Replica) {
        if !self.is_transient {
            replica.apply(&PartitionCommand::EndStream { stream: STREAM });
        }
    }
}

fn since(filter: &TopicFilter) -> Vec<(PartitionId, Position)> {
    Vec::from_iter(partitions_of(filter, PARTITIONS).map(|it| (it, Position::end_of(1))))
}

fn subscriptions(shape: Shape, replica: &mut Replica) {
    for holder in shape.holders() {
        let epoch = Epoch(replica.append([shape.attach(holder, None)]).0);
        let filters = shape.rows_of(holder).map(|row| shape.filter("", row));
        let subscriptions = filters.map(|filter| StoredSubscription {
            since: since(&filter),
            filter,
            options: SubscriptionOptions {
                qos: QoS::AtLeastOnce,
                ..SubscriptionOptions::default()
            },
            id: None,
            basis: Basis::Own,
        });
        replica.append([Record::Subscribe {
            client: ClientId(shape.name(holder)),
            epoch,
            subscriptions: subscriptions.collect(),
        }]);
    }
    shape.disconnect(replica);
}

fn wills(shape: Shape, replica: &mut Replica) {
    replica.append((0..shape.rows).map(|row| {
        let will = StoredWill {
            certificates: None,
            will: Will {
                topic: shape.topic(row),
                payload: vec![0; shape.payload_bytes].into(),
                qos: QoS::AtLeastOnce,
                retain: false,
                delay_interval_s: if shape.has_wildcard { 60 } else { 0 },
                properties: None,
            },
            publish_ms: 0,
            permit: None,
            client_key: None,
            is_exempt: false,
        };
        shape.attach(row, Some(Box::new(will)))
    }));
    shape.disconnect(replica);
}

fn retained(shape: Shape, replica: &mut Replica) {
    replica.append((0..shape.rows).map(|row| {
        Record::Publish(Publish {
            retain: true,
            ..shape.publish(row)
        })
    }));
}

fn scheduled(shape: Shape, replica: &mut Replica) {
    let all = ScheduleSize {
        messages: u64::MAX,
        bytes: u64::MAX,
    };
    replica.append((0..shape.rows).map(|row| {
        Record::from(ScheduleRecord::Add {
            due_ms: 9,
            permit: Permit::Client,
            limits: ScheduleLimits { all, user: all },
            publish: shape.publish(row),
        })
    }));
}

fn idempotency_keys(shape: Shape, replica: &mut Replica) {
    replica.append((0..shape.rows).map(|row| {
        let mut publish = shape.publish(row);
        let key = PublishKey::new(&publish.client, &row.to_string(), false, &publish.message);
        publish.key = Some(key);
        Record::Publish(publish)
    }));
}

fn packet_ids(shape: Shape, replica: &mut Replica) {
    replica.append((0..shape.rows).map(|row| {
        let dedup = Dedup {
            session: Epoch(1),
            packet_id: PacketId::new(row as u16 + 1).unwrap(),
        };
        Record::Publish(Publish {
            qos: QoS::ExactlyOnce,
            dedup: Some(dedup),
            ..shape.publish(row)
        })
    }));
}

fn memberships(shape: Shape, replica: &mut Replica) {
    // Their filters have at most 512 bytes.
    let shape = Shape {
        levels: shape.levels.min(10),
        level_bytes: shape.level_bytes.min(40),
        ..shape
    };
    let based_on = replica.index;
    replica.append((0..shape.rows).map(|row| {
        let filter = shape.filter("", row);
        Record::TopicMembership(Box::new(TopicMembershipRecord::Change {
            start: MembershipStart {
                at_ms: 5,
                since: since(&filter).into(),
            },
            change: MembershipChange {
                user: shape.name(row / shape.rows_each),
                filter,
                options: Some(MembershipOptions {
                    qos: QoS::AtLeastOnce,
                    may_publish: true,
                    history: VisibleHistory::Joined,
                    receipts: false,
                }),
            },
            based_on,
            registered: None,
            limits: MembershipLimits {
                user_max: u64::MAX,
                partition_max: u64::MAX,
            },
        }))
    }));
}

fn share_members(shape: Shape, replica: &mut Replica) {
    let filter = |row| shape.filter("$share/g/", row / shape.rows_each);
    replica.append((0..shape.rows).map(|row| shape.join(filter(row), row, false)));
    shape.disconnect(replica);
}

/// Each group has one member, to which each log entry assigns one message, or all of them.
fn assign(shape: Shape, replica: &mut Replica, in_order: bool) {
    let filter = |holder| format!("$share/{holder}/#").try_into().unwrap();
    replica.append(
        shape
            .holders()
            .map(|it| shape.join(filter(it), it, in_order)),
    );
    let first = Position::end_of(replica.index).0 + 1;
    let batch = if shape.has_wildcard {
        1
    } else {
        shape.rows_each
    };
    let groups = Vec::from_iter(replica.state.share_groups().iter().map(ShareGroup::id));
    for (holder, id) in groups.into_iter().enumerate() {
        for rows in Vec::from_iter(shape.rows_of(holder)).chunks(batch) {
            let group = replica.state.share_groups().get(id).unwrap();
            let member = group.members().next().unwrap().id();
            let position = |row: &usize| Position(first + *row as u64);
            let upto = position(rows.last().unwrap());
            let qos = QoS::AtLeastOnce;
            let command = if in_order {
                let topics = rows.iter().map(|row| TopicAssignments {
                    topic: shape.topic(*row),
                    member,
                    messages: vec![(position(row), qos)],
                    behind: None,
                });
                let assignments = vec![OrderedAssignments {
                    group: id,
                    round: group.round(),
                    upto,
                    topics: topics.collect(),
                }];
                PartitionCommand::AssignInOrder { assignments }
            } else {
                let all = rows.iter().map(|row| Assignment {
                    position: position(row),
                    member,
                    qos,
                });
                let assignments = vec![GroupAssignments {
                    group: id,
                    upto,
                    assignments: all.collect(),
                }];
                PartitionCommand::Assign { assignments }
            };
            replica.apply(&command);
        }
    }
    assert!(replica.state.share_groups().open_count() >= shape.rows as u64);
    shape.disconnect(replica);
}

fn assignments(shape: Shape, replica: &mut Replica) {
    assign(shape, replica, false);
}

fn ordered_assignments(shape: Shape, replica: &mut Replica) {
    assign(shape, replica, true);
}

fn check<M: StateMachine>(state: &M, estimate: impl Fn(&M) -> u64) -> Result<(), TestCaseError> {
    let rows = state.rows();
    let load = |state: &mut M| rows.iter().try_for_each(|row| state.load(row.clone()));
    let (loaded, allocated) = measure(|| M::load_with(load).unwrap());
    let estimated = estimate(&loaded);
    prop_assert_eq!(estimated, estimate(state));
    prop_assert!(
        allocated <= estimated + CONSTANT_BYTES,
        "{allocated} bytes are estimated as {estimated}"
    );
    Ok(())
}

fn check_partition(shape: Shape, fill: fn(Shape, &mut Replica)) -> Result<(), TestCaseError> {
    let mut replica = Replica::new();
    fill(shape, &mut replica);
    check(&replica.state, |it| it.memory().total())
}

macro_rules! tables {
    ($($fill:ident),+) => {
        mod the_estimate_covers {
            use super::*;

            proptest! {
                #![proptest_config(config())]
                $(
                    #[test]
                    fn $fill(shape in shape()) {
                        check_partition(shape, super::$fill)?;
                    }
                )+
            }
        }
    };
}

tables!(
    subscriptions,
    wills,
    retained,
    scheduled,
    idempotency_keys,
    packet_ids,
    memberships,
    share_members,
    assignments,
    ordered_assignments
);

/// A case is slow, so there are few unless `PROPTEST_CASES` asks for more.
fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 4,
        max_shrink_iters: 64,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn the_estimate_covers_routes(shape in shape()) {
        let mut state = ControlState::default();
        let member = Member {
            id: STREAM.node,
            incarnation: STREAM.incarnation,
            name: "node".to_owned(),
            cluster_addr: String::new(),
            http_addr: String::new(),
            mqtt_addr: String::new(),
            state: MemberState::Up,
        };
        let form = ControlCommand::Form {
            cluster: ClusterId(1),
            settings: Settings::default(),
            members: vec![member],
            version: Version::NEWEST,
        };
        state.apply(1, &form.encode());
        let changes = (0..shape.rows).map(|row| {
            let filter = if shape.is_transient {
                shape.filter(&format!("$share/{row}/"), row / shape.rows_each)
            } else {
                shape.filter("", row)
            };
            RouteChange { filter, members: 1 }
        });
        let routes = ControlCommand::Routes {
            node: STREAM.node,
            incarnation: STREAM.incarnation,
            changes: changes.collect(),
        };
        state.apply(2, &routes.encode());
        prop_assert!(state.memory() > shape.rows as u64);
        check(&state, ControlState::memory)?;
    }
}
