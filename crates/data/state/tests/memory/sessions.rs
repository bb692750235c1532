//! Measures the memory of an offline session with one subscription and no message in flight. A cluster may have millions.

use magpie_codec::{QoS, SubscriptionOptions, Text, TopicFilter, TopicName};
use magpie_state::partition::PartitionCommand;
use magpie_state::{
    ClientId, Epoch, PartitionId, Position, Record, StateMachine as _, StoredSubscription,
};

use crate::counting::measure;
use crate::replica::{Replica, STREAM};

const SESSIONS: u32 = 100_000;
/// Far below the 1 KiB that a node may have resident for one, replicas of the row not counted.
const BYTES_MAX: usize = 640;

fn sleep_all(filter_of: impl Fn(u32) -> String) -> Replica {
    let mut phones = Replica::new();
    let client = |n| ClientId(Text::try_from(format!("phone-{n:010}-a7f3")).unwrap());
    for first in (0..SESSIONS).step_by(10_000) {
        let batch = first..first + 10_000;
        let epochs = phones.index + 1;
        phones.append(batch.clone().map(|n| Record::Attach {
            client: client(n),
            clean_start: false,
            session_expiry_s: 86_400,
            will: None,
            owner: None,
            replaces_foreign: false,
            replaces: None,
        }));
        let epoch = |n| Epoch::at(epochs, n - first);
        phones.append(batch.clone().map(|n| Record::Subscribe {
            client: client(n),
            epoch: epoch(n),
            subscriptions: vec![StoredSubscription {
                filter: TopicFilter::try_from(filter_of(n)).unwrap(),
                options: SubscriptionOptions {
                    qos: QoS::AtLeastOnce,
                    ..SubscriptionOptions::default()
                },
                id: None,
                since: vec![(PartitionId(3), Position::end_of(7))],
                basis: magpie_state::Basis::Own,
            }],
        }));
        phones.append(std::iter::once(Record::Progress {
            floors: (0..8)
                .map(|of| (PartitionId(of), Position::end_of(9)))
                .collect(),
            laggards: Vec::new(),
            joined: batch.map(|n| (client(n), epoch(n))).collect(),
        }));
    }
    phones.apply(&PartitionCommand::EndStream { stream: STREAM });
    phones.state.take_changed();
    phones
}

fn bytes_each(name: &str, filter_of: impl Fn(u32) -> String) -> usize {
    let (phones, allocated) = measure(|| sleep_all(filter_of));
    let each = allocated as usize / SESSIONS as usize;
    println!("{name}: {each} bytes for each of {SESSIONS} sessions");
    // The ceiling of memory relies on this estimate.
    let estimate = phones.state.memory().total() as usize / SESSIONS as usize;
    assert!(
        (each..each * 3 / 2).contains(&estimate),
        "{each} are estimated as {estimate}"
    );
    assert_eq!(phones.state.sessions().count(), SESSIONS as usize);
    let topic = TopicName::try_from("chat/u/0000000007/inbox").unwrap();
    assert!(phones.state.sessions().queues(&topic));
    each
}

#[test]
fn a_sleeping_session_is_small() {
    let own = bytes_each("an inbox of its own", |n| format!("chat/u/{n:010}/inbox"));
    let group = bytes_each("one group", |_| "chat/u/0000000007/inbox".to_owned());
    assert!(own < BYTES_MAX && group < BYTES_MAX, "{own}, {group}");
}
