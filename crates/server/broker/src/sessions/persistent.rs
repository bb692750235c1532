//! Commits a persistent session's QoS 2 state, its Session Expiry Interval, and that a loss was reported.
//!
//! The state consists of the packet ids of outbound QoS 2 deliveries, and the releases of inbound ones. The session decides what must be stored
//! before PUBLISH, PUBREL or PUBCOMP is sent; the results return through the mailbox. Cursors are reported by `delivery::progress` instead.

use std::sync::Arc;

use futures::future::try_join_all;
use magpie_cluster::{Cluster, Error, Submitted};
use magpie_codec::PacketId;
use magpie_session::{Answer, Eviction, Session, Ticket};
use magpie_state::{Binding, ClientId, Epoch, LossRecord, NOWHERE, PartitionId, Position, Record};

use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, Stored};
use crate::publish::InheritedIds;
use crate::task;

/// An attached connection's link to its persistent session.
#[derive(Debug)]
pub(crate) struct PersistentSession {
    pub(crate) client: ClientId,
    pub(crate) epoch: Epoch,
    /// The epoch of the attach that created the session.
    pub(crate) incarnation: Epoch,
    pub(crate) qos2: PendingQos2,
    /// The Session Expiry Interval of the CONNECT, while the stored one is longer or the session is marked as restored.
    pub(crate) lower_expiry_s: Option<u32>,
    /// How this connection reports the session's lost queued messages, until that is confirmed.
    pub(crate) loss_report: Option<LossReport>,
    /// The number of pending commits of where memberships' subscriptions began. Deliveries wait for them.
    pub(crate) unstored_starts: u32,
    /// The packet id that was last stored in each slot; see [`direct_binding`](Self::direct_binding).
    direct_slots: Vec<PacketId>,
}

/// The way in which a connection reports lost queued messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossReport {
    /// CONNACK has `magpie-lost`. It may not arrive, so the client must answer a later packet.
    Connack,
    /// CONNACK cannot carry the report, so only the `connected` event does.
    Event,
}

/// QoS 2 state to commit at the end of the burst, with the tickets that wait for it.
#[derive(Debug, Default)]
pub(crate) struct PendingQos2 {
    bindings: Vec<Binding>,
    binds: Vec<Ticket>,
    receipts: Vec<PacketId>,
    receives: Vec<Ticket>,
}

/// The partitions that may hold the packet id of an inbound QoS 2 message.
pub(crate) enum Holders {
    /// An earlier connection received the message.
    Any,
    Known {
        /// The message's partition, unless it is of the direct class.
        own: Option<PartitionId>,
        /// Present if an earlier connection may have abandoned another message under this id.
        inherited: Option<InheritedIds>,
    },
}

impl PersistentSession {
    pub(crate) fn new(client: ClientId, epoch: Epoch, incarnation: Epoch) -> Self {
        Self {
            client,
            epoch,
            incarnation,
            qos2: PendingQos2::default(),
            lower_expiry_s: None,
            loss_report: None,
            unstored_starts: 0,
            direct_slots: Vec::new(),
        }
    }

    /// The binding of a direct message. It cannot be sent again, but if this node dies, the next connection must release its packet id.
    /// Otherwise the client would take a later message with that id for a duplicate.
    ///
    /// Its position names a slot of this connection, and replaces that slot's earlier binding. So the stored session has no more of them
    /// than were in flight at once.
    pub(crate) fn direct_binding(&mut self, packet_id: PacketId, session: &Session) -> Binding {
        let slots = &mut self.direct_slots;
        let free = slots
            .iter()
            .position(|it| *it == packet_id || !session.is_inflight(*it));
        let slot = free.unwrap_or(slots.len());
        slots.resize(slots.len().max(slot + 1), packet_id);
        slots[slot] = packet_id;
        Binding {
            packet_id,
            partition: NOWHERE,
            position: Position::at(self.epoch.index(), slot as u32),
            share: None,
            copy: 0,
        }
    }

    /// The CONNECT is accepted, so its Session Expiry Interval now applies. The commit is retried: if this node fails, no detach sets it,
    /// and the session would keep the longer interval, which may be unlimited.
    pub(crate) fn accept(&mut self, cluster: &Cluster) {
        if let Some(session_expiry_s) = self.lower_expiry_s.take() {
            let record = Record::SetExpiry {
                client: self.client.clone(),
                epoch: self.epoch,
                session_expiry_s,
            };
            self.commit_in_background(cluster, record);
        }
        if self.loss_report == Some(LossReport::Event) {
            self.confirm_loss(cluster);
        }
    }

