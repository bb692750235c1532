//! What a messenger needs beyond MQTT: topic [`memberships`] with their read markers, [`notices`] for open chats, and [`push`] events for offline devices.
//!
//! This crate has the steps that involve several partitions or nodes. The replicated state is in `magpie_state`, and the requests under
//! `$chats/` are in `magpie_broker`.
//!
//! A membership and its marker are stored once, in the partition of the user name. The outbox turns a membership into subscriptions of the user's stored
//! sessions. A connection begins such a subscription a little later than its stored session, so it commits its own start before it delivers anything
//! more.

mod handlers;
pub mod memberships;
pub mod notices;
mod proto;
pub mod push;

pub use handlers::add_handlers;
pub use memberships::{Hurry, MembershipOutcome, TopicMemberships, WantedTexts};
