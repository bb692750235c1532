//! A connection's dealings with the partition that stores its session: attach, takeover and resume, QoS 2 state, suspended subscriptions.
//!
//! The protocol rules are in `magpie_session`, and the stored form in `magpie_state`. The work here waits for the cluster, so it runs outside the
//! connection task and replies through the mailbox.

pub(crate) mod attach;
pub(crate) mod conflicts;
pub(crate) mod connection_events;
pub(crate) mod discards;
pub(crate) mod persistent;
pub(crate) mod suspension;

use std::sync::Arc;

use magpie_cluster::Cluster;
use magpie_session::Limits;
use magpie_task::Live;
use tokio::sync::Semaphore;

use crate::auth::access::Access;
use crate::delivery::share_groups::ShareGroups;
use crate::limits::startups::Startups;
use crate::memory::Memory;
use crate::publish::check::Checker;
use crate::registry::Registry;

/// The parts of the node that attach, change and detach a stored session.
pub(crate) struct Sessions {
    pub(crate) cluster: Cluster,
    pub(crate) memory: Memory,
    pub(crate) limits: Live<Limits>,
    pub(crate) access: Arc<Access>,
    /// Checks Will Messages.
    pub(crate) checker: Arc<Checker>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) shares: Arc<ShareGroups>,
    pub(crate) conflicts: conflicts::Conflicts,
    pub(crate) startups: Arc<Startups>,
    /// Paces the closing of connections, because a load balancer can drop thousands at once.
    pub(crate) closing_turns: magpie_task::Turns,
    /// Limits how many discarded queues are counted at once.
    pub(crate) discard_counts: Semaphore,
}
