//! Serves chats to clients and to the HTTP API.
//!
//! | module | job |
//! |---|---|
//! | `list` | lists a user's chats, with their newest messages and unread counts |
//! | `markers` | sets and reads markers |
//! | `watches` | follows the members of open chats |
//! | `request` | parses a request to `$chats/`, and encodes its answer and the notices |
//!
//! The cluster stores the memberships and markers, and [`crate::history`] reads the messages.
//! Nothing here knows a connection: `connection` queues and authorizes a client's requests.

mod list;
pub(crate) mod markers;
pub(crate) mod request;
pub(crate) mod watches;

pub use list::{Chat, ChatList, ChatQuery};
pub use markers::{MarkRequest, Marked};
