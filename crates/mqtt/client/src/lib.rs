//! A small MQTT client for the command line, bridges, the benches and the tests.
//!
//! [`Client`] handles the protocol for its user: Packet Identifiers, acknowledgements, Keep Alive and the server's Receive Maximum. [`Connection`] only
//! frames packets, and is meant for bridges, and for protocol tests from either end. Neither reconnects, because only the user knows how to handle a lost connection.

mod client;
mod connection;
mod driver;
mod error;
mod inflight;
mod opening;
mod options;
mod receiving;
mod tls;
mod websocket;

pub use client::{Client, Handle, Pending};
pub use connection::{Connection, Transferred};
pub use error::{Error, reason_in_words};
pub use opening::{ByteStream, add_transport};
pub use options::{Acknowledge, Options};
pub use receiving::Incoming;
pub use tls::{Tls, Trust};
