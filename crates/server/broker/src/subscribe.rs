//! Processes a client's SUBSCRIBE and UNSUBSCRIBE packets, and the PUBLISH packets that follow them, in the order of arrival.
//!
//! ```text
//! SUBSCRIBE ────► watched by the cluster ──► in its turn: inserted ──► committed to the session, ──► SUBACK
//!                 (several at a time)                                  retained messages read
//! UNSUBSCRIBE ──► older messages delivered ► in its turn: ───────────► committed ──► removed, share groups left, UNSUBACK
//!                 (several at a time)
//! PUBLISH ─────────────────────────────────► in its turn: published
//! ```
//!
//! A PUBLISH is held here only behind a pending SUBSCRIBE or UNSUBSCRIBE, or for the publish check. Subscription changes in turn start only when all earlier
//! PUBLISH packets are acknowledged. A message thus falls before or after a subscription change exactly as its client ordered them.
//!
//! After the insertion, the tail offers every message that commits later, so whatever commits after SUBACK reaches the subscription. Retained
//! messages are read after the insertion, so none is missed. Only persistent sessions commit their subscriptions.
//!
//! Consecutive SUBSCRIBE packets that are at the same step become one operation, a [`Round`].

mod commit;
mod context;
pub(crate) mod queue;
pub(crate) mod replay;
mod resumed;
mod round;
mod watch;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::Context;

use commit::{note, settle};
pub(crate) use context::{Authorized, SubscribeContext};
use magpie_cluster::Error;
use magpie_codec::{ReasonCode, TopicFilter};
use magpie_inbox::{Inbox, RetainedRead};
use magpie_session::{Answer, Session, Subscription, Ticket};
use magpie_state::Record;
pub(crate) use resumed::resume;
use round::Round;
use watch::{WatchBatch, give_back, pass_all, watch_all};
pub(crate) use watch::{concerned, ends};

use crate::mailbox::{Settled, Watched};
use crate::publish::Outgoing;
use crate::publish::check::Check;
use crate::task;

/// The most bytes of messages held behind a pending SUBSCRIBE or UNSUBSCRIBE. At the limit, reading
/// pauses until that completes. One packet may exceed it.
const HELD_BYTES_MAX: u32 = 256 * 1024;
/// Each round and each UNSUBSCRIBE counts as this many held bytes. They commit one after the other,
/// so the last of a longer queue would miss the deadline for its answer.
const CHANGE_BYTES: u32 = HELD_BYTES_MAX / 16;

/// The pending operations of one connection.
#[derive(Debug, Default)]
pub(crate) struct Subscribing {
    pending: VecDeque<Pending>,
    /// The sequence number of the first pending operation.
    first: u32,
    /// The sum of [`Pending::held_bytes`].
    held_bytes: u32,
}

#[derive(Debug)]
enum Pending {
    Subscribe {
        round: Round,
        step: Step,
    },
    Unsubscribe {
        ticket: Ticket,
        filters: Vec<TopicFilter>,
        step: Ending,
    },
    /// An UNSUBSCRIBE whose subscriptions are removed, and that waits until its share groups have committed the leave.
    Leaving {
        ticket: Ticket,
        reasons: Vec<ReasonCode>,
    },
    Publish(Outgoing),
    /// A commit which records that the session's retained messages are all delivered.
    Note,
}

