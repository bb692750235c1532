//! The connections whose event on `$events/connections/CLIENT` is not published yet. See ADR 75.
//!
//! ```text
//!            Opened          Closed, or its node has ended          EmitConnectionEvents
//!   (none) ──────────► open ───────────────────────────────► ended ─────────────────────► outbox
//!                        └──► (none) on a detach without Closed, as after a refused CONNECT
//! ```
//!
//! A connection has its own row, because it outlives its attachment when it is taken over. The
//! event leaves in the command that removes the row, so it is published once.

mod event;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use magpie_codec::Text;

use crate::partition::restore::split::Children;
use crate::partition::{Changed, Outbox, PartitionState, table};
use crate::wire::{Wire, client_of_key, layout, read_compact, read_epoch, read_whole};
use crate::{
    ClientId, ConnectionDetails, ConnectionRecord, DecodeError, Epoch, NodeIncarnation, Position,
    Record,
};

pub use event::connection_topic;

// All replicas must use the same values.
/// The most events that one command publishes, to keep `apply` short.
const EMITTED_MAX: usize = 2048;
/// The memory of ended connections from which further events are dropped: about 40,000 of them.
const ENDED_BYTES_MAX: u64 = 16 << 20;
/// The memory of a connection without its names.
const CONNECTION_BYTES: usize = 352;

/// The causes that no node reports.
const NODE_LOST: &str = "node_lost";
const SESSION_DELETED: &str = "session_deleted";

/// The connections of this partition's client ids that are owed an event.
#[derive(Debug, Default)]
pub struct Connections {
    all: BTreeMap<(ClientId, Epoch), Connection>,
    /// The connections whose event is due, oldest first. It is derived, like the sizes.
    ended: BTreeSet<(Epoch, ClientId)>,
    bytes: u64,
    ended_bytes: u64,
    /// The events dropped since the last `EmitConnectionEvents`. It is local to this replica.
    dropped: u64,
}

#[derive(Debug, Clone)]
struct Connection {
    holder: NodeIncarnation,
    details: ConnectionDetails,
    has_ended: bool,
    /// When it ended, in Unix milliseconds. Until its node reports that, it is the time at which
    /// the client connected again, if it has.
    time_ms: Option<u64>,
    /// `None` until the cause is known, and for a connection that ended with its node.
    cause: Option<Text>,
}

layout! { struct Connection { holder, details, has_ended, time_ms, cause: read_compact } }

impl PartitionState {
    /// The connections that are owed an event.
    pub const fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Returns false if the record is refused.
    pub(crate) fn apply_connection(
        &mut self,
        at: Position,
        holder: NodeIncarnation,
        record: ConnectionRecord,
    ) -> bool {
        let can_emit = self.can_emit_events();
        let (connections, changed) = (&mut self.connections, &mut self.changed);
        let is_attached = |client: &ClientId, epoch: Epoch| {
            self.sessions.attachment(client) == Some((epoch, holder))
        };
        match record {
            ConnectionRecord::Opened { client, details } => {
                let epoch = Epoch::at(at.index(), at.ordinal().saturating_sub(1));
                if is_attached(&client, epoch) {
                    connections.open((client, epoch), holder, details, changed);
                }
            }
            ConnectionRecord::Closed {
                client,
                epoch,
                details,
                time_ms,
                cause,
            } => {
                if is_attached(&client, epoch) || self.predecessors.contains(&client, epoch) {
                    let ended = Connection {
                        holder,
                        details,
                        has_ended: true,
                        time_ms: Some(time_ms),
                        cause: Some(cause),
                    };
                    connections.close((client, epoch), ended, changed);
                }
            }
            ConnectionRecord::Forget(user) => {
                connections.erase_users(|it| it == user.as_str(), changed);
            }
            ConnectionRecord::Receipts {
                client,
                epoch,
                user,
                events,
            } => {
                let is_open =
                    is_attached(&client, epoch) || self.predecessors.contains(&client, epoch);
                if !is_open || !can_emit {
                    return false;
                }
                for receipt in event::receipts(&client, user.as_ref(), events) {
                    self.outbox.send(&Record::Publish(receipt), changed);
                }
            }
        }
        true
    }
}

impl Connections {
    /// Whether any event is due.
    pub fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// The number of events that this replica has dropped at the limit since events were last
    /// [emitted](crate::partition::PartitionCommand::EmitConnectionEvents).
    pub const fn dropped(&self) -> u64 {
        self.dropped
    }

    pub(crate) const fn memory(&self) -> u64 {
        self.bytes
    }

    fn open(
        &mut self,
        id: (ClientId, Epoch),
        holder: NodeIncarnation,
        details: ConnectionDetails,
        changed: &mut Changed,
    ) {
        if let Some(previous) = self.previous_mut(&id, changed) {
            previous.time_ms.get_or_insert(details.connected_ms);
        }
        let connection = Connection {
            holder,
            details,
            has_ended: false,
            time_ms: None,
            cause: None,
        };
        changed.insert(key(&id));
        self.insert(id, connection);
    }

    fn close(&mut self, id: (ClientId, Epoch), mut ended: Connection, changed: &mut Changed) {
        let known = self.remove(&id, changed);
        ended.cause = known.and_then(|it| it.cause).or(ended.cause);
        if self.ended_bytes >= ENDED_BYTES_MAX {
            self.dropped += 1;
            return;
        }
        changed.insert(key(&id));
        self.insert(id, ended);
    }

