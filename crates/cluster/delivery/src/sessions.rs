//! The parts of session handling that involve several nodes or partitions. The session state itself is in `magpie_state`.
//!
//! [`takeover`] attaches a connection to its session and closes the previous one. [`outbox`] sends wills, events and session ends to other
//! partitions. `queued_events` finds the sessions for which a message was queued, and `denied` suspends the subscriptions of offline
//! sessions. `unreleased` finds a client's QoS 2 Packet Identifiers.

pub(crate) mod denied;
pub(crate) mod first_attempt;
pub mod outbox;
pub(crate) mod queued_events;
pub mod takeover;
pub(crate) mod unreleased;

use std::sync::Arc;

use futures::future::BoxFuture;
use magpie_codec::{PacketId, TopicFilter};
use magpie_control::{Access, ControlGroup, ControlPlane, Health};
use magpie_partitions::stream::{Records, counting_refusals};
use magpie_partitions::{Attach, Attached, Detach, Error, Event, Partitions, Submitted};
use magpie_state::{
    ClientId, ConnectionDetails, ConnectionRecord, EncodedRecords, Epoch, PartitionId, Position,
    Publish, Record, StoredSubscription,
};
use tokio::sync::mpsc;

use crate::direct::forwarder::Forwarder;
use crate::queued::Queued;
use crate::subscriptions::Subscriptions;
use crate::tail::Feeds;
use outbox::{OutboxParts, OutboxPause, OutboxProgress, WillCheck};
use takeover::Takeover;

/// A Packet Identifier, and a partition that holds it. `None` stands for any identifier: the partition's leader runs a release that cannot
/// list them.
type HeldId = (PacketId, PartitionId);

/// Approximate size of each part of a record that has to be split.
const PART_BYTES: usize = 4 << 20;

/// Attaches connections to their sessions, commits their changes, and detaches them. Cheap to clone.
///
/// A session lives in the partition of its Client Identifier. A connection changes it through this node's stream to that partition, under
/// the epoch of its attachment, so a connection that was taken over can no longer change anything.
#[derive(Clone)]
pub struct Sessions {
    partitions: Partitions,
    control: ControlGroup,
    health: Health,
    /// Serves the calls of other nodes.
    pub takeover: Takeover,
    /// Lets a backup pause this node's outboxes.
    pub pause: OutboxPause,
    /// The progress of this node's outboxes.
    pub sent: OutboxProgress,
    forwarder: Forwarder,
    events: mpsc::Sender<Event>,
}

impl Sessions {
    /// The most sessions that a [progress report](Self::report_progress) should name. Full reports are committed one at a time.
    pub const PROGRESS_SESSIONS_MAX: usize = 512;