#[derive(Debug)]
enum Step {
    /// Waits until earlier messages are acknowledged.
    Waiting,
    /// Waits for the cluster.
    Watching,
    /// Has the result of each filter's watch, and waits for its turn.
    Watched(Vec<Watched>),
    /// Is inserted, and waits for the commit and for the retained messages.
    Settling {
        reasons: Vec<ReasonCode>,
        /// The newly inserted filters, to be removed if the commit fails.
        new: Vec<TopicFilter>,
        /// The options of an existing subscription changed.
        has_changed: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// Waits until earlier messages are acknowledged.
    Waiting,
    /// Waits until earlier messages have reached the client's mailbox.
    Passing,
    /// Waits for its turn.
    Passed,
    Committing,
}

/// The connection's next action.
pub(crate) enum Next {
    /// Answer the session, then deliver these retained messages, including those still to be read, before any other.
    Answers(Vec<(Ticket, Answer)>, RetainedRead),
    /// Publish a message that was held.
    Publish(Outgoing),
    /// Do nothing: an internal step has completed.
    Noted,
    /// The client has a newer connection.
    TakenOver,
    /// The outcome of a commit is unknown. The connection must close, so that the next one loads the stored state.
    Unknown,
}

impl Next {
    fn unsubscribed(ticket: Ticket, reasons: Vec<ReasonCode>) -> Self {
        let answer = Answer::Unsubscribed(reasons);
        Self::Answers(vec![(ticket, answer)], RetainedRead::default())
    }
}

impl Pending {
    fn held_bytes(&self) -> u32 {
        match self {
            Self::Subscribe { .. } | Self::Unsubscribe { .. } => CHANGE_BYTES,
            Self::Publish(outgoing) => outgoing.held_bytes(),
            Self::Leaving { .. } | Self::Note => 0,
        }
    }
}

impl Subscribing {
    /// Queues a SUBSCRIBE. Call [`begin`](Self::begin) afterwards.
    pub(crate) fn subscribe(
        &mut self,
        ticket: Ticket,
        subscriptions: Vec<Subscription>,
        denied: Vec<usize>,
    ) {
        let mut round = Round::new(ticket, subscriptions, denied);
        if let Some(Pending::Subscribe {
            round: last,
            step: Step::Waiting,
        }) = self.pending.back_mut()
            && last.absorb(&mut round)
        {
            return;
        }
        self.push(Pending::Subscribe {
            round,
            step: Step::Waiting,
        });
    }

    /// Queues an UNSUBSCRIBE. Call [`begin`](Self::begin) afterwards.
    pub(crate) fn unsubscribe(&mut self, ticket: Ticket, filters: Vec<TopicFilter>) {
        self.push(Pending::Unsubscribe {
            ticket,
            filters,
            step: Ending::Waiting,
        });
    }

    /// Whether a PUBLISH has to wait for its turn.
    pub(crate) fn holds_publishes(&self) -> bool {
        match self.pending.front() {
            None => false,
            Some(Pending::Note) => self.pending.len() > 1,
            Some(_) => true,
        }
    }

    /// Whether a held message has a check.
    pub(crate) fn has_checks(&self) -> bool {
        self.pending
            .iter()
            .any(|it| matches!(it, Pending::Publish(it) if it.check.is_some()))
    }

    /// Whether the first pending operation is a message whose verdict is there.
    #[inline]
    pub(crate) fn poll_check(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(Pending::Publish(outgoing)) = self.pending.front_mut() else {
            return false;
        };
        outgoing
            .check
            .as_mut()
            .is_some_and(|it| it.poll(cx).is_ready())
    }

    /// Holds a [compact](Outgoing::compact) PUBLISH until its turn.
    pub(crate) fn hold(&mut self, outgoing: Outgoing) {
        self.push(Pending::Publish(outgoing));
    }

    /// Whether reading must pause.
    pub(crate) const fn is_full(&self) -> bool {
        self.held_bytes >= HELD_BYTES_MAX
    }

    /// The memory of the packets that wait here.
    pub(crate) const fn held_bytes(&self) -> usize {
        self.held_bytes as usize
    }

    fn push(&mut self, pending: Pending) {
        self.held_bytes = self.held_bytes.saturating_add(pending.held_bytes());
        self.pending.push_back(pending);
    }

    fn pop(&mut self) -> Option<Pending> {
        let pending = self.pending.pop_front()?;
        self.first = self.first.wrapping_add(1);
        self.held_bytes = self.held_bytes.saturating_sub(pending.held_bytes());
        debug_assert!(
            !self.is_idle() || self.held_bytes == 0,
            "an empty queue holds no bytes"
        );
        Some(pending)
    }

