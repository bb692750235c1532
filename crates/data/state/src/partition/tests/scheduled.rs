//! The table of scheduled messages.

use super::*;
use crate::{Condition, Erasure, Permit, ScheduleLimits, ScheduleRecord, ScheduleSize};

const LIMITS: ScheduleLimits = ScheduleLimits {
    all: ScheduleSize {
        messages: 5,
        bytes: 1000,
    },
    user: ScheduleSize {
        messages: 2,
        bytes: 200,
    },
};

pub(super) fn add(
    to: &'static str,
    user: Option<&'static str>,
    due_ms: u64,
    bytes: usize,
) -> Record {
    let mut publish = message(to, "phone", Epoch(1));
    let message = Arc::make_mut(&mut publish.message);
    (message.sender, message.payload) = (user.map(Text::from_static), vec![0; bytes].into());
    ScheduleRecord::Add {
        due_ms,
        permit: Permit::Client,
        limits: LIMITS,
        publish,
    }
    .into()
}

pub(super) fn waiting(replica: &Replica) -> Vec<u64> {
    replica
        .reloaded()
        .schedule()
        .after(Default::default())
        .map(|it| it.1.due_ms)
        .collect()
}

#[test]
fn a_message_is_published_or_cancelled_once() {
    let mut replica = Replica::of_version(Version(5));
    replica.send(
        A1,
        &[
            add("a", None, 30, 1),
            add("a", None, 10, 1),
            add("a", None, 20, 1),
        ],
    );
    assert_eq!(waiting(&replica), [10, 20, 30]);
    let [first, second] = [0, 1].map(|it| Position::at(replica.index, it));
    let publish = |at| {
        Record::Publish(Publish {
            condition: Some(Condition::Scheduled(at)),
            ..message("a", "phone", Epoch(1))
        })
    };
    let cancel = |at| Record::from(ScheduleRecord::Cancel(at));
    let fence = Record::Fence {
        client: client("phone"),
        epoch: Epoch(2),
        against: A1,
    };
    let outcome = replica.send(
        B1,
        &[
            fence,
            publish(first),
            publish(first),
            cancel(first),
            cancel(second),
            publish(second),
        ],
    );
    assert_eq!((outcome.duplicates, outcome.refused), (vec![2, 5], vec![3]));
    assert_eq!(waiting(&replica), [20]);
}

#[test]
fn limits_count_what_is_waiting() {
    use Rejection::{ScheduleFull, UserScheduleFull};
    let mut replica = Replica::of_version(Version(5));
    let (ann, ben) = (Some("ann"), Some("ben"));
    let records = [
        (ann, 1),
        (ann, 1),
        (ann, 1),
        (ben, 200),
        (None, 1000),
        (ben, 1),
        (None, 1),
        (None, 1),
        (None, 1),
    ]
    .map(|(user, bytes)| add("a", user, 1, bytes));
    assert_eq!(
        replica.send(A1, &records).rejected,
        [
            (2, UserScheduleFull),
            (3, UserScheduleFull),
            (4, ScheduleFull),
            (8, ScheduleFull)
        ]
    );
    let outcome = replica.send(
        A1,
        &[
            ScheduleRecord::CancelUser(Text::from_static("ann")).into(),
            add("a", ann, 1, 1),
            add("a", ann, 1, 1),
        ],
    );
    assert_eq!(outcome.rejected, []);
}

#[test]
fn erasures_remove_the_messages_that_they_name() {
    let mut replica = Replica::of_version(Version(5));
    replica.send(
        A1,
        &[
            add("a", None, 1, 1),
            add("b", None, 2, 1),
            add("c", Some("ann"), 3, 1),
            add("c", None, 4, 1),
        ],
    );
    let first = Position::at(replica.index, 0);
    for (erasure, left) in [
        (Erasure::Message(topic("b"), first), &[1, 2, 3, 4][..]),
        (Erasure::Sender(Text::default()), &[1, 2, 3, 4]),
        (Erasure::Message(topic("a"), first), &[2, 3, 4]),
        (Erasure::Topic(topic("b")), &[3, 4]),
        (Erasure::Sender(Text::from_static("ann")), &[4]),
    ] {
        replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
        assert_eq!(waiting(&replica), left);
    }
}

#[test]
fn a_message_keeps_its_certificates_and_they_count_towards_the_limits() {
    let certified = |count: usize| {
        Record::from(ScheduleRecord::AddCertified {
            due_ms: 10,
            permit: Permit::Client,
            limits: LIMITS,
            publish: message("a", "pump", Epoch(1)),
            certificates: vec![7; 32 * count].into(),
        })
    };
    let mut replica = Replica::of_version(Version::SCHEDULED_CERTIFICATES);
    replica.send(A1, &[certified(2), certified(32)]);
    let reloaded = replica.reloaded();
    let stored = Vec::from_iter(reloaded.schedule().after(Default::default()));
    let [(_, stored)] = stored[..] else {
        panic!("only the small one fits: {stored:?}");
    };
    assert_eq!(*stored.certificates, [7; 64]);
    assert_eq!(stored.permit, Permit::Client);
    assert_eq!(stored.publish().message.topic.as_str(), "a");
}
