//! The errors that cluster operations return to the broker, and the node's readiness.
//!
//! The variants say whether an operation may have taken effect. The caller maps them to MQTT Reason Codes or HTTP statuses.

use magpie_state::PartitionId;

/// Why a cluster operation failed. Any operation that needs a partition can fail with
/// [`Unavailable`](Self::Unavailable).
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Nothing was proposed: no leader is known, or the queue to it is full. A retry is safe.
    #[error("not proposed: {0}")]
    NotProposed(&'static str),
    /// Nothing was proposed, because the request needs this partition, which has no majority.
    #[error("partition {0} is unavailable until a majority of its replicas is back: retry later")]
    Unavailable(PartitionId),
    /// The proposal may or may not commit. Close the connection instead of responding.
    #[error("outcome unknown: {0}")]
    Unknown(&'static str),
    /// A cluster limit was reached. Nothing was changed.
    #[error("a limit is reached: {0}")]
    Full(&'static str),
    /// The session belongs to another user: nothing was changed.
    #[error("the session of this client id belongs to another user")]
    Foreign,
    /// The cluster rejected the request, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The request needs a newer data format than the cluster writes. Nothing was proposed.
    #[error("{0}")]
    TooNew(magpie_state::control::Requirement),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

impl Error {
    /// The limit that [`Full`](Self::Full) names at the ceiling of memory.
    pub const NO_MEMORY: &str = "memory_max";
    /// The limit that it names while the disks are short of space.
    pub const NO_DISK: &str = "the free disk space";

    /// The unavailable partition, if that is the cause.
    pub const fn outage(&self) -> Option<PartitionId> {
        match self {
            Self::Unavailable(partition) => Some(*partition),
            _ => None,
        }
    }
}

/// Whether this node may accept clients, and why not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The leaders of the control group and of every partition without a mark were confirmed recently.
    Ready,
    /// The node must not accept clients. Holds a one-line reason for the operator.
    NotReady(String),
}