    /// Takes the held messages of a closing connection, which publishes them without waiting any longer.
    pub(crate) fn take_held(&mut self) -> Vec<Outgoing> {
        self.held_bytes = 0;
        let mut held = Vec::new();
        for pending in &mut self.pending {
            if matches!(pending, Pending::Publish(_))
                && let Pending::Publish(outgoing) = std::mem::replace(pending, Pending::Note)
            {
                held.push(outgoing);
            }
        }
        held
    }

    /// Starts the operations ahead of the first held PUBLISH; their results arrive through the mailbox. Call it only when all published messages are
    /// acknowledged.
    pub(crate) fn begin(&mut self, context: SubscribeContext<'_>) {
        let cluster = context.cluster;
        let handle = context.handle;
        let mut number = self.first;
        let mut batch = WatchBatch::default();
        for pending in &mut self.pending {
            match pending {
                Pending::Subscribe {
                    round: Round { subscriptions, .. },
                    step: step @ Step::Waiting,
                } => {
                    *step = Step::Watching;
                    batch.subscribed = context.subscribers.count_of(handle);
                    batch.rounds.push((number, subscriptions.len()));
                    batch.filters.extend(subscriptions.iter().map(wanted));
                    batch.wants_retained |= subscriptions.iter().any(context::wants_retained);
                }
                Pending::Unsubscribe {
                    filters,
                    step: step @ Ending::Waiting,
                    ..
                } => {
                    *step = Ending::Passing;
                    let filters = filters.clone();
                    task::spawn(pass_all(
                        cluster.clone(),
                        Arc::clone(handle),
                        filters,
                        number,
                    ));
                }
                Pending::Publish(_) => break,
                Pending::Subscribe { .. }
                | Pending::Unsubscribe { .. }
                | Pending::Leaving { .. }
                | Pending::Note => {}
            }
            number = number.wrapping_add(1);
        }
        if !batch.rounds.is_empty() {
            let shares = Arc::clone(context.shares);
            task::spawn(watch_all(
                cluster.clone(),
                shares,
                Arc::clone(handle),
                batch,
            ));
        }
    }

    /// Records that operation `number` has finished its first step: a SUBSCRIBE has its watch results, or the messages before an UNSUBSCRIBE have
    /// been offered.
    pub(crate) fn watched(&mut self, number: u32, watched: Vec<Watched>) {
        let at = number.wrapping_sub(self.first) as usize;
        match self.pending.get_mut(at) {
            Some(Pending::Subscribe { step, .. }) => {
                debug_assert!(matches!(step, Step::Watching), "a round is watched once");
                *step = Step::Watched(watched);
            }
            Some(Pending::Unsubscribe { step, .. }) => {
                debug_assert_eq!(*step, Ending::Passing, "an UNSUBSCRIBE waits once");
                *step = Ending::Passed;
            }
            Some(Pending::Leaving { .. } | Pending::Publish(_) | Pending::Note) | None => {}
        }
    }

    /// Whether nothing is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Frees the queue of an idle connection.
    pub(crate) fn shrink(&mut self) {
        self.pending.shrink_to(0);
    }

    /// Commits that the retained messages of a session are delivered. Only while nothing is pending.
    pub(crate) fn note(&mut self, context: SubscribeContext<'_>, record: Record) {
        let cluster = context.cluster.clone();
        let handle = Arc::clone(context.handle);
        debug_assert!(self.is_idle(), "only the first operation commits");
        self.pending.push_back(Pending::Note);
        task::spawn(note(cluster, handle, record));
    }

    /// Whether deliveries must pause: retained messages come first, or the set of messages in flight is being committed.
    pub(crate) fn holds_deliveries(&self) -> bool {
        matches!(
            self.pending.front(),
            Some(
                Pending::Subscribe {
                    step: Step::Settling { .. },
                    ..
                } | Pending::Unsubscribe {
                    step: Ending::Committing,
                    ..
                }
            )
        )
    }