    /// Creates the handle; it starts no task.
    pub fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        forwarder: Forwarder,
        events: mpsc::Sender<Event>,
    ) -> Self {
        let sent = OutboxProgress::default();
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            health: plane.health.clone(),
            takeover: Takeover::new(partitions, plane, events.clone(), sent.clone()),
            pause: OutboxPause::default(),
            sent,
            forwarder,
            events,
        }
    }

    /// Starts the tasks of the partitions' leaders, once the cluster has formed.
    pub fn form(
        &self,
        access: &Access,
        queued: &Queued,
        feeds: &Feeds,
        subscriptions: &Subscriptions,
        will_check: WillCheck,
    ) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(
            stop,
            (self.partitions.clone(), feeds.clone()),
            queued_events::lead,
        );
        groups.lead(
            stop,
            (self.partitions.clone(), access.clone(), queued.clone()),
            denied::lead,
        );
        self.takeover.form();
        let outbox = OutboxParts {
            sessions: self.clone(),
            barrier: subscriptions.barrier().clone(),
            will_check,
        };
        groups.lead(stop, Arc::new(outbox), outbox::lead);
    }

    /// Sends each QoS 0 message among `messages`, which a partition has just committed, to one member of each matching share group.
    pub async fn hand_over(&self, messages: &[Publish]) {
        outbox::at_most_once::hand_over(&self.forwarder, &self.events, messages).await;
    }

    /// The position of the message that a publish would repeat, if its partition has one.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the partition does not answer; [`Error::Stopping`].
    pub fn first_attempt<'a>(
        &'a self,
        retry: &'a crate::Retry,
    ) -> BoxFuture<'a, Result<Option<Position>, Error>> {
        Box::pin(first_attempt::find(&self.partitions, retry))
    }

    /// Makes a connection the client's only one, cluster-wide. When this returns, any previous connection is closed or fenced, and the
    /// progress that it handed over is merged into the session.
    ///
    /// # Errors
    /// [`Error::NotProposed`], [`Error::Unknown`] (close the connection), [`Error::Full`], [`Error::Foreign`], [`Error::Stopping`]. The
    /// connection is then not attached.
    pub fn attach(&self, attach: Attach) -> BoxFuture<'_, Result<Attached, Error>> {
        self.attach_then(attach, None, Box::new(|| ()))
    }

    /// As [`attach`](Self::attach). A successful one calls `on_attached` while the client's next attach still waits for it.
    /// With `details`, the connection gets an event even if this node dies.
    pub fn attach_then(
        &self,
        attach: Attach,
        details: Option<ConnectionDetails>,
        on_attached: Box<dyn FnOnce() + Send>,
    ) -> BoxFuture<'_, Result<Attached, Error>> {
        let seen = (attach.session_expiry_s > 0).then(|| Record::ClientSeen {
            client: attach.client.clone(),
            at_ms: self.partitions.clock.now_ms(),
        });
        let opened = details.map(|details| {
            let client = attach.client.clone();
            Record::from(ConnectionRecord::Opened { client, details })
        });
        let notes = opened.into_iter().chain(seen).collect();
        self.run_attach(attach, notes, on_attached)
    }

    /// Attaches, and commits `note` right after the attach if the cluster's data format allows it.
    pub fn attach_with(
        &self,
        attach: Attach,
        note: Option<Record>,
    ) -> BoxFuture<'_, Result<Attached, Error>> {
        self.run_attach(attach, Vec::from_iter(note), Box::new(|| ()))
    }

    fn run_attach(
        &self,
        attach: Attach,
        mut notes: Vec<Record>,
        on_attached: Box<dyn FnOnce() + Send>,
    ) -> BoxFuture<'_, Result<Attached, Error>> {
        Box::pin(async move {
            if self.health.is_split_off() {
                return Err(Error::NotProposed("a seed belongs to another cluster"));
            }
            notes.retain(|it| self.control.allows(it.version()));
            self.takeover.attach(attach, notes, on_attached).await
        })
    }

    /// The filters of a client's session in the local replica, if there is one. They may be stale, but are usually those that an attach
    /// will find.
    pub fn filters_known(&self, client: &ClientId) -> Vec<TopicFilter> {
        let group = self
            .partitions
            .groups
            .partition(self.partitions.of_client(client));
        let session =
            group.and_then(|group| group.with_state(|state| state.sessions().get(client)));
        let subscriptions = session.map(|session| session.subscriptions);
        let filters = subscriptions.into_iter().flatten();
        filters.map(|subscription| subscription.filter).collect()
    }

    /// Detaches a closed connection whose submissions have all completed. The detach runs in the background, and is retried until it
    /// commits or the node stops. It first waits for the client's submissions that ended as [`Submitted::Unknown`]; until then, a newer
    /// connection finds the attachment and fences it.
    ///
    /// Once this returns, a node that takes the session over gets `last` from this node. So call it before the connection leaves the
    /// registry that handles [`Event::Supersede`].
    pub fn detach(&self, detach: Detach) {
        self.takeover.detach(detach);
    }

    /// As [`detach`](Self::detach), with the [end](ConnectionRecord::Closed) of the connection for its event.
    pub fn detach_with(&self, detach: Detach, closed: Option<ConnectionRecord>) {
        drop(self.takeover.begin_detach(detach, closed.map(Record::from)));
    }

    /// Whether connections are to report their start and end for connection events.
    pub fn has_connection_events(&self) -> bool {
        self.partitions.config.settings.get().connection_events
    }

    /// Returns when every [`detach`](Self::detach) so far is committed, so that a stopping node leaves its clients' sessions intact,
    /// including their Packet Identifiers. There is no timeout, but unavailable partitions are skipped.
    pub fn detached(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.takeover.detached())
    }

    /// Commits a [`Record::Subscribe`] or [`Record::Unsubscribe`] of a session. Returns false if it was refused because the client has a
    /// newer connection; this connection must then close.
    ///
    /// # Errors
    /// [`Error::NotProposed`]; [`Error::Unknown`], after which the connection must close; [`Error::Stopping`]; [`Error::Full`] if the
    /// partition has no memory for the new filters, and has replaced only the subscriptions that the session had.
    pub fn commit<'a>(
        &'a self,
        client: &'a ClientId,
        record: Record,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let parts = parts_of(record);
            let is_split = parts.len() > 1;
            let partly = Error::Unknown("only some of the subscriptions are stored");
            for (at, part) in parts.into_iter().enumerate() {
                match self.commit_part(client, part).await {
                    Ok(true) => {}
                    Err(Error::NotProposed(_) | Error::Unavailable(_)) if at > 0 => {
                        return Err(partly);
                    }
                    Err(Error::Full(_)) if is_split => return Err(partly),
                    other => return other,
                }
            }
            Ok(true)
        })
    }

    async fn commit_part(&self, client: &ClientId, record: Record) -> Result<bool, Error> {
        let stream = self.partitions.stream(self.partitions.of_client(client));
        let committed = stream.commit(&[record]).await?.or(
            "the client's partition has no leader",
            "the client's partition did not answer",
        )?;
        committed.check_growth()?;
        Ok(committed.is_whole())
    }

    /// Queues a step of a session's QoS 2 deliveries ([`Record::Bind`], [`Record::Received`]) for its partition. Like
    /// a publish, but accepted even when disk space is low, because completing deliveries frees space.
    ///
    /// # Errors
    /// [`Error::Stopping`]; `done` is then not called.
    pub async fn submit(
        &self,
        client: &ClientId,
        record: Record,
        done: Box<dyn FnOnce(Submitted) + Send>,
    ) -> Result<(), Error> {
        // No need to track a timeout: if the record commits after a takeover, its epoch is refused.
        let records = Records::new(EncodedRecords::of(&[record]), None);
        let stream = self.partitions.stream(self.partitions.of_client(client));
        Ok(stream.submit(records, counting_refusals(done)).await?)
    }

    /// Commits a [`Record::Progress`] of this node's sessions in `partition`. Idempotent.
    ///
    /// # Errors
    /// As [`commit`](Self::commit), but no connection has to close.
    pub fn report_progress(
        &self,
        partition: PartitionId,
        progress: Record,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            magpie_metrics::SESSION_PROGRESS_TOTAL.increment(1);
            let at_ms = self.partitions.clock.now_ms();
            let is_bulk = matches!(&progress, Record::Progress { laggards, joined, .. } if laggards.len() + joined.len() >= Self::PROGRESS_SESSIONS_MAX);
            let records = [progress, Record::NodeAlive { at_ms }];
            let commit = self.partitions.stream(partition).commit(&records);
            let done = if is_bulk {
                self.partitions.bulk.run(commit).await
            } else {
                commit.await
            };
            done?
                .or(
                    "the partition has no leader",
                    "the partition did not answer",
                )
                .map(drop)
        })
    }

    /// The Packet Identifiers of the client's unreleased QoS 2 publishes, including all that were committed before the call.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition has no leader; [`Error::Stopping`].
    pub fn unreleased<'a>(
        &'a self,
        client: &'a ClientId,
    ) -> BoxFuture<'a, Result<Vec<HeldId>, Error>> {
        Box::pin(unreleased::read(&self.partitions, client))
    }

    /// Releases the Packet Identifier of a QoS 2 publish for reuse; `None` releases all those of `session` and older sessions. The release
    /// is committed in `partition`, or in all partitions if that is `None`.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn release<'a>(
        &'a self,
        client: &'a ClientId,
        session: Epoch,
        packet_id: Option<PacketId>,
        partition: Option<PartitionId>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let record = [Record::Release {
                client: client.clone(),
                session,
                packet_id,
            }];
            let partitions = match partition {
                Some(partition) => partition.0..partition.0 + 1,
                None => 0..self.partitions.count(),
            };
            let released = partitions.map(|partition| {
                self.partitions
                    .stream(PartitionId(partition))
                    .commit(&record)
            });
            let mut outcome = Ok(());
            for done in futures::future::join_all(released).await {
                match done? {
                    Submitted::Committed(_) => {}
                    Submitted::Unavailable(partition) => return Err(Error::Unavailable(partition)),
                    Submitted::NotProposed if outcome.is_ok() && partition.is_some() => {
                        outcome = Err(Error::NotProposed("the partition has no leader"));
                    }
                    Submitted::NotProposed | Submitted::NoRoom | Submitted::Unknown => {
                        outcome = Err(Error::Unknown("a partition did not answer a release"));
                    }
                }
            }
            outcome
        })
    }
}

