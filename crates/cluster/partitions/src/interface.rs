//! The plain data types that the broker and the cluster exchange: publishes, subscriptions, attachments, events and status reports.
//!
//! Every other module may use these types; they depend on no other module.

pub(crate) mod attachment;
pub(crate) mod error;
pub(crate) mod event;
pub mod group_ids;
pub mod message_id;
pub(crate) mod publish;
pub mod status;
pub(crate) mod subscribe;
