//! The effects of a message on the state: the detection of duplicates, retained and scheduled
//! messages, and the times of expiry. `publish` applies a record to the tables of the other modules.

pub(super) mod expiries;
pub(super) mod keys;
pub(super) mod publish;
pub(super) mod received;
pub(super) mod retained;
pub(super) mod retained_order;
pub(super) mod scheduled;
