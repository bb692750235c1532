//! Decides which messages one client receives and in which order, and tracks which of them are done.
//!
//! This crate uses no socket, clock, task or disk. Its inputs are messages, read results and the time; its outputs are deliveries, read requests and
//! progress. It has two halves, one that all tasks share and one that the connection owns:
//!
//! ```text
//!  tails, share groups,          ┌───────┐  exchange   ┌───────┐ ── poll_delivery ─► the session
//!  direct messages ── offer ───► │ Queue │ ◄─────────► │ Inbox │ ◄─ handle_done ────
//!                                └───────┘             └───────┘ ── poll_read ─────► the partitions
//!                              shared, under        owned by the ◄── handle_read ────
//!                                one lock            connection
//! ```
//!
//! The [`Queue`] decides whether a message is accepted now or left in the log. The [`Inbox`] passes messages to the session, and requests retained
//! messages and those left in the log. [`Inbox::close`] and [`Inbox::restore`] carry both from one connection of a session to the next. During a
//! replay of history, deliveries go from the queue to the inbox through [`Inbox::sift`].
//!
//! A delivery comes from a lane, an assignment of a share group, a copy of a retained message, a replay, or the direct class. Cursors count only the
//! first kind. A lane that is behind has `floor ≤ handed < missed`: everything up to `floor` is done, everything up to `handed` was given to the
//! connection or does not match, and `missed` is the last message that the lane could not take. Such lanes are read in turn, while the queue has
//! capacity. A non-persistent session does not hold back the log, and is disconnected if its unread messages are trimmed.

mod assignments;
mod caught_up;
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
mod unchecked;
mod weight;

pub use assignments::{ShareDone, ShareProgress};
pub use caught_up::CatchingUp;
pub use grant::{Grant, Now};
pub use inbox::{Done, Gap, Inbox};
pub use origin::{AssignmentId, Origin, Positions, raise_position};
pub use overlap::{COPIES_MAX, record_identifier};
pub use queue::{NO_SHARE, Offered, Queue, QueueLock, SHARE_BYTES_MIN};
pub use replays::{Kept, Qos0Cut, ReplayPage, ReplayPart, ReplayRead};
pub use request::{LogRead, Page, ReadRequest, ReadResult, SharedRead};
pub use retained_read::{PageQuery, PartitionScans, RetainedRead};
pub use stored::Resends;
pub use unchecked::Unchecked;
pub use weight::{Compactor, SLICE_BYTES_MIN, Weight};

#[cfg(test)]
mod tests;
