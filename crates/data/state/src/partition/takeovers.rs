//! The connections that a newer one has replaced. Such a connection can publish until it is closed
//! or fenced, so the partitions keep track of it.

pub(super) mod fences;
pub(super) mod predecessors;
