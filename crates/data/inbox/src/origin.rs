//! The source of a delivery, and its encoding in a [`Token`] and in a stored session.

use magpie_codec::{PacketId, QoS};
use magpie_session::Token;
use magpie_state::{Inflight, JoinId, PartitionId, Position, REPLAYED, Stage};

/// Flags in a stored partition number, far above all real ones. They are part of the data format.
const RETAINED: u16 = 0x8000;
const PARITY: u16 = 0x2000;
const NOWHERE: u16 = magpie_state::NOWHERE.0;

/// Where a delivery comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Origin {
    /// The log of a partition.
    Log(PartitionId, Position),
    /// A retained message, which was published at this position.
    Retained(PartitionId, Position),
    /// History, in a step of this [parity](magpie_state::StoredReplays::parity).
    Replayed(PartitionId, Position, bool),
    /// An assignment of a share group.
    Shared(AssignmentId),
    /// The direct class. The message cannot be read again.
    Nowhere,
}

/// Identifies an assignment across the cluster: the partition, the share group member, and the position of the message.
pub type AssignmentId = (PartitionId, JoinId, Position);

/// At most one position per partition.
pub type Positions = Vec<(PartitionId, Position)>;

/// Lists a position, unless its partition has a later one.
pub fn raise_position(positions: &mut Positions, (partition, position): (PartitionId, Position)) {
    match positions.iter_mut().find(|(of, _)| *of == partition) {
        Some((_, known)) => *known = position.max(*known),
        None => positions.push((partition, position)),
    }
}

/// Returns the start of the log for a partition that is not listed.
pub(crate) fn position_in(
    positions: &[(PartitionId, Position)],
    partition: PartitionId,
) -> Position {
    let listed = positions.iter().find(|(of, _)| *of == partition);
    listed.map_or(Position::START, |(_, position)| *position)
}

impl Origin {
    /// The origin of a stored inflight message.
    pub(crate) fn of(inflight: &Inflight) -> Self {
        let (partition, position) = (inflight.partition, inflight.position);
        match inflight.share {
            Some(join_id) => Self::Shared((partition, join_id, position)),
            None => Self::at(partition, position),
        }
    }

    /// The reverse of [`of`](Self::of).
    pub(crate) const fn stored(self, packet_id: PacketId, qos: QoS, stage: Stage) -> Inflight {
        let (partition, position) = self.place();
        Inflight {
            packet_id,
            partition,
            position,
            qos,
            stage,
            share: self.join_id(),
            copy: 0,
        }
    }

    /// Where its message was published.
    #[inline]
    pub const fn in_log(self) -> Option<(PartitionId, Position)> {
        match self {
            // A notice of a gap was never published.
            Self::Replayed(_, position, _) if position.index() == 0 => None,
            Self::Log(partition, position)
            | Self::Replayed(partition, position, _)
            | Self::Retained(partition, position)
            | Self::Shared((partition, _, position)) => Some((partition, position)),
            Self::Nowhere => None,
        }
    }

    /// The token of a message of the direct class. It has no position, so that field carries the
    /// time that a [`Qos0Cut`](crate::Qos0Cut) needs: that of a QoS 0 message, and otherwise 0.
    #[inline]
    #[must_use]
    pub fn direct_token(qos0_ms: u64) -> Token {
        Token {
            position: qos0_ms,
            ..Self::Nowhere.into()
        }
    }

    /// The reverse of [`place`](Self::place), for all origins but `Shared`.
    pub(crate) const fn at(partition: PartitionId, position: Position) -> Self {
        match partition.0 {
            ..REPLAYED => Self::Log(partition, position),
            NOWHERE => Self::Nowhere,
            number if number & RETAINED != 0 => {
                Self::Retained(PartitionId(number & !RETAINED), position)
            }
            number => Self::Replayed(
                PartitionId(number & !(REPLAYED | PARITY)),
                position,
                number & PARITY != 0,
            ),
        }
    }

    /// The stored partition number and position. The [`join_id`](Self::join_id) is stored separately.
    pub(crate) const fn place(self) -> (PartitionId, Position) {
        match self {
            Self::Log(partition, position) | Self::Shared((partition, _, position)) => {
                (partition, position)
            }
            Self::Retained(partition, position) => (PartitionId(partition.0 | RETAINED), position),
            Self::Replayed(partition, position, parity) => {
                let mark = if parity { REPLAYED | PARITY } else { REPLAYED };
                (PartitionId(partition.0 | mark), position)
            }
            Self::Nowhere => (PartitionId(NOWHERE), Position::START),
        }
    }

    pub(crate) const fn join_id(self) -> Option<JoinId> {
        match self {
            Self::Shared((_, join_id, _)) => Some(join_id),
            _ => None,
        }
    }
}

impl From<Token> for Origin {
    #[inline]
    fn from(token: Token) -> Self {
        let (partition, position) = (PartitionId(token.partition), Position(token.position));
        match token.join_id {
            0 => Self::at(partition, position),
            join_id => Self::Shared((partition, JoinId(Position(join_id)), position)),
        }
    }
}

impl From<Origin> for Token {
    #[inline]
    fn from(origin: Origin) -> Self {
        let (partition, position) = origin.place();
        Self {
            partition: partition.0,
            position: position.0,
            // A real id is never 0, because log indexes begin at 1.
            join_id: origin.join_id().map_or(0, |join_id| join_id.0.0),
            copy: 0,
        }
    }
}
