//! Sets of QoS levels and RETAIN flags: the conditions of an ACL rule, and the result of an ACL check.

use std::ops::{BitAnd, BitOr, Sub};

use magpie_codec::QoS;

/// A set of pairs of QoS and RETAIN flag. A subscription has no RETAIN flag and counts as not retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Modes(u8);

impl Modes {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// Every QoS, retained or not.
    pub const ALL: Self = Self(0b111_111);

    /// This QoS, retained or not.
    pub const fn with_qos(qos: QoS) -> Self {
        Self(0b001_001 << qos as u8)
    }

    /// Every QoS, with this RETAIN flag.
    pub const fn with_retain(retain: bool) -> Self {
        Self(if retain { 0b111_000 } else { 0b000_111 })
    }

    /// Whether the pair is in the set.
    pub const fn contains(self, qos: QoS, retain: bool) -> bool {
        self.0 & Self::with_qos(qos).0 & Self::with_retain(retain).0 != 0
    }

    /// The same QoS levels, retained or not.
    pub(crate) const fn ignoring_retain(self) -> Self {
        let levels = (self.0 | (self.0 >> 3)) & 0b111;
        Self(levels | (levels << 3))
    }
}

impl BitOr for Modes {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Modes {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Modes {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
