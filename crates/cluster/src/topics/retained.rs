//! Retained messages, which are stored in the state of their topic's partition.
//!
//! [`read`] finds them for a subscription, [`write_behind`] commits those of QoS 0 after their delivery, and [`expiry`] deletes expired
//! ones. Sending them to a client is left to the inbox.

pub(crate) mod expiry;
pub(crate) mod read;
pub(crate) mod settle_calls;
pub(crate) mod write_behind;
