//! What is to be delivered to one client, in which order, and what of it is done.
//!
//! This crate knows no socket, clock, task or disk. Messages, answers and the time come in; deliveries, questions and progress go out.
//! It has two halves, since two parties work on it:
//!
//! ```text
//!  tails, share groups,          ┌───────┐  exchange   ┌───────┐ ── poll_delivery ─► the session
//!  direct messages ── offer ───► │ Queue │ ◄─────────► │ Inbox │ ◄─ handle_done ────
//!                                └───────┘             └───────┘ ── poll_read ─────► the partitions
//!                              shared, under        owned by the ◄── handle_read ────
//!                                one lock            connection
//! ```
//!
//! The [`Queue`] decides whether a message is taken now or left in the log. The [`Inbox`] hands messages on, and asks for what was left in the log
//! and for retained messages. [`Inbox::close`] and [`Inbox::restore`] carry both from one connection of a session to the next.
//! During a replay of history, deliveries go from the queue to the inbox through [`Inbox::sift`].

mod assignments;
mod grant;
mod inbox;
mod lanes;
mod origin;
mod overlap;
mod queue;
mod replays;
mod request;
mod retained;
mod retained_read;
mod stored;
mod subscriptions;
mod weight;

pub use assignments::{ShareDone, ShareProgress};
pub use grant::{Grant, Now};
pub use inbox::{Done, Gap, Inbox};
pub use origin::{AssignmentId, Origin, Positions};
pub use overlap::{COPIES_MAX, record_identifier};
pub use queue::{Offered, Queue, QueueLock};
pub use replays::{Kept, ReplayPage, ReplayPart, ReplayRead};
pub use request::{LogRead, Page, ReadRequest, ReadResult, SharedRead};
pub use retained_read::{PageQuery, RetainedRead};
pub use stored::Resends;
pub use weight::{Compactor, SLICE_BYTES_MIN, Weight};

#[cfg(test)]
mod tests;
