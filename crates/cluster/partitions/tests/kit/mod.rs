//! Replicas and leaders for the unit tests of this crate and of those above it.

pub(crate) mod replicas;
pub(crate) mod silent_leader;
