//! The readers for which a publish record is in the log, and how its flags say so.

use magpie_codec::QoS;

use super::encoding::PUBLISH;
use super::publish::{QOS_MASK, RETAIN_ONLY};

/// This value of the QoS bits, which MQTT does not have, stands for [`Reach::ArchiveOnly`].
const ARCHIVE_ONLY: u8 = 3;

/// The readers for which a publish record is in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Subscribers receive the message from the log, and so do history and sinks.
    Subscribers,
    /// The record only stores the topic's retained message. Subscribers receive the message through
    /// the direct class.
    RetainedOnly,
    /// The record is the copy of a QoS 0 message for history and sinks. Subscribers receive the
    /// message through the direct class, and its RETAIN flag changes no retained message.
    ArchiveOnly,
}

impl Reach {
    /// Whether sessions may queue a message of this QoS.
    pub(crate) fn is_queueable(self, qos: QoS) -> bool {
        self == Self::Subscribers && qos > QoS::AtMostOnce
    }

    /// Reads the QoS and the reach from the first flags of a record.
    pub(super) const fn of_flags(flags: u8) -> (QoS, Self) {
        match QoS::from_u8(flags & QOS_MASK) {
            None => (QoS::AtMostOnce, Self::ArchiveOnly),
            Some(qos) if flags & RETAIN_ONLY != 0 => (qos, Self::RetainedOnly),
            Some(qos) => (qos, Self::Subscribers),
        }
    }

    pub(super) const fn to_flags(self, qos: QoS) -> u8 {
        match self {
            Self::Subscribers => qos as u8,
            Self::RetainedOnly => qos as u8 | RETAIN_ONLY,
            Self::ArchiveOnly => ARCHIVE_ONLY,
        }
    }
}

/// Whether the bytes of a record are those of a publish for the [archive](Reach::ArchiveOnly).
pub(crate) fn is_archive_only(record: &[u8]) -> bool {
    matches!(record, [PUBLISH, flags, ..] if flags & QOS_MASK == ARCHIVE_ONLY)
}