/// Splits a Subscribe record that might not fit into a log entry: each subscription carries a position for every partition that it covers.
fn parts_of(record: Record) -> Vec<Record> {
    let Record::Subscribe {
        client,
        epoch,
        subscriptions,
    } = record
    else {
        return vec![record];
    };
    let bytes_of = |it: &StoredSubscription| {
        it.filter.as_str().len() + it.since.len() * size_of::<(PartitionId, Position)>()
    };
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for subscription in subscriptions {
        if bytes > PART_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += bytes_of(&subscription);
        parts.last_mut().expect("there is one").push(subscription);
    }
    let part = |subscriptions| Record::Subscribe {
        client: client.clone(),
        epoch,
        subscriptions,
    };
    parts.into_iter().map(part).collect()
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use magpie_codec::{SubscriptionOptions, Text};

    use super::*;

    #[test]
    fn a_long_subscribe_is_committed_in_parts() {
        const SUBSCRIPTIONS: usize = 3000;
        let subscription = |number: usize| StoredSubscription {
            filter: TopicFilter::try_from(format!("chat/{number}/#")).expect("a filter"),
            options: SubscriptionOptions::default(),
            id: None,
            since: (0..1024).map(|it| (PartitionId(it), Position(1))).collect(),
            basis: magpie_state::Basis::Own,
        };
        let parts = parts_of(Record::Subscribe {
            client: ClientId(Text::from_static("phone")),
            epoch: Epoch(1),
            subscriptions: (0..SUBSCRIPTIONS).map(subscription).collect(),
        });
        let mut count = 0;
        for part in parts {
            let mut bytes = BytesMut::new();
            part.encode(&mut bytes);
            assert!(bytes.len() < 2 * PART_BYTES, "{}", bytes.len());
            if let Record::Subscribe { subscriptions, .. } = part {
                count += subscriptions.len();
            }
        }
        assert_eq!(count, SUBSCRIPTIONS);
    }
}
