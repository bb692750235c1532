//! Attaches a new connection to its session, and ends the client's previous connection. The broker owns the connections, and closes them on
//! request.
//!
//! Only one connection of a client may act at a time. The log of the client's partition decides which: the position of an attach is its
//! *epoch*, and the highest epoch wins. That protects the session, but messages go to the partitions of their topics, which never see the
//! attach. A message of the old connection could still commit there after those of the new one, out of order.
//!
//! So CONNACK waits until the old connection can append nothing more. Usually its node confirms that, which costs one call. If that node is
//! unresponsive, the new node commits a *fence* in every partition, which refuses the client's messages of older epochs. Fences are only
//! the fallback: they cost a commit per partition, and a partition that has one must decode every batch. An unavailable partition
//! is not waited for: its mark keeps the old messages before the new ones (`fences`).
//!
//! ```text
//!   new node                    partition of the client            previous node
//!     │── is it closing? (disconnect.rs) ───────────────────────────────►│
//!     │── Attach (commit.rs) ─────────►│                                 │
//!     │◄──── epoch, superseded ────────│                                 │
//!     │── Supersede ────────────────────────────────────────────────────►│ closes it, waits for its appends
//!     │◄──── gone, the session's progress ───────────────────────────────│
//!     │   not confirmed in time: Fence in every partition; the epoch then keeps the old connection's appends out.
//!     │   Meanwhile Supersede is retried until the node confirms or its incarnation is over, which also ends the wait
//!     │── load the stored session ────►│
//!     │   wait until the previous connection's will is committed (will_order.rs)
//!   CONNACK
//! ```
//!
//! The new node may fail in between. So the partition remembers a superseded connection until it has detached, and
//! each later attach ends it too. If none follows, the partition's leader does (`abandoned`).
//!
//! An attachment outlives its connection until nothing that the connection submitted can still commit (`detaching`). Otherwise a newer
//! connection would find no predecessor, and would neither ask its node nor raise a fence.

mod abandoned;
mod commit;
mod detaching;
mod disconnect;
mod fences;
mod handover;
mod load;
mod pending;
mod quota;
mod will_order;

use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magpie_codec::Text;
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_failpoint::fail_point;
use magpie_partitions::stream::Stream;
use magpie_partitions::{
    Attach, Attached, Detach, Error, Event, Handover, Partitions, Submitted, Timeout,
};
use magpie_state::partition::Superseded;
use magpie_state::{
    ClientId, CloseKind, Epoch, NodeIncarnation, PartitionId, Record, SessionProgress,
};
use magpie_task::{Backoff, OpaqueArc};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::proto;
use crate::sessions::outbox::OutboxProgress;
use detaching::Detaching;
use pending::{Attaching, Pending};

/// How long a CONNACK waits for the previous node to confirm, beyond the cluster's latency.
const CONFIRM_WITHIN: Duration = Duration::from_millis(500);
/// How long the reply to a Supersede waits for an older attach on this node. Shorter than [`CONFIRM_WITHIN`], so that it arrives in time.
const THROUGH_WITHIN: Duration = Duration::from_millis(300);
/// How long a node may take to close superseded connections. After that, they count as not confirmed.
const CLOSE_WITHIN: Duration = Duration::from_secs(15);
/// Maximum attempts per partition to release an ended session again. This bounds the tasks that wait for a partition without a leader.
const RELEASE_ATTEMPTS_MAX: usize = 60;

/// Labels of the takeover metric: the previous node handed over its progress, only confirmed the close, or did neither.
const HANDED_OVER: &str = "handed_over";
const CONFIRMED: &str = "confirmed";
const FENCED: &str = "fenced";

/// Attaches this node's clients, and closes its superseded connections. Cheap to clone.
#[derive(Clone)]
pub struct Takeover {
    inner: OpaqueArc<TakeoverState>,
}

struct TakeoverState {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    events: mpsc::Sender<Event>,
    /// Progress of the outboxes that this node sends, to wait for wills.
    sent: OutboxProgress,
    detaching: Detaching,
    pending: Pending,
}

