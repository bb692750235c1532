//! The events that other tasks post to a connection's mailbox, mostly results of work that the connection started.
//!
//! This module only defines them; `connection::events` handles them.

use std::fmt;
use std::sync::Arc;

use magpie_auth::{Identity, Refusal};
use magpie_cluster::{Attached, DirectOutcome, Error, Submitted, Watch};
use magpie_codec::{ReasonCode, TopicFilter};
use magpie_inbox::{Qos0Cut, ReadResult, ReplayRead, Resends, RetainedRead};
use magpie_session::{Eviction, SubscriptionChange, Ticket};
use magpie_state::{PartitionId, Position, Replay, StoredSubscription};
use tokio::sync::oneshot;

use crate::chats::auth::UserMemberships;
use crate::watched_filters::WatchedFilters;

/// An event for the connection task.
#[derive(Debug)]
pub(crate) enum MailboxEvent {
    /// A submission to a partition completed. The tickets are in the order of its records.
    Published {
        partition: PartitionId,
        tickets: Vec<Ticket>,
        submitted: Submitted,
    },
    /// Forwarding direct messages to the other nodes completed or failed.
    Forwarded {
        tickets: Vec<Ticket>,
        outcome: DirectOutcome,
    },
    /// The client's identity, or the reason why authentication failed.
    Authenticated {
        ticket: Ticket,
        result: Result<Box<Identity>, Refusal>,
    },
    /// A newer connection of the client waits until this one has processed the packets that it has received.
    Finish(oneshot::Sender<()>),
    /// That wait is over, so this connection closes now if a DISCONNECT is among the packets that it cannot process.
    TakeoverFollows(oneshot::Sender<()>),
    /// The ACL changed, so the client's subscriptions must be rechecked.
    RulesChanged,
    /// A notice about a chat of the client's user.
    ChatNotice(Arc<magpie_codec::Message>),
    /// The HTTP API adds, changes or removes a subscription of the client.
    ChangeSubscription(Box<(SubscriptionChange, OutcomeSender)>),
    /// The topic memberships of the client's user changed.
    Memberships(Box<MembershipUpdate>),
    /// The stored session knows where the connection began the subscriptions of new memberships.
    StartsStored,
    /// The result of the attach.
    Attached {
        ticket: Ticket,
        result: Result<Box<AttachResult>, AttachRefusal>,
    },
    /// The result of watching each filter of a SUBSCRIBE, in the packet's order.
    Watched { number: u32, watched: Vec<Watched> },
    /// The commit of the oldest pending SUBSCRIBE or UNSUBSCRIBE completed or failed.
    Settled(Box<Settled>),
    /// The subscriptions of a resumed session are active.
    Resumed(Box<Resumed>),
    /// A member of a share group has queued messages, and was sent none of them for a while.
    Stalled,
    /// The result of a read that the inbox requested.
    Read(Box<ReadResult>),
    /// The next pages of the replays are read.
    Replayed(Box<ReplayRead>),
    /// The result of committing QoS 2 delivery state. After a failure, the connection must close.
    Stored {
        tickets: Vec<Ticket>,
        answer: Stored,
        is_stored: Result<(), Eviction>,
    },
    /// The result of releasing an inbound QoS 2 packet id. After an error, the outcome is unknown. The error is the unavailable
    /// partition, if that is the cause.
    Released {
        ticket: Ticket,
        result: Result<(), Option<PartitionId>>,
    },
}

/// The Reason Code of a refused attach, and the unavailable partition if that is the cause.
pub(crate) type AttachRefusal = (ReasonCode, Option<PartitionId>);

/// The current topic memberships of a connection's user.
#[derive(Debug)]
pub(crate) struct MembershipUpdate {
    pub(crate) memberships: Arc<UserMemberships>,
    /// Receives the watch of their filters once the connection has applied them.
    pub(crate) reply_to: oneshot::Sender<Watch>,
}

/// The kind of QoS 2 state that was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    Bindings,
    Receipts,
}

/// The result of a successful attach.
pub(crate) struct AttachResult {
    pub(crate) attached: Attached,
    /// The resumed session's messages that were sent but not acknowledged.
    pub(crate) resends: Resends,
    /// The session's filters, for which the other nodes already have routes.
    pub(crate) watches: WatchedFilters,
    /// Subscriptions that are suspended because the ACL denies them.
    pub(crate) suspended: Vec<StoredSubscription>,
    /// Denied subscriptions that were removed because they exceed the subscription limit.
    pub(crate) ended: Vec<StoredSubscription>,
}

impl fmt::Debug for AttachResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttachResult")
            .field("epoch", &self.attached.epoch)
            .field("session_present", &self.attached.session.is_some())
            .finish_non_exhaustive()
    }
}

/// The log indexes that this node's tails passed after the watch began, or the reason code for SUBACK.
pub(crate) type Watched = Result<Arc<[(PartitionId, u64)]>, ReasonCode>;

/// The result of the part of a SUBSCRIBE or UNSUBSCRIBE that runs outside the connection task.
#[derive(Debug)]
pub(crate) struct Settled {
    /// `Ok(false)` means that it was refused because the client has a newer connection.
    pub(crate) committed: Result<bool, Error>,
    /// The first of the messages that were retained when the subscriptions were inserted, in the order of the filters.
    pub(crate) retained: RetainedRead,
    /// The replays to start.
    pub(crate) replays: Vec<Replay>,
    /// Their cut, if a rule stores QoS 0 messages for one of them.
    pub(crate) cut: Option<Qos0Cut>,
}

impl Settled {
    pub(crate) fn at_once() -> Self {
        Self {
            committed: Ok(true),
            retained: RetainedRead::default(),
            replays: Vec::new(),
            cut: None,
        }
    }
}

/// Confirms that the tails now offer all messages that match a resumed session's filters.
#[derive(Debug)]
pub(crate) struct Resumed {
    /// For each partition, the position above which everything is offered.
    pub(crate) offered: Vec<(PartitionId, Position)>,
    /// The partitions that a later event confirms.
    pub(crate) unavailable: Vec<PartitionId>,
    /// Share groups that were joined.
    pub(crate) joined: Vec<TopicFilter>,
}

/// Whether a subscription change had any effect, or the reason why it was refused.
pub type Outcome = Result<bool, ReasonCode>;

/// Receives a connection's [`Outcome`]. It is dropped if the connection closes first.
pub(crate) type OutcomeSender = oneshot::Sender<Outcome>;
