//! The destinations of sinks: signed CloudEvents or rendered lines over HTTP, Kafka records, and MQTT messages.
//!
//! A [`Destination`] describes a receiver, a [`Sender`] holds what a node needs to reach it, and each partition's [`Link`] makes one attempt
//! at a time to deliver a batch of [`Event`]s. The caller decides what to send and when to retry. This crate knows no log, cursor or cluster.

mod cloud_event;
mod destination;
mod event;
mod http;
mod kafka;
mod link;
mod mqtt;
mod outcome;
mod pace;
mod protocol;
mod sender;
mod shape;
mod signature;
mod stream;
mod trust;

#[cfg(test)]
mod tests;

pub use destination::{
    BATCH_MAX, BodyFormat, Compression, ContentType, Destination, Invalid, Mechanism, MqttVersion,
    Redacted, Sasl,
};
pub use event::Event;
pub use link::Link;
pub use outcome::{Failure, FailureKind, Outcome};
pub use sender::{BATCH_BYTES, Origin, Sender};
pub use shape::{Preview, Shape, Shaped};
