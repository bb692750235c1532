//! What a messenger needs beyond MQTT: topic [`memberships`] with their read markers, and [`push`] events for offline devices.
//!
//! This crate has the steps that involve several partitions or nodes. The replicated state is in `magpie_state`, and the requests under
//! `$chats/` are in `magpie_broker`.

pub mod memberships;
pub mod push;

pub use memberships::{MembershipOutcome, TopicMemberships};