impl Takeover {
    pub(super) fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        events: mpsc::Sender<Event>,
        sent: OutboxProgress,
    ) -> Self {
        let inner = OpaqueArc::new(TakeoverState {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            events,
            sent,
            detaching: Detaching::default(),
            pending: Pending::default(),
        });
        Self { inner }
    }

    /// Starts to finish abandoned takeovers, once the cluster has formed.
    pub(super) fn form(&self) {
        let Partitions { groups, stop, .. } = &self.inner.partitions;
        groups.lead(stop, self.clone(), abandoned::lead);
    }

    /// Attaches a connection, and returns when CONNACK may be sent. `notes` are committed in the same batch, right after the attach.
    ///
    /// The work runs in its own task, and continues if the caller is cancelled. An attach that stopped halfway could still commit, and
    /// nothing would then close its predecessor or detach it.
    pub(crate) async fn attach(
        &self,
        attach: Attach,
        notes: Vec<Record>,
        on_attached: Box<dyn FnOnce() + Send>,
    ) -> Result<Attached, Error> {
        let client = attach.client.clone();
        let takeover = self.clone();
        let outages = self.inner.partitions.outages();
        let partition = self.partition_of(&client);
        outages.check([partition])?;
        let (outcome_tx, mut outcome_rx) = oneshot::channel();
        magpie_task::spawn(async move {
            let outcome = takeover.attach_to_the_end(attach, notes, on_attached).await;
            if let Err(Ok(attached)) = outcome_tx.send(outcome) {
                takeover.detach(attached.undo(client));
            }
        });
        let within = self.inner.partitions.config.publish_deadline + CONFIRM_WITHIN;
        let waiting = outages.during(partition, &mut outcome_rx);
        let error = match tokio::time::timeout(within, waiting).await {
            Ok(Ok(outcome)) => return outcome.unwrap_or(Err(Error::Stopping)),
            Ok(Err(unavailable)) => unavailable,
            Err(_) => Error::Unknown("the attach timed out"),
        };
        outcome_rx.close();
        // The outcome may have arrived just before the close. The task will not undo it then, so it must not be dropped.
        outcome_rx.try_recv().unwrap_or(Err(error))
    }

    async fn attach_to_the_end(
        &self,
        attach: Attach,
        notes: Vec<Record>,
        on_attached: Box<dyn FnOnce() + Send>,
    ) -> Result<Attached, Error> {
        let began = Instant::now();
        let client = attach.client.clone();
        let owner = attach.owner.clone();
        let usual = self
            .inner
            .partitions
            .config
            .settings
            .get()
            .user_sessions_max;
        let max = attach.user_sessions_max.map_or(usual, u64::from);
        // A client that gets no CONNACK keeps retrying. Wait for an attempt that is still raising fences: if each attempt superseded the
        // one before, each would need fences of its own.
        let deadline = self.inner.partitions.config.publish_deadline;
        if !self
            .inner
            .pending
            .wait_while_fencing(&client, deadline)
            .await
        {
            return Err(Error::NotProposed(
                "an older connection of the client is still being fenced",
            ));
        }
        let (attaching, answer, last_words, discarded) =
            self.commit_attach(attach, notes, began).await?;
        fail_point!("attach.committed", [&*client.0]);
        let epoch = answer.epoch;
        if let Some(owner) = owner
            && answer.owned > 0
            && self.is_over_quota(&owner, &client, answer.owned, max).await
        {
            magpie_metrics::USER_SESSIONS_REFUSED_TOTAL.increment(1);
            // This attach created the session, so ending it loses nothing.
            self.detach(Detach {
                client,
                epoch,
                close_kind: CloseKind::Unused,
                session_expiry_s: Some(0),
                last: None,
                last_seen_ms: None,
            });
            return Err(Error::Full("user_sessions_max"));
        }
        let mut attached = Attached {
            epoch,
            incarnation: epoch,
            session: None,
            discarded,
        };
        let taking_over = async {
            let taking_over = self.take_over(&client, answer, &attaching, &mut attached);
            let outcome = taking_over.await;
            attaching.mark_through();
            outcome
        };
        let (mut outcome, ()) = tokio::join!(
            taking_over,
            self.wait_for_wills(&client, epoch, &last_words)
        );
        // A newer connection may have attached while this one waited.
        if attaching.superseded_by() > epoch {
            outcome = Err(taken_over());
        }
        match outcome {
            Ok(()) => {
                // Before `attaching` is dropped, which lets the client's next attach continue.
                on_attached();
                Ok(attached)
            }
            Err(error) => {
                // The caller never learns the epoch, so it cannot detach.
                self.detach(attached.undo(client));
                Err(error)
            }
        }
    }

    /// Ends the previous connections, then loads the session and adds the progress that was handed over.
    async fn take_over(
        &self,
        client: &ClientId,
        answer: magpie_state::partition::Attached,
        attaching: &Attaching,
        attached: &mut Attached,
    ) -> Result<(), Error> {
        let epoch = answer.epoch;
        // Only persistent sessions store packet identifiers. An earlier one may have been such.
        let is_clean = answer.supersedes_clean && answer.earlier.is_empty();
        // One Supersede ends all connections of a holder, so only its newest one matters.
        let previous = answer.earlier.iter().chain(&answer.superseded);
        let previous: HashMap<_, _> = previous.map(|it| (it.holder, *it)).collect();
        let previous = previous.into_values().map(async |superseded| {
            let result = self
                .end_previous(client, epoch, superseded, attaching)
                .await?;
            // A connection that confirms without progress had no persistent session, and so no packet identifiers.
            if !answer.session_present && !is_clean && (result.left.is_some() || !result.is_gone) {
                self.release_again(client, superseded.epoch);
            }
            // The progress of an older connection is out of date, and its takeover is counted.
            if answer.superseded != Some(superseded) {
                return Ok(None);
            }
            magpie_metrics::TAKEOVERS_TOTAL
                .with(result.how())
                .increment(1);
            Ok::<_, Error>(result.left)
        });
        let left = futures::future::try_join_all(previous).await?;
        let handed_over = left.into_iter().flatten().next().map(|it| it.progress);
        if let Some(progress) = &handed_over {
            let progress = progress.clone();
            self.pass_on(client, Handover { epoch, progress });
        }
        if answer.session_present {
            let mut session = self.load(client, epoch).await?;
            if let Some(progress) = handed_over {
                handover::merge(&mut session, *progress);
            }
            attached.incarnation = session.session;
            attached.session = Some(session);
        } else if let (Some(session), Some(progress)) = (&mut attached.discarded, handed_over) {
            handover::merge(session, *progress);
        }
        Ok(())
    }

    /// Returns when the previous connection can append nothing more, with its progress if its node handed that over. Unless its node has
    /// confirmed the close, the connection is fenced.
    async fn end_previous(
        &self,
        client: &ClientId,
        epoch: Epoch,
        superseded: Superseded,
        attaching: &Attaching,
    ) -> Result<SupersedeResult, Error> {
        let holder = superseded.holder;
        let ours = self.inner.partitions.local;
        if holder.node == ours.node && holder != ours {
            // An earlier incarnation of this node held the connection, so it cannot confirm. Its last batches may still commit in a
            // partition that this incarnation has not written to yet.
            self.fence(client, epoch, holder).await?;
            return Ok(SupersedeResult::default());
        }
        let mut superseding = pin!(self.send_supersede(client, epoch, holder, false));
        // A withdrawn node that still holds a connection is too slow to wait for.
        let within = if self.inner.control.service_of(holder).is_withdrawn {
            Duration::ZERO
        } else {
            CONFIRM_WITHIN + self.inner.members.idle_commit_time()
        };
        let result = tokio::time::timeout(within, &mut superseding).await;
        let mut result = result.ok();
        let mut is_gone = result.as_ref().is_some_and(|result| result.is_gone);
        if !is_gone {
            attaching.mark_fencing();
            let takeover = self.clone();
            let fenced = client.clone();
            let mut fencing = Box::pin(async move { takeover.fence(&fenced, epoch, holder).await });
            // Either is enough. A partition without a leader cannot commit a fence, so a late confirmation may still come first.
            tokio::select! {
                biased;
                () = self.until_gone(client, epoch, holder, superseding, &mut result) => is_gone = true,
                raised = &mut fencing => raised?,
            }
            // The previous node lowers the fences when it has ended the connection.
            let takeover = self.clone();
            let client = client.clone();
            let unfinished = is_gone.then_some(fencing);
            magpie_task::spawn(async move {
                if let Some(fencing) = unfinished {
                    // A queued Fence may commit after this first Unfence, so the fences are lowered again when all are committed.
                    let _ = tokio::join!(
                        fencing,
                        takeover.send_supersede(&client, epoch, holder, true)
                    );
                }
                takeover.supersede_until_gone(client, epoch, holder).await;
            });
        }
        let left = result.and_then(|result| result.left);
        let left = left.filter(|left| left.epoch == superseded.epoch);
        Ok(SupersedeResult { is_gone, left })
    }

    /// Releases the QoS 2 Packet Identifiers of the client's sessions up to `session`, in the background.
    ///
    /// The attach that ended the session has released them too. But until the previous connection was closed or fenced, its publishes could
    /// commit after that release, and store their identifiers again.
    fn release_again(&self, client: &ClientId, session: Epoch) {
        magpie_failpoint::case!("a takeover releases packet ids in every partition");
        let record = [Record::Release {
            client: client.clone(),
            session,
            packet_id: None,
        }];
        let takeover = self.clone();
        magpie_task::spawn(async move {
            let releases = takeover.streams().iter().map(async |stream| {
                for _ in 0..RELEASE_ATTEMPTS_MAX {
                    if let Ok(Submitted::Committed(_)) | Err(_) = stream.commit(&record).await {
                        return;
                    }
                    Backoff::Slow.pause().await;
                }
            });
            futures::future::join_all(releases).await;
        });
    }

    /// Retries the Supersede until the previous node confirms that the connection is gone.
    ///
    /// `first` is the call already made; it is awaited only if `result` is empty. A handover stays in `result` even if later replies lack
    /// it, because the previous node keeps one only briefly.
    async fn until_gone(
        &self,
        client: &ClientId,
        epoch: Epoch,
        holder: NodeIncarnation,
        first: impl Future<Output = SupersedeResult>,
        result: &mut Option<SupersedeResult>,
    ) {
        if result.is_none() {
            *result = Some(first.await);
        }
        while result.as_ref().is_some_and(|result| !result.is_gone) {
            Backoff::Slow.pause().await;
            let again = self.send_supersede(client, epoch, holder, false).await;
            let before = result.take().and_then(|result| result.left);
            *result = Some(SupersedeResult {
                left: again.left.or(before),
                ..again
            });
        }
    }

    /// Asks the previous node to close its fenced connection and lower the fences, until it confirms or its incarnation is over.
    async fn supersede_until_gone(&self, client: ClientId, epoch: Epoch, holder: NodeIncarnation) {
        let parts = &self.inner;
        loop {
            if parts.control.state(|state| state.has_ended(holder)) {
                return;
            }
            if self
                .send_supersede(&client, epoch, holder, true)
                .await
                .is_gone
            {
                return;
            }
            tokio::select! {
                () = parts.partitions.stop.cancelled() => return,
                () = Backoff::Slow.pause() => {}
            }
        }
    }

    async fn send_supersede(
        &self,
        client: &ClientId,
        epoch: Epoch,
        holder: NodeIncarnation,
        fenced: bool,
    ) -> SupersedeResult {
        if holder == self.inner.partitions.local {
            return self.end_held(client, epoch, fenced).await;
        }
        let request = proto::SupersedeRequest {
            client: client.to_string(),
            epoch: epoch.0,
            fenced,
            incarnation: Some(holder.incarnation.counter),
        };
        let calls = &self.inner.partitions.calls;
        let reply = calls.node(holder.node, request, Timeout::Exact(CLOSE_WITHIN));
        reply.await.map(SupersedeResult::from).unwrap_or_default()
    }

    /// The previous node's side of a takeover: closes its connections of `client` below `epoch`. If `fenced`, it also lowers the fences.
    async fn end_held(&self, client: &ClientId, epoch: Epoch, fenced: bool) -> SupersedeResult {
        let Some(left) = self.end_here(client.clone(), epoch).await else {
            return SupersedeResult::default();
        };
        let is_through = self
            .inner
            .pending
            .wait_until_through(client, epoch, THROUGH_WITHIN);
        let is_through = is_through.await;
        // Progress may also come from a connection that has just detached, or from an attach that got a handover and never began. Of equal
        // epochs `max_by_key` takes the last, which is the connection's own, newer progress.
        let passed_on = self.inner.detaching.left(client, epoch);
        let left = passed_on.into_iter().chain(left);
        let left = left.max_by_key(|left| left.epoch);
        if !is_through {
            // An older attach on this node has not closed or fenced its own predecessor yet. Do not confirm: the new node then raises a
            // fence, which covers all older epochs.
            return SupersedeResult {
                is_gone: false,
                left,
            };
        }
        let is_gone = if fenced {
            // Safe, because streams keep their order: each Unfence follows everything that the connection queued. The new node asks again
            // while a fence may be left.
            self.lower_fences(client.clone(), epoch).await
        } else {
            // A submission that timed out may still commit, and only a fence keeps it out.
            let is_overdue = |stream: &Stream| stream.is_overdue(client);
            !self.streams().iter().any(is_overdue)
        };
        SupersedeResult { is_gone, left }
    }

    /// Asks the broker to close the connections of `client` below `epoch`, and waits until their submissions have completed. Returns the
    /// progress of the newest, if it left any. The outer `None` means that the broker did not confirm.
    async fn end_here(&self, client: ClientId, epoch: Epoch) -> Option<Option<Handover>> {
        self.inner.pending.note_superseded(&client, epoch);
        let (gone, is_gone) = oneshot::channel();
        let event = Event::Supersede {
            client,
            epoch,
            gone,
        };
        self.inner.events.send(event).await.ok()?;
        tokio::time::timeout(CLOSE_WITHIN, is_gone).await.ok()?.ok()
    }

    fn stream_of(&self, client: &ClientId) -> &Stream {
        &self.streams()[usize::from(self.partition_of(client).0)]
    }

    fn partition_of(&self, client: &ClientId) -> PartitionId {
        magpie_state::partition_of(&client.0, self.inner.partitions.count())
    }

    fn streams(&self) -> &[Stream] {
        self.inner.partitions.streams()
    }
}

