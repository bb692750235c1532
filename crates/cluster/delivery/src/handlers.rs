//! The handlers of this crate's calls.

use std::sync::Arc;

use magpie_partitions::Event;
use magpie_rpc::Handlers;
use tokio::sync::mpsc;

use crate::direct::link::receiver::LinkReceiver;
use crate::sessions::takeover::Takeover;
use crate::{
    Forwarder, Qos0Buffers, Retained, Sessions, Shares, Subscriptions, queued, sessions, share,
};

/// The features that serve calls.
pub struct Served<'a> {
    /// Serves the links, and the flushes of their retained messages.
    pub direct: &'a Forwarder,
    /// The broker's queues for the direct messages of other nodes.
    pub link_queues: Vec<mpsc::Sender<Event>>,
    /// Settles the buffered QoS 0 messages.
    pub qos0: &'a Qos0Buffers,
    /// Settles the retained QoS 0 messages.
    pub retained: &'a Retained,
    /// Serves takeovers.
    pub sessions: &'a Sessions,
    /// Serves the assignments of share groups.
    pub shares: &'a Shares,
    /// Serves tails and their barrier.
    pub subscriptions: &'a Subscriptions,
}

impl Served<'_> {
    /// Adds the handlers of this crate's calls.
    pub fn add_handlers(self, handlers: &mut Handlers) {
        let groups = &Arc::new(self.direct.partitions.groups.clone());
        handlers.add(groups, queued::fetch::serve);
        handlers.add(groups, queued::repair::serve);
        handlers.add(groups, queued::session_size::serve);
        handlers.add(groups, queued::undelivered::serve::serve);
        handlers.add(groups, sessions::first_attempt::serve);
        handlers.add(groups, sessions::queued_events::serve);
        handlers.add(groups, sessions::unreleased::serve);
        handlers.add(groups, share::letters::serve);
        handlers.add(groups, share::sweep::serve_subscribed);

        let takeover = &Arc::new(self.sessions.takeover.clone());
        handlers.add(takeover, Takeover::serve_left);
        handlers.add(takeover, Takeover::serve_load);
        handlers.add(takeover, Takeover::serve_owned);
        handlers.add(takeover, Takeover::serve_sent);
        handlers.add(takeover, Takeover::serve_supersede);

        let subscriptions = &Arc::new(self.subscriptions.clone());
        handlers.add(subscriptions, Subscriptions::serve_passed);
        handlers.add_stream(subscriptions, Subscriptions::serve_tail);
        let shares = &Arc::new(self.shares.clone());
        handlers.add(shares, Shares::serve_groups);
        handlers.add_stream(shares, Shares::serve_assignments);
        handlers.add(&Arc::new(self.qos0.clone()), Qos0Buffers::serve_settle);
        let retained = &Arc::new(self.retained.clone());
        handlers.add(retained, Retained::serve_page);
        handlers.add(retained, Retained::serve_settle);
        handlers.add_with_peer(&Arc::new(self.direct.clone()), Forwarder::serve_flush);
        let receiver = LinkReceiver::new(&self.direct.partitions, self.link_queues);
        handlers.add_stream(&Arc::new(receiver), LinkReceiver::serve);
    }
}
