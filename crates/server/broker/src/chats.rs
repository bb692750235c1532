//! The messenger: memberships, chat lists, markers, watches, edits and deletes.
//!
//! | module | job |
//! |---|---|
//! | `list` | lists a user's chats with their newest messages, counts unread messages, and merges timelines |
//! | `markers` | sets and reads markers, and clears chats |
//! | `explain` | finds the reasons why a user has or lacks a message |
//! | `watches` | follows the members of open chats |
//! | `request` | parses a request to `$chats/` or `$timeline/`, and encodes its answer and the notices |
//! | `auth` | derives permissions from a user's memberships |
//! | `sessions` | brings memberships to connections, at CONNECT and when they change |
//! | `publish` | verifies edits and deletes |
//! | `connection` | holds one connection's marks, watches and membership subscriptions |
//!
//! The first five serve clients and the HTTP API, and know no connection. Each of the others
//! extends the top-level module of its name. The cluster stores the memberships and markers, and
//! [`crate::history`] reads the messages.

pub(crate) mod auth;
pub(crate) mod connection;
mod explain;
mod list;
mod markers;
pub(crate) mod publish;
pub(crate) mod request;
pub(crate) mod sessions;
pub(crate) mod watches;

use std::sync::Arc;

use magpie_cluster::Cluster;

use self::list::Orders;
use self::watches::Watches;
use crate::delivery::history::{Code, Failure, Reader};
use crate::limits::startups::Startups;

pub use explain::{Explained, Finding};
pub use list::{Chat, ChatList, ChatQuery, Timeline, TimelineQuery, Unread, parse_filter};
pub use markers::{MarkerRequest, MarkerState};

/// The chats of all users, as one node serves them.
pub struct Chats {
    cluster: Cluster,
    history: Arc<Reader>,
    /// Chat lists count as the work of new connections.
    startups: Arc<Startups>,
    orders: Arc<Orders>,
    pub(crate) watches: Arc<Watches>,
}

impl Chats {
    pub(crate) fn new(cluster: Cluster, history: Arc<Reader>, startups: Arc<Startups>) -> Self {
        Self {
            watches: Arc::new(Watches::new(cluster.clone())),
            cluster,
            history,
            startups,
            orders: Arc::default(),
        }
    }

    fn require_chats(&self) -> Result<(), Failure> {
        if self.cluster.memberships.has_chats() {
            return Ok(());
        }
        if self.cluster.settings.is_provisional() {
            let error = "the node is waiting for the cluster's settings: try again";
            return Err(Failure::new(Code::Unavailable, error));
        }
        let error =
            "chats are not enabled: run magpie ctl history set FILTER --for DURATION --chats";
        Err(Failure::new(Code::NotEnabled, error))
    }
}