/// The previous node's reply to a Supersede. The default means that there was no reply.
#[derive(Debug, Default)]
struct SupersedeResult {
    /// Whether the connection is closed and can append nothing more.
    is_gone: bool,
    /// The session's progress, if it was handed over.
    left: Option<Handover>,
}

impl SupersedeResult {
    const fn how(&self) -> &'static str {
        match (&self.left, self.is_gone) {
            (Some(_), _) => HANDED_OVER,
            (None, true) => CONFIRMED,
            (None, false) => FENCED,
        }
    }
}

impl From<proto::SupersedeReply> for SupersedeResult {
    fn from(reply: proto::SupersedeReply) -> Self {
        let proto::SupersedeReply {
            gone,
            mut last,
            last_epoch,
        } = reply;
        let progress = if last.is_empty() {
            None
        } else {
            SessionProgress::decode(&mut last).ok()
        };
        Self {
            is_gone: gone,
            left: progress.map(|progress| Handover {
                epoch: Epoch(last_epoch),
                progress: Box::new(progress),
            }),
        }
    }
}

impl From<SupersedeResult> for proto::SupersedeReply {
    fn from(result: SupersedeResult) -> Self {
        let (last, last_epoch) = match result.left {
            Some(Handover { epoch, progress }) => {
                let mut bytes = BytesMut::new();
                progress.encode(&mut bytes);
                (bytes.freeze(), epoch.0)
            }
            None => (Bytes::new(), 0),
        };
        Self {
            gone: result.is_gone,
            last,
            last_epoch,
        }
    }
}

fn taken_over() -> Error {
    Error::Unknown("a newer connection of the client took over")
}

impl Takeover {
    /// Serves a Supersede from a node that has attached a client whose previous connection is on this node.
    pub(crate) async fn serve_supersede(
        &self,
        request: proto::SupersedeRequest,
    ) -> Result<proto::SupersedeReply, Status> {
        self.inner.partitions.check_formed()?;
        let proto::SupersedeRequest {
            client,
            epoch,
            fenced,
            incarnation,
        } = request;
        if incarnation != Some(self.inner.partitions.local.incarnation.counter) {
            // The last batches of an earlier incarnation may still commit, so this one cannot confirm.
            return Ok(SupersedeResult::default().into());
        }
        let client =
            Text::try_from(client).map_err(|_| Status::invalid_argument("not a client id"))?;
        let result = self.end_held(&ClientId(client), Epoch(epoch), fenced).await;
        Ok(result.into())
    }
}