    /// The client has acknowledged a delivery, so it has read the CONNACK before it.
    #[inline]
    pub(crate) fn handle_acknowledgement(&mut self, cluster: &Cluster) {
        if self.loss_report.is_some() {
            self.confirm_loss(cluster);
        }
    }

    #[cold]
    fn confirm_loss(&mut self, cluster: &Cluster) {
        let record = LossRecord::Confirm {
            client: self.client.clone(),
            epoch: self.epoch,
            needs_event: self.loss_report.take() == Some(LossReport::Event),
        };
        self.commit_in_background(cluster, record.into());
    }

    fn commit_in_background(&self, cluster: &Cluster, record: Record) {
        let cluster = cluster.clone();
        let client = self.client.clone();
        task::spawn(async move {
            while let Err(
                error @ (Error::NotProposed(_) | Error::Unavailable(_) | Error::Unknown(_)),
            ) = cluster.sessions.commit(&client, record.clone()).await
            {
                cluster.outages.pause_after(&error).await;
            }
        });
    }

    /// Ends a burst, and submits the collected QoS 2 state. The returned future must complete before the next burst ends.
    pub(crate) fn end_burst(
        &mut self,
        cluster: &Cluster,
        handle: &Arc<Handle>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let PendingQos2 {
            bindings,
            binds,
            receipts,
            receives,
        } = std::mem::take(&mut self.qos2);
        if binds.is_empty() && receives.is_empty() {
            return None;
        }
        let mut submissions = Vec::new();
        if !binds.is_empty() {
            let record = Record::Bind {
                client: self.client.clone(),
                epoch: self.epoch,
                bindings,
            };
            submissions.push((record, binds, Stored::Bindings));
        }
        if !receives.is_empty() {
            let record = Record::Received {
                client: self.client.clone(),
                epoch: self.epoch,
                packet_ids: receipts,
            };
            submissions.push((record, receives, Stored::Receipts));
        }
        let cluster = cluster.clone();
        let handle = Arc::clone(handle);
        let client = self.client.clone();
        Some(async move {
            for (record, tickets, answer) in submissions {
                let handle = Arc::clone(&handle);
                let done = move |submitted: Submitted| {
                    handle.notify(MailboxEvent::Stored {
                        tickets,
                        answer,
                        is_stored: is_stored(&submitted),
                    });
                };
                // Submitting fails only when the node is stopping.
                if cluster
                    .sessions
                    .submit(&client, record, Box::new(done))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        })
    }

    /// Releases the packet id of an inbound QoS 2 message.
    pub(crate) fn release(
        &self,
        cluster: &Cluster,
        handle: &Arc<Handle>,
        ticket: Ticket,
        packet_id: PacketId,
        holders: Holders,
    ) -> impl Future<Output = ()> + Send + use<> {
        let cluster = cluster.clone();
        let handle = Arc::clone(handle);
        let client = self.client.clone();
        let session = self.incarnation;
        async move {
            let release = |partition| {
                cluster
                    .sessions
                    .release(&client, session, Some(packet_id), partition)
            };
            let released = match holders {
                Holders::Any => release(None).await,
                Holders::Known { own, inherited } => {
                    let releasing = async {
                        let mut all = match inherited {
                            Some(it) => it.take(&cluster, &client, packet_id).await?,
                            None => Vec::new(),
                        };
                        all.extend(own.filter(|it| !all.contains(it)));
                        try_join_all(all.into_iter().map(Some).map(release)).await
                    };
                    releasing.await.map(drop)
                }
            };
            handle.notify(MailboxEvent::Released {
                ticket,
                result: released.map_err(|it| it.outage()),
            });
        }
    }
}

impl PendingQos2 {
    pub(crate) fn bind(&mut self, ticket: Ticket, binding: Binding) {
        self.binds.push(ticket);
        self.bindings.push(binding);
    }

    pub(crate) fn received(&mut self, ticket: Ticket, packet_id: PacketId) {
        self.receives.push(ticket);
        self.receipts.push(packet_id);
    }
}

/// Maps a failed submission to the reason for closing the connection.
fn is_stored(submitted: &Submitted) -> Result<(), Eviction> {
    match submitted {
        Submitted::Committed(committed) if committed.is_whole() => Ok(()),
        Submitted::Committed(_) => Err(Eviction::TakenOver),
        Submitted::NotProposed
        | Submitted::Unavailable(_)
        | Submitted::NoRoom
        | Submitted::Unknown => Err(Eviction::Busy),
    }
}

impl From<Stored> for Answer {
    fn from(stored: Stored) -> Self {
        match stored {
            Stored::Bindings => Self::Bound,
            Stored::Receipts => Self::ReceivedStored,
        }
    }
}
