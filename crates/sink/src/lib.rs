//! The destinations of sinks: signed CloudEvents over HTTP, and Kafka records.
//!
//! A [`Destination`] describes a receiver, and a [`Sender`] makes one attempt to deliver a batch of [`Event`]s to it. The caller decides what to send
//! and when to retry. This crate knows no log, cursor or cluster.

mod cloud_event;
mod destination;
mod event;
mod http;
mod kafka;
mod outcome;
mod sender;
mod signature;
mod trust;

#[cfg(test)]
mod tests;

pub use destination::{BATCH_MAX, Destination, Invalid, Mechanism, Redacted, Sasl};
pub use event::Event;
pub use outcome::Outcome;
pub use sender::{BATCH_BYTES, Sender};
