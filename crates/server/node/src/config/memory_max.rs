//! The setting `memory_max`. The process, and not this library, finds the value of `auto`.

use std::fmt;

use bytesize::ByteSize;
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The memory that a node may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryMax {
    /// The limit of the process's cgroup, or else the memory of the machine.
    Auto,
    /// The node knows no limit.
    Off,
    /// A size from the operator.
    Bytes(u64),
}

impl MemoryMax {
    /// The smallest valid size. A smaller one is a mistake in the unit.
    pub const BYTES_MIN: u64 = 64 << 20;

    /// The size, if the operator has given one.
    pub(super) const fn bytes(self) -> Option<u64> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Auto | Self::Off => None,
        }
    }
}

impl Serialize for MemoryMax {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Self::Auto => serializer.serialize_str("auto"),
            Self::Off => serializer.serialize_str("off"),
            Self::Bytes(bytes) if bytes % (1 << 20) == 0 => {
                serializer.serialize_str(&format!("{}MiB", bytes >> 20))
            }
            Self::Bytes(bytes) => serializer.serialize_u64(bytes),
        }
    }
}

impl<'de> Deserialize<'de> for MemoryMax {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Parser)
    }
}

struct Parser;

impl Visitor<'_> for Parser {
    type Value = MemoryMax;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"auto\", \"off\", or a size of at least 64MiB like \"2GiB\"")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<MemoryMax, E> {
        if bytes < MemoryMax::BYTES_MIN {
            return Err(E::invalid_value(Unexpected::Unsigned(bytes), &self));
        }
        Ok(MemoryMax::Bytes(bytes))
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<MemoryMax, E> {
        self.visit_u64(u64::try_from(bytes).unwrap_or(0))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<MemoryMax, E> {
        match (text, text.parse::<ByteSize>()) {
            ("auto", _) => Ok(MemoryMax::Auto),
            ("off", _) => Ok(MemoryMax::Off),
            (_, Ok(size)) => self.visit_u64(size.as_u64()),
            (_, Err(_)) => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Layers, NodeConfig};

    #[test]
    fn only_a_size_gives_a_library_node_a_limit() {
        for (text, expected) in [
            ("auto", Some((MemoryMax::Auto, None))),
            ("off", Some((MemoryMax::Off, None))),
            ("1GiB", Some((MemoryMax::Bytes(1 << 30), Some(1 << 30)))),
            ("67108864", Some((MemoryMax::Bytes(1 << 26), Some(1 << 26)))),
            ("512", None),
            ("-1", None),
            ("much", None),
        ] {
            let config = NodeConfig::load(&Layers::default().with("memory_max", text));
            let found = config.ok().map(|it| (it.memory_max, it.cluster.memory_max));
            assert_eq!(found, expected, "{text}");
        }
    }
}
