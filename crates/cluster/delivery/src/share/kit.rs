//! A partition's state with share groups, for tests without a cluster.

use bytes::BytesMut;
use magpie_codec::QoS;
use magpie_state::partition::{Append, PartitionCommand, PartitionState, ShareGroups};
use magpie_state::{
    ClientId, Epoch, NodeIncarnation, Record, ShareSession, StateMachine as _, Version,
};

pub(super) struct Replica {
    pub(super) state: PartitionState,
    index: u64,
    seq: u64,
}

impl Replica {
    pub(super) fn new() -> Self {
        let mut replica = Self {
            state: PartitionState::default(),
            index: 0,
            seq: 0,
        };
        replica.apply(&PartitionCommand::RaiseVersion {
            to: Version::NEWEST,
        });
        replica
    }

    pub(super) const fn groups(&self) -> &ShareGroups {
        self.state.share_groups()
    }

    pub(super) fn apply(&mut self, command: &PartitionCommand) {
        self.index += 1;
        self.state.apply(self.index, &command.encode());
    }

    pub(super) fn send(&mut self, records: impl IntoIterator<Item = Record>) {
        let mut bytes = BytesMut::new();
        let count = records.into_iter().map(|it| it.encode(&mut bytes)).count();
        self.seq += 1;
        self.apply(&PartitionCommand::Append(Append {
            stream: NodeIncarnation::default(),
            seq: self.seq,
            has_control: true,
            count: count as u32,
            records: bytes.freeze(),
        }));
    }
}

/// The persistent session of a connection, whose client id is the connection's number.
fn session(member: u64) -> ShareSession {
    ShareSession {
        client: ClientId(member.to_string().try_into().expect("valid")),
        session: Epoch(1),
        epoch: Epoch(1),
    }
}

pub(super) fn join(member: u64, filter: &str, is_persistent: bool, in_order: bool) -> Record {
    Record::JoinShare {
        filter: filter.try_into().expect("valid"),
        member,
        qos: QoS::AtLeastOnce,
        session: is_persistent.then(|| session(member)),
        in_order,
    }
}

pub(super) fn leave(member: u64, filter: &str, is_persistent: bool) -> Record {
    Record::LeaveShare {
        filter: filter.try_into().expect("valid"),
        member,
        session: is_persistent.then(|| session(member)),
        sent: None,
    }
}

pub(super) const fn detach(member: u64) -> Record {
    Record::DetachShare { member, sent: None }
}
