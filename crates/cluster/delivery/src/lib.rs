//! How messages reach the nodes that have subscribers, and how sessions move between nodes. It knows no connection and no MQTT packet.
//!
//! Each module uses only those above it in this table:
//!
//! | module | handle | subject |
//! |---|---|---|
//! | `tail` | [`Tail`] | committed messages on their way out of a partition |
//! | `direct` | [`Forwarder`] | messages that go from node to node without a log |
//! | `subscriptions` | [`Subscriptions`] | the filters that tails and routes cover |
//! | `queued` | [`Queued`] | the messages of offline and slow sessions, and their deletion |
//! | `retained` | [`Retained`] | retained messages |
//! | `qos0` | [`Qos0Buffers`] | the copies of QoS 0 messages for history and sinks |
//! | `share` | [`Shares`] | shared subscriptions |
//! | `sessions` | [`Sessions`] | takeovers, wills, and records that travel between partitions |
//!
//! A message stays in the partition of its topic, and a session in that of its client id. The client's node connects the two:
//!
//! ```text
//!  topic partition                          session partition                        the client's node
//!  log ──────────── tail ──────────────────────────────────────────────────────────► lane ─┬─► mailbox ─► client
//!    │  └────────── read through the topic index ──────────────────────────────────► lane ─┘      │
//!    │ Trim                                                                                       │ acknowledged
//!    ▼                                      cursors  ◄─────── Progress, once a second ────────────┤
//!  kept rows ─────── what is undelivered? ► QoS 2 packet ids ◄─ Bind, Received ───────────────────┤
//!                                           subscriptions ◄── Subscribe ──────────────────────────┤
//!  will, published ◄─── outbox ──────────── will, clock   ◄── Attach, Detach ─────────────────────┘
//! ```
//!
//! A tail whose replica has installed a snapshot reads the gap from the leader. If those messages have left the log, persistent sessions read the kept
//! rows, and other subscribers are disconnected.

pub mod direct;
mod handlers;
mod proto;
pub mod qos0;
pub mod queued;
pub mod retained;
pub mod sessions;
pub mod share;
pub mod subscriptions;
pub mod tail;

pub use direct::forwarder::Forwarder;
pub use handlers::Served;
pub use qos0::{Qos0Buffers, Qos0Copies};
pub use queued::Queued;
pub use queued::fetch::{Fetch, Fetched};
pub use retained::Retained;
pub use retained::read::{RetainedItem, RetainedPage};
pub use retained::write::{OpenWill, RetainedWrite, WillWatch};
pub use retained::write_behind::{RetainedCapacity, RetainedSlot};
pub use sessions::Sessions;
pub use sessions::first_attempt::Retry;
pub use share::{
    AssignedMessage, AssignmentTail, LetterChoice, LetterCursor, LettersTaken, ShareLetter,
    ShareOverview, SharePage, ShareStatus, Shares,
};
pub use subscriptions::Subscriptions;
pub use tail::{Tail, TailBatch, TailLost, Tailed};

#[cfg(test)]
#[allow(
    dead_code,
    clippy::unwrap_used,
    reason = "tests, of which each crate uses a part"
)]
#[path = "../../partitions/tests/kit/mod.rs"]
mod kit;