    /// Whether the first pending operation has changed the node's table, but not yet the session.
    pub(crate) fn is_half_done(&self) -> bool {
        self.holds_deliveries() || matches!(self.pending.front(), Some(Pending::Leaving { .. }))
    }

    /// Advances the first pending operation as far as possible. Call it until it returns `None`. `authorize` checks a subscription again
    /// when it is inserted.
    pub(crate) fn next(
        &mut self,
        context: SubscribeContext<'_>,
        inbox: &mut Inbox,
        session: Option<&Session>,
        authorize: impl FnMut(&Subscription) -> Option<Authorized>,
    ) -> Option<Next> {
        while self.join_first_rounds() {}
        match self.pending.front_mut()? {
            Pending::Subscribe {
                round: Round { subscriptions, .. },
                step,
            } => {
                let Step::Watched(watched) = step else {
                    return None;
                };
                let watched = std::mem::take(watched);
                let inserting = context.insert_all(subscriptions, watched, inbox, authorize);
                *step = Step::Settling {
                    reasons: inserting.reasons,
                    new: inserting.new,
                    has_changed: inserting.has_changed,
                };
                let commit = inserting.commit;
                let retained = inserting.retained;
                let replays = inserting.replays;
                if commit.is_some() || !retained.is_empty() || !replays.is_empty() {
                    let may_owe = subscriptions.iter().any(|it| it.replaces);
                    let owed = if may_owe {
                        inbox.pending_retained()
                    } else {
                        HashSet::new()
                    };
                    let settled = context.settle(commit, retained, owed, replays, None)?;
                    return self.settled(context, inbox, settled);
                }
                self.settled(context, inbox, Settled::at_once())
            }
            Pending::Unsubscribe { filters, step, .. } => {
                if *step != Ending::Passed {
                    return None;
                }
                *step = Ending::Committing;
                if let Some((client, epoch)) = context.persistent {
                    let record = Record::Unsubscribe {
                        client: client.clone(),
                        epoch,
                        filters: filters.clone(),
                        inflight: session.map_or_else(Vec::new, Inbox::unbound),
                    };
                    let retained = RetainedRead::default();
                    let end = context.end_of_replays(filters, inbox);
                    let settled =
                        context.settle(Some(record), retained, HashSet::new(), Vec::new(), end)?;
                    return self.settled(context, inbox, settled);
                }
                self.settled(context, inbox, Settled::at_once())
            }
            Pending::Publish(it) if matches!(it.check.as_deref(), Some(Check::Waiting(_))) => None,
            Pending::Publish(_) => {
                let Some(Pending::Publish(outgoing)) = self.pop() else {
                    return None;
                };
                Some(Next::Publish(outgoing))
            }
            Pending::Leaving { .. } | Pending::Note => None,
        }
    }

    /// Joins the first two operations if both are rounds that wait for their turn. Packets that
    /// arrive one by one during a commit thus share the next one.
    fn join_first_rounds(&mut self) -> bool {
        let mut ready = self.pending.iter_mut().map_while(|pending| match pending {
            Pending::Subscribe {
                round,
                step: Step::Watched(watched),
            } => Some((round, watched)),
            _ => None,
        });
        if let Some((first, watched)) = ready.next()
            && let Some((second, more)) = ready.next()
            && first.absorb(second)
        {
            watched.append(more);
            // The emptied round leaves at the front, so later operations keep their numbers.
            self.pending.swap(0, 1);
            self.pop();
            return true;
        }
        false
    }

