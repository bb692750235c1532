//! The parts of session handling that involve several nodes or partitions. The session state itself is in `magpie_state`.
//!
//! [`takeover`] attaches a connection to its session and closes the previous one. [`outbox`] sends wills, events and session ends to other
//! partitions. [`queued_events`] finds the sessions for which a message was queued, and [`push`] publishes push events.
//! [`topic_memberships`] subscribes users to groups, and [`denied`] suspends the subscriptions of offline sessions. [`unreleased`] finds a
//! client's QoS 2 Packet Identifiers.

pub(crate) mod denied;
pub(crate) mod first_attempt;
pub(crate) mod outbox;
pub(crate) mod push;
pub(crate) mod queued_events;
pub(crate) mod takeover;
pub(crate) mod topic_memberships;
pub(crate) mod unreleased;
