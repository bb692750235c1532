//! The records of clients with certificates.

use magpie_access::KeyHash;

use super::*;
use crate::{Archived, Condition, Permit};

#[test]
fn a_will_takes_its_clients_key_into_the_outbox() {
    let key = KeyHash([7; 32]);
    let mut replica = Replica::configured();
    let will = StoredWill {
        permit: Some(Permit::Client),
        client_key: Some(key),
        ..will(b"w", 1)
    };
    replica.connect(A1, "pump", true, 60, Some(will));
    assert_eq!(replica.state.version(), Version::KEY_BANS);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.pass_s(3);
    let mut records = replica.state.outbox().iter().next().unwrap().records;
    assert_eq!(Archived::of_record(&records).unwrap().topic, b"gone");
    let condition = Publish::decode(&mut records).unwrap().condition;
    assert_eq!(
        condition,
        Some(Condition::Permitted(Permit::Client, Some(key)))
    );
}

#[test]
fn a_device_resumes_only_its_own_session_and_replaces_any_other() {
    for owner in [None, Some("eve"), Some("pump")] {
        for is_online in [false, true] {
            check_replacement(owner, is_online);
        }
    }
}

/// The session of `owner` fills the limit, which must not lock out the device either.
fn check_replacement(owner: Option<&'static str>, is_online: bool) {
    let mut replica = Replica::configured();
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        sessions_max: 1,
        ..PartitionLimits::default()
    }));
    let first = replica.try_connect_as(A1, "pump", true, 60, None, owner);
    let first = first.unwrap().epoch;
    if !is_online {
        replica.apply(&PartitionCommand::EndStream { stream: A1 });
    }
    let record = Record::Attach {
        client: client("pump"),
        clean_start: false,
        session_expiry_s: 60,
        will: None,
        owner: Some(Text::from_static("pump")),
        replaces_foreign: true,
        replaces: None,
    };
    assert_eq!(record.version(), Version::SESSION_REPLACEMENT);
    let attached = replica.send(B1, &[record]).attached.remove(0);
    let is_own = owner == Some("pump");
    assert_eq!(attached.session_present, is_own);
    assert_eq!(replica.session("pump").unwrap().session == first, is_own);
    let superseded = attached.superseded.map(|it| it.epoch);
    assert_eq!(superseded, is_online.then_some(first));
    let sessions = replica.state.sessions();
    assert_eq!(["eve", "pump"].map(|it| sessions.owned_count(it)), [0, 1]);
    let again = replica.try_connect_as(B1, "pump", true, 60, None, Some("eve"));
    assert_eq!(again, None);
}
