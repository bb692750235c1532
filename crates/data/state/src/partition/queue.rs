//! The queued messages of a partition. They stay in the log, and their index is built outside
//! `apply`. These modules find them in a batch, keep them when the log is trimmed, and flag their
//! sessions before an eviction.

pub(super) mod index_refusal;
pub(super) mod kept;
mod loss_flags;
pub(super) mod queueable;
