//! Message ids and timestamps, which a client can request with each delivery.

use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};
use std::str::FromStr;

use crate::property::PutProperty;
use crate::sink::Sink;

/// Name of the user property with a message's id. Only a broker may write it.
pub const ID_PROPERTY: &str = "magpie-id";
/// Name of the user property with a message's time, milliseconds since 1970. Only a broker may write it.
pub const TIME_PROPERTY: &str = "magpie-time";

/// Identifies a message for all its receivers: its partition, its position in that partition's log, and its publish time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    position: NonZeroU64,
    /// The partition is in the low 16 bits, and the time is above them. 48 bits of milliseconds last for 8,900 years.
    time_and_partition: u64,
}

/// The cluster-specific part of a message id. Two schemes are equal if they belong to the same cluster.
#[derive(Debug, Clone, Copy)]
pub struct IdScheme {
    /// The 20 bits that distinguish the ids of this cluster from those of others.
    bits: u32,
    /// Oldest first.
    splits: &'static [PartitionSplit],
}

/// A restore to more partitions. Older messages have moved, but their ids still name the partition in which they were published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionSplit {
    /// The last position before the split.
    pub upto: u64,
    /// The number of partitions before the split. A later partition descends from the one with its number modulo this.
    pub partitions: u16,
}

/// An [`IdScheme`] for one message, packed into the four bytes that a delivery has for it.
///
/// The low bits are those of the cluster. The high bits are the partition count at the message's position, or `PARTITIONS_ANY` if no split has followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdSuffix(NonZeroU32);

/// The identifier of a message, unique across clusters. Of two messages to one topic, the later one has the higher id.
///
/// Its text form has 20 digits and lower-case letters, and sorts in the same order as the ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(u128);

/// The text is not a valid [`MessageId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a message id: one has 20 characters, digits and lower-case letters without i, l, o and u"
)]
pub struct NotAnId;

/// The digits are in ASCII order, so that the texts sort like the numbers. Letters that could be mistaken for digits are omitted.
const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const ID_CHARS: usize = 20;
const CLUSTER_BITS: u32 = 20;
const PARTITION_BITS: u32 = 16;
/// Greater than every partition number.
const PARTITIONS_ANY: u32 = 1 << 11;

impl Stamp {
    /// Creates the stamp of the message at `position` in a partition's log. Returns `None` for position 0, which holds no message.
    pub const fn new(partition: u16, position: u64, published_ms: u64) -> Option<Self> {
        match NonZeroU64::new(position) {
            Some(position) => Some(Self {
                position,
                time_and_partition: published_ms << PARTITION_BITS | partition as u64,
            }),
            None => None,
        }
    }

    /// The publish time in milliseconds since 1970.
    pub const fn published_ms(self) -> u64 {
        self.time_and_partition >> PARTITION_BITS
    }

    /// The message's identifier.
    pub const fn id(self, scheme: IdScheme) -> MessageId {
        let partition = self.time_and_partition as u16;
        MessageId::new(partition, self.position.get(), scheme)
    }

    /// Writes the id and the time as User Properties.
    pub(crate) fn put<S: Sink>(self, suffix: IdSuffix, sink: &mut S) {
        let id = suffix.id(self.time_and_partition as u16, self.position.get());
        sink.user_property(ID_PROPERTY, id.text().as_str());
        // A time in milliseconds has no more than 20 digits.
        let (mut digits, mut at, mut rest) = ([0; 20], 20, self.published_ms());
        while at == 20 || rest > 0 {
            at -= 1;
            digits[at] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        let digits = std::str::from_utf8(&digits[at..]).unwrap_or_default();
        sink.user_property(TIME_PROPERTY, digits);
    }
}

impl IdScheme {
    /// The bits of a cluster's number that make its scheme. A restored cluster inherits them, so that messages keep their ids.
    pub const MASK: u128 = !(u128::MAX >> CLUSTER_BITS);

    /// Derives the scheme from a cluster's random number.
    pub const fn new(cluster: u128) -> Self {
        Self {
            bits: (cluster >> 108) as u32,
            splits: &[],
        }
    }

    /// The scheme of a cluster that has had these splits, oldest first.
    #[must_use]
    pub const fn with_splits(self, splits: &'static [PartitionSplit]) -> Self {
        Self { splits, ..self }
    }

    /// The suffix for the delivery of a message with this stamp.
    #[inline]
    pub fn for_delivery(self, stamp: Option<Stamp>) -> IdSuffix {
        self.at(stamp.map_or(u64::MAX, |it| it.position.get()))
    }

