//! The value of the settings that let nodes exchange secrets which they keep only in memory.

use serde::{Deserialize, Serialize};

/// When a node sends such secrets to the other nodes, and accepts theirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sharing {
    /// Only if it requires TLS between nodes.
    Tls,
    /// Also in plain text, on a network that the operator trusts.
    Always,
    /// Each node has only its own.
    Never,
}

impl Sharing {
    /// Whether a node shares, given whether it requires TLS between nodes.
    pub const fn applies(self, requires_tls: bool) -> bool {
        match self {
            Self::Tls => requires_tls,
            Self::Always => true,
            Self::Never => false,
        }
    }
}