    /// Completes the first pending operation with the result of its commit.
    pub(crate) fn settled(
        &mut self,
        context: SubscribeContext<'_>,
        inbox: &mut Inbox,
        mut settled: Settled,
    ) -> Option<Next> {
        let pending = self.pop()?;
        debug_assert!(
            !matches!(pending, Pending::Publish(_)),
            "the result of a commit would drop a held message"
        );
        if let (Pending::Note, Ok(true) | Err(_)) = (&pending, &settled.committed) {
            // If the commit failed, the inbox still knows what was acknowledged, and tells the next connection.
            if settled.committed.is_ok() {
                inbox.handle_retained_stored();
            }
            return Some(Next::Noted);
        }
        let is_kept = match settled.committed {
            // A partition that is full has stored all but the new filters.
            Ok(true) | Err(Error::Full(_)) => true,
            Ok(false) => return Some(Next::TakenOver),
            Err(Error::Unknown(_)) => return Some(Next::Unknown),
            Err(_) => false,
        };
        Some(match pending {
            Pending::Subscribe { round, step } => {
                let Step::Settling {
                    mut reasons,
                    new,
                    has_changed,
                } = step
                else {
                    return None;
                };
                if matches!(settled.committed, Err(Error::Full(_))) {
                    for filter in &new {
                        context.remove(filter, false, inbox);
                    }
                    // Replays are stored only after all subscriptions.
                    let replays = settled.replays.drain(..).map(|it| it.filter);
                    let refused: HashSet<_> = replays.chain(new.iter().cloned()).collect();
                    settled.retained.cancel(&refused);
                    round.refuse(&refused, &mut reasons);
                }
                if !is_kept && has_changed {
                    // The options changed on this node only. A new connection loads the stored ones.
                    return Some(Next::Unknown);
                }
                if !is_kept {
                    for filter in &new {
                        context.remove(filter, false, inbox);
                    }
                    let refused = ReasonCode::UnspecifiedError;
                    reasons
                        .iter_mut()
                        .filter(|reason| !reason.is_error())
                        .for_each(|reason| *reason = refused);
                }
                let retained = if is_kept {
                    for replay in settled.replays {
                        let is_new = new.contains(&replay.filter);
                        inbox.start_replay(replay, is_new, settled.cut.clone());
                    }
                    settled.retained
                } else {
                    RetainedRead::default()
                };
                Next::Answers(round.into_answers(reasons, context), retained)
            }
            Pending::Unsubscribe {
                ticket, filters, ..
            } => {
                let reasons: Vec<_> = if is_kept {
                    filters
                        .iter()
                        .map(|filter| context.unsubscribe(filter, self.rejoins(filter), inbox))
                        .collect()
                } else {
                    vec![ReasonCode::UnspecifiedError; filters.len()]
                };
                if is_kept && filters.iter().any(TopicFilter::is_shared) {
                    // UNSUBACK waits for the leave, so that no later message is assigned to this former member.
                    self.first = self.first.wrapping_sub(1);
                    self.pending
                        .push_front(Pending::Leaving { ticket, reasons });
                    context.settle_leaving(filters);
                    return None;
                }
                Next::unsubscribed(ticket, reasons)
            }
            Pending::Leaving { ticket, reasons } => Next::unsubscribed(ticket, reasons),
            Pending::Publish(_) | Pending::Note => Next::Noted,
        })
    }

    /// Whether a pending SUBSCRIBE has this shared filter. It has joined the group or is joining, and leaving now would cancel that.
    fn rejoins(&self, filter: &TopicFilter) -> bool {
        let is_for = |pending: &Pending| match pending {
            Pending::Subscribe { round, .. } => {
                round.subscriptions.iter().any(|it| it.filter == *filter)
            }
            _ => false,
        };
        filter.is_shared() && self.pending.iter().any(is_for)
    }

    /// Releases the watches and subscriptions of a closed connection, including those of unfinished SUBSCRIBE packets.
    pub(crate) fn close(self, context: SubscribeContext<'_>) {
        for pending in self.pending {
            if let Pending::Subscribe {
                round: Round { subscriptions, .. },
                step: Step::Watched(watched),
            } = pending
            {
                let filters: Vec<_> = subscriptions.iter().map(wanted).collect();
                let cluster = context.cluster;
                let shares = context.shares;
                give_back(cluster, shares, context.handle, &filters, &watched);
            }
        }
        for filter in context.subscribers.remove_all(context.handle) {
            context.cluster.subscriptions.unwatch(&filter);
        }
    }
}

fn wanted(subscription: &Subscription) -> watch::FilterToWatch {
    (subscription.filter.clone(), subscription.options)
}
