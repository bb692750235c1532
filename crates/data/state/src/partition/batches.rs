//! The batches of records that nodes and outboxes append to the log: their sequence numbers, the
//! application of their records, and the records that readers must skip.

pub(super) mod append;
pub(super) mod skipped;
pub(super) mod streams;
