//! A partition in the newest format, with the weights of this release.

use bytes::BytesMut;
use magpie_state::partition::{
    Append, AppendAnswer, MemoryWeights, PartitionAnswer, PartitionCommand, PartitionLimits,
    PartitionState,
};
use magpie_state::{
    Incarnation, NodeId, NodeIncarnation, PartitionId, Position, Record, StateMachine as _, Version,
};

pub(crate) const PARTITIONS: u16 = 8;
pub(crate) const STREAM: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: Incarnation {
        counter: 1,
        nonce: 1,
    },
};

#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) state: PartitionState,
    pub(crate) index: u64,
    seq: u64,
}

impl Replica {
    pub(crate) fn new() -> Self {
        let mut replica = Self::default();
        replica.apply(&PartitionCommand::Configure {
            partition: PartitionId(0),
            partitions: PARTITIONS,
        });
        replica.apply(&PartitionCommand::RaiseVersion {
            to: Version::NEWEST,
        });
        replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
            weights: MemoryWeights::CURRENT,
            ..PartitionLimits::default()
        }));
        replica
    }

    pub(crate) fn apply(&mut self, command: &PartitionCommand) -> PartitionAnswer {
        self.index += 1;
        self.state.apply(self.index, &command.encode())
    }

    /// Applies one batch, of which no record may be rejected. Returns the position of the first record.
    pub(crate) fn append(&mut self, records: impl IntoIterator<Item = Record>) -> Position {
        let mut bytes = BytesMut::new();
        let count = records.into_iter().map(|it| it.encode(&mut bytes)).count();
        self.seq += 1;
        let answer = self.apply(&PartitionCommand::Append(Append {
            stream: STREAM,
            seq: self.seq,
            has_control: true,
            count: count as u32,
            records: bytes.freeze(),
        }));
        let PartitionAnswer::Append(AppendAnswer::Accepted(outcome)) = answer else {
            panic!("{answer:?}");
        };
        assert_eq!(outcome.rejected.first(), None);
        Position::at(self.index, 0)
    }
}
