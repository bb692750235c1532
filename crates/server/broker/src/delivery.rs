//! The second half of a message's path: from a partition's log, or a peer link, into the mailboxes of this node's subscribers.
//!
//! `tail` follows each log, `subscribers` finds the matching subscriptions, and `fan_out` offers the message to their mailboxes. `inbox_reads`
//! fetches queued messages that are not in memory, `share_groups` serves shared subscriptions, and `progress` reports what the clients have
//! acknowledged. Nothing here knows a socket, or acknowledges a publisher.

pub(crate) mod clients;
pub(crate) mod fan_out;
pub mod history;
pub(crate) mod inbox_reads;
pub(crate) mod positions;
pub(crate) mod progress;
pub(crate) mod samplers;
pub(crate) mod share_groups;
pub(crate) mod subscribers;
pub(crate) mod tail;