    #[inline]
    const fn at(self, position: u64) -> IdSuffix {
        let (mut splits, mut partitions) = (self.splits, PARTITIONS_ANY);
        while let [earlier @ .., split] = splits
            && position <= split.upto
        {
            (splits, partitions) = (earlier, split.partitions as u32);
        }
        let suffix = NonZeroU32::new(partitions << CLUSTER_BITS | self.bits);
        IdSuffix(suffix.expect("a cluster has at least one partition"))
    }
}

impl PartialEq for IdScheme {
    fn eq(&self, other: &Self) -> bool {
        self.bits == other.bits
    }
}

impl Eq for IdScheme {}

impl IdSuffix {
    const fn id(self, partition: u16, position: u64) -> MessageId {
        let (partitions, bits) = (
            self.0.get() >> CLUSTER_BITS,
            self.0.get() % (1 << CLUSTER_BITS),
        );
        let partition = match partitions {
            PARTITIONS_ANY => partition as u32,
            _ => partition as u32 % partitions,
        };
        let place = (position as u128) << PARTITION_BITS | partition as u128;
        MessageId(place << CLUSTER_BITS | bits as u128)
    }
}

impl MessageId {
    /// The id of the message at a position of the partition that holds it now.
    pub const fn new(partition: u16, position: u64, scheme: IdScheme) -> Self {
        scheme.at(position).id(partition, position)
    }

    /// The partition in which the message was published, its position, and the scheme without any splits.
    pub const fn parts(self) -> (u16, u64, IdScheme) {
        let place = self.0 >> CLUSTER_BITS;
        let scheme = IdScheme::new(self.0 << (u128::BITS - CLUSTER_BITS));
        (place as u16, (place >> PARTITION_BITS) as u64, scheme)
    }

    /// Formats the id without allocating.
    pub fn text(self) -> IdText {
        let mut chars = [0; ID_CHARS];
        for (at, char) in chars.iter_mut().rev().enumerate() {
            *char = DIGITS[(self.0 >> (5 * at)) as usize & 31];
        }
        IdText(chars)
    }
}

/// Text of a [`MessageId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdText([u8; ID_CHARS]);

impl IdText {
    /// The id as clients see it, in ASCII.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text().as_str())
    }
}

impl FromStr for MessageId {
    type Err = NotAnId;

    fn from_str(text: &str) -> Result<Self, NotAnId> {
        if text.len() != ID_CHARS {
            return Err(NotAnId);
        }
        let digit = |char| DIGITS.iter().position(|digit| *digit == char);
        text.bytes().try_fold(Self(0), |id, char| {
            digit(char)
                .map(|digit| Self(id.0 << 5 | digit as u128))
                .ok_or(NotAnId)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SCHEME: IdScheme = IdScheme::new(0xabcd_e000_0000_0000_0000_0000_0000_0000);

    #[test]
    fn an_id_never_changes() {
        // Others keep them in their databases.
        let id = MessageId::new(3, 7 << 16 | 2, SCHEME);
        assert_eq!(id.to_string(), "000000000w004003nf6y");
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "0000000007002", "0000000007002000000I", "äääääääääää"] {
            assert_eq!(bad.parse::<MessageId>(), Err(NotAnId), "{bad}");
        }
    }

    #[test]
    fn an_id_survives_two_splits() {
        const fn split(upto: u64, partitions: u16) -> PartitionSplit {
            PartitionSplit { upto, partitions }
        }
        const SPLITS: [PartitionSplit; 2] = [split(100, 3), split(200, 6)];
        let scheme = SCHEME.with_splits(&SPLITS);
        for (position, published_in) in [(100, 2), (101, 5), (200, 5), (201, 23)] {
            let id = MessageId::new(published_in, position, SCHEME);
            assert_eq!(MessageId::new(23, position, scheme), id);
            let delivery = scheme.for_delivery(Stamp::new(23, position, 0));
            assert_eq!(delivery.id(23, position), id);
        }
    }

    proptest! {
        #[test]
        fn texts_sort_as_places_do(a: u64, b: u64, partition: u16, published_ms in 0..1_u64 << 48) {
            let text = |position| MessageId::new(partition, position, SCHEME).to_string();
            prop_assert_eq!(text(a).cmp(&text(b)), a.cmp(&b));
            prop_assert_eq!(MessageId::new(partition, a, SCHEME).parts(), (partition, a, SCHEME));
            if let Some(stamp) = Stamp::new(partition, a, published_ms) {
                prop_assert_eq!(stamp.published_ms(), published_ms);
                prop_assert_eq!(stamp.id(SCHEME).to_string(), text(a));
            }
        }
    }
}