    /// Notes that the attach at `epoch` deletes the session. The node of the connection that it
    /// supersedes sees only a takeover.
    pub(crate) fn session_deleted(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        changed: &mut Changed,
    ) {
        if let Some(previous) = self.previous_mut(&(client.clone(), epoch), changed)
            && previous.time_ms.is_none()
            && !previous.has_ended
        {
            previous.cause = Some(Text::from_static(SESSION_DELETED));
        }
    }

    /// Forgets a connection that detaches without having reported its end.
    pub(crate) fn detach(&mut self, client: &ClientId, epoch: Epoch, changed: &mut Changed) {
        let id = (client.clone(), epoch);
        if self.all.get(&id).is_some_and(|it| !it.has_ended) {
            self.remove(&id, changed);
        }
    }

    /// Ends the connections of an ended incarnation and of older ones.
    pub(crate) fn end_stream(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        for (id, connection) in &mut self.all {
            let is_over = connection.holder.node == stream.node
                && connection.holder.incarnation.counter <= stream.incarnation.counter;
            if is_over && !connection.has_ended {
                connection.has_ended = true;
                self.ended.insert((id.1, id.0.clone()));
                self.ended_bytes += connection.memory(&id.0);
                changed.insert(key(id));
            }
        }
    }

    pub(crate) fn erase_users(&mut self, is_erased: impl Fn(&str) -> bool, changed: &mut Changed) {
        let erased = self
            .all
            .iter()
            .filter(|(_, it)| it.details.user.as_deref().is_some_and(&is_erased));
        for id in Vec::from_iter(erased.map(|(id, _)| id.clone())) {
            self.remove(&id, changed);
        }
    }

    /// Moves due events into the outbox until it holds `bytes_max`. With `is_on` false, it discards them.
    pub(crate) fn emit(
        &mut self,
        now_ms: u64,
        is_on: bool,
        outbox: &mut Outbox,
        bytes_max: u64,
        changed: &mut Changed,
    ) {
        self.dropped = 0;
        for _ in 0..EMITTED_MAX {
            let has_space = outbox.bytes_with_open() < bytes_max;
            let Some((epoch, client)) = self.ended.first().filter(|_| has_space) else {
                return;
            };
            let id = (client.clone(), *epoch);
            let ended = self.remove(&id, changed).expect("the index is derived");
            let time_ms = ended.time_ms.unwrap_or(now_ms);
            let cause = ended.cause.as_deref().unwrap_or(NODE_LOST);
            if is_on && let Some(event) = event::publish(&id.0, &ended.details, time_ms, cause) {
                outbox.send(&Record::Publish(event), changed);
            }
        }
    }

    pub(crate) fn split(&self, children: &mut Children<'_>) {
        for (id, connection) in &self.all {
            let child = &mut children.of(&id.0.0).connections;
            child.insert(id.clone(), connection.clone());
        }
    }

    /// Lends the client's newest connection before `id` for a change of its time or cause.
    fn previous_mut(
        &mut self,
        id: &(ClientId, Epoch),
        changed: &mut Changed,
    ) -> Option<&mut Connection> {
        let older = self.all.range_mut(..id).next_back();
        let (previous, connection) = older.filter(|(it, _)| it.0 == id.0)?;
        changed.insert(key(previous));
        Some(connection)
    }

    fn insert(&mut self, id: (ClientId, Epoch), connection: Connection) {
        let bytes = connection.memory(&id.0);
        self.bytes += bytes;
        if connection.has_ended {
            self.ended_bytes += bytes;
            self.ended.insert((id.1, id.0.clone()));
        }
        self.all.insert(id, connection);
    }

    fn remove(&mut self, id: &(ClientId, Epoch), changed: &mut Changed) -> Option<Connection> {
        let connection = self.all.remove(id)?;
        changed.insert(key(id));
        let bytes = connection.memory(&id.0);
        self.bytes -= bytes;
        if connection.has_ended {
            self.ended_bytes -= bytes;
            self.ended.remove(&(id.1, id.0.clone()));
        }
        Some(connection)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.all.keys().map(key)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let id = read_key(Bytes::copy_from_slice(key)).ok()?;
        self.all.get(&id).map(Wire::to_row)
    }

    pub(crate) fn load(&mut self, key: Bytes, value: Bytes) -> Result<(), DecodeError> {
        self.insert(read_key(key)?, read_whole(value, "connection")?);
        Ok(())
    }
}

impl Connection {
    fn memory(&self, client: &ClientId) -> u64 {
        let details = &self.details;
        let user = details.user.as_deref().map_or(0, str::len);
        let names = client.0.len() + user + details.node.len() + details.address.len();
        (CONNECTION_BYTES + names) as u64
    }
}

fn key((client, epoch): &(ClientId, Epoch)) -> Vec<u8> {
    let mut key = vec![table::CONNECTION];
    key.put_u64_le(epoch.0);
    key.put_slice(client.0.as_bytes());
    key
}

fn read_key(mut key: Bytes) -> Result<(ClientId, Epoch), DecodeError> {
    let epoch = read_epoch(&mut key)?;
    Ok((client_of_key(key)?, epoch))
}
