//! The direct class: messages that go from node to node without being written to a log.
//!
//! `routes` announces this node's subscriptions, [`forwarder`] selects the target nodes of a message, and [`link`] sends it to them.
//! Delivery to individual subscribers is left to the broker on each node.

pub mod forwarder;
pub mod link;
pub(crate) mod routes;
