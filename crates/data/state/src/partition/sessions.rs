//! The sessions whose client ids hash to this partition: their connections, their stored state and their expiry.
//!
//! ```text
//!             attach                      detach, expiry > 0
//!   (none) ───────────► attached ───────────────────────────► waiting ──► (none) when the expiry has passed
//!              ▲            │ │ ▲                                │ │
//!              │            │ │ └────────────── attach ──────────┘ │
//!              └────────────┘ └──► (none) on detach, expiry 0      └──► (none) on attach with clean start, and a new one
//!               attach: takeover
//! ```

mod announced;
mod cohorts;
mod cooldowns;
pub(super) mod cursors;
mod deliveries;
mod earlier;
mod effects;
mod filter_summary;
pub(super) mod interest;
mod lifecycle;
pub(super) mod loss_flags;
mod losses;
mod memory;
mod needs;
mod owners;
mod presence;
mod progress;
mod recipients;
mod replays;
mod restore;
mod row;
mod session;
pub(super) mod sorted;
pub(super) mod stored;
mod subscriptions;
mod table;
mod timers;
mod topic_memberships;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use magpie_codec::TopicName;

use self::session::Session;
use self::stored::{SessionSummary, StoredSession};
use super::table as tables;
use crate::wire::client_of_key;
use crate::{ClientId, DecodeError, Epoch, NodeIncarnation, Version};
pub use announced::QueuedMessage;
pub(super) use effects::Effect;
pub use filter_summary::{FilterShape, FilterSummary, HashedTopic};
pub(super) use lifecycle::{AttachError, Ending, NewConnection};
pub use losses::Loss;
pub use needs::{InflightSearch, LowestNeed, Need, NeedsByFilter, NeedsRevision, Tally};
pub use recipients::{NewestMessage, Recipient, Recipients};
pub(super) use subscriptions::SubscribeError;
pub use subscriptions::is_subscribed;
pub use timers::TICK_MS_MAX;

/// All sessions of a partition. Session numbers, and the indexes built on them, are local to this replica. No answer or row depends on
/// them.
#[derive(Debug, Default)]
pub struct Sessions {
    origin: needs::Origin,
    table: table::Table,
    pub(super) cohorts: cohorts::Cohorts,
    pub(super) timers: timers::Timers,
    pub(super) cooldowns: cooldowns::Cooldowns,
    interest: interest::Interest,
    /// The numbers of the sessions that have messages in flight.
    inflight: BTreeSet<u32>,
    pub(super) effects: effects::Effects,
    /// The partition's data format when the current command began.
    version: Version,
    /// The partition's weights of memory at that time.
    pub(super) weights: super::MemoryWeights,
    /// The number of partitions, to each of which a release is sent.
    partitions: u16,
    /// The number of persistent sessions.
    stored: usize,
    pub(super) owners: owners::Owners,
    /// The number of entries dropped from rows at a limit. It is local to this replica.
    entries_cut: u64,
}

/// The error for a record whose client has a newer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Superseded;

impl Sessions {
    /// The number of sessions, persistent or not.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    /// The number of persistent sessions.
    pub const fn stored_count(&self) -> usize {
        self.stored
    }

    /// The number of sessions that a user owns, persistent or not.
    pub fn owned_count(&self, owner: &str) -> u32 {
        self.owners.count(owner)
    }

    /// The client ids of a user's persistent sessions, in an order that differs between replicas.
    pub fn persistent_clients_of(&self, owner: &str) -> Vec<ClientId> {
        let numbers = self.owners.persistent_sessions(owner).into_iter();
        numbers
            .map(|number| self.table.at(number).client_id())
            .collect()
    }

    /// The number of entries dropped from session rows since this replica started, because they exceeded a limit that no correct node
    /// reaches.
    pub const fn entries_cut(&self) -> u64 {
        self.entries_cut
    }

    /// The number of attached clients.
    pub fn attached_count(&self) -> usize {
        self.cohorts.attached()
    }

    /// The epoch of the latest attachment of `client`, and the node incarnation that holds the connection.
    pub fn attachment(&self, client: &ClientId) -> Option<(Epoch, NodeIncarnation)> {
        self.table.get(&client.0)?.attached()
    }

    /// The number of persistent sessions of each user.
    pub(super) fn persistent_counts(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.owners.persistent_counts(self.stored)
    }

    pub(super) fn has_timers(&self) -> bool {
        !self.timers.is_empty() || !self.cooldowns.is_empty()
    }

    /// Sets the context for the next command.
    pub(super) const fn prepare(&mut self, partitions: u16, emits_events: bool, version: Version) {
        self.version = version;
        self.partitions = partitions;
        self.effects.emits_events = emits_events;
    }

    /// The session of `client`. A non-persistent session consists only of its attachment.
    pub fn get(&self, client: &ClientId) -> Option<StoredSession> {
        let session = self.table.get(&client.0)?;
        let cursors = self.cohorts.cursors_of(session);
        let mut inflight = session.inflight().to_vec();
        inflight.retain(|it| !cursors::is_over(&cursors, it));
        Some(StoredSession {
            session: session.incarnation,
            attached: session.attached(),
            session_expiry_s: session.expiry_s,
            subscriptions: session.subscriptions.iter().map(|it| it.stored()).collect(),
            earlier: session.earlier_subscriptions(),
            cursors,
            inflight,
            lost: session.lost(),
            has_loss: session.loss().is_some(),
            replays: session.replays().cloned().unwrap_or_default(),
            is_restored: session.is_restored,
            owner: session.owner(),
            last_seen_ms: self.cohorts.last_seen_ms(session),
        })
    }

    /// Lists the offline sessions that queue messages, from the session number `from`, and returns where to continue. It passes about
    /// `budget` sessions and subscriptions, so a page can be empty. The order differs between replicas. Attached sessions are left out,
    /// because only their nodes know which messages are in flight.
    pub fn offline(
        &self,
        from: u32,
        mut budget: usize,
    ) -> (Vec<(ClientId, StoredSession)>, Option<u32>) {
        let mut found = Vec::new();
        for (number, slot) in self.table.slots_from(from) {
            if budget == 0 {
                return (found, Some(number));
            }
            budget -= 1;
            let Some(session) = slot.filter(|it| it.attachment.is_none()) else {
                continue;
            };
            budget = budget.saturating_sub(session.subscriptions.len());
            if session.subscriptions.iter().any(|it| it.holds_messages()) {
                let client = session.client_id();
                let stored = self.get(&client);
                found.extend(stored.map(|stored| (client, stored)));
            }
        }
        (found, None)
    }

    /// Lists up to `limit` sessions after the client id `after`, ordered by client id.
    pub fn after(&self, after: Option<&ClientId>, limit: usize) -> Vec<SessionSummary> {
        let sessions = self.table.after(after.map(|after| &*after.0));
        sessions
            .take(limit)
            .map(|it| SessionSummary::new(self, it))
            .collect()
    }

    /// Whether any session queues the messages of `topic`.
    pub fn queues(&self, topic: &TopicName) -> bool {
        let mut is_found = false;
        self.interest.for_each_filter(topic, |_, _| is_found = true);
        is_found
    }

    /// A counter that rises whenever a session may have changed. It is not comparable between replicas.
    pub const fn changes(&self) -> u64 {
        self.table.changes()
    }

    /// Adds a loaded session to the derived indexes and counters.
    fn index(&mut self, number: u32) {
        let session = self.table.at(number);
        self.stored += usize::from(session.is_persistent);
        self.owners.link(session, number);
        for subscription in session.subscriptions.iter() {
            if subscription.holds_messages() {
                self.interest.add(&subscription.topic_filter(), number);
            }
        }
        self.timers.set(session, number);
        if !session.inflight().is_empty() {
            self.inflight.insert(number);
        }
        if let Some((_, holder)) = session.attached() {
            self.cohorts.attach(holder, (session.incarnation, number));
        }
    }

    /// The row keys. It may leave out those for whose checksum `is_wanted` is false.
    pub(super) fn keys(&self, is_wanted: impl Fn(u32) -> bool) -> impl Iterator<Item = Vec<u8>> {
        let sessions = self.table.select(is_wanted).map(|it| key(&it.client));
        let clock = (self.timers.now_ms() > 0).then(|| vec![tables::CLOCK]);
        sessions
            .chain(self.cohorts.keys())
            .chain(self.cooldowns.keys())
            .chain(clock)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let number = self.table.find(std::str::from_utf8(key).ok()?)?;
        Some(row::encode(self.table.at(number)))
    }

    pub(super) fn load(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let client = client_of_key(key)?;
        let mut session = row::decode(&client, &mut value)?;
        if let Some(owner) = session.owner.take() {
            session.owner = Some(self.owners.count_in(&owner));
        }
        let number = self.table.insert(session);
        self.index(number);
        self.settle_memory();
        Ok(())
    }
}

fn key(client: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(client.len() + 1);
    key.put_u8(tables::SESSION);
    key.put_slice(client.as_bytes());
    key
}

impl SessionSummary {
    /// All sessions of a user, in an order that differs between replicas. Returns `None` if there are more than `limit`.
    pub fn of_user(sessions: &Sessions, owner: &str, limit: usize) -> Option<Vec<Self>> {
        let numbers = sessions.owners.sessions(owner);
        let summaries = numbers.map(|it| Self::new(sessions, sessions.table.at(it)));
        (sessions.owned_count(owner) as usize <= limit).then(|| summaries.collect())
    }

    fn new(sessions: &Sessions, session: &Session) -> Self {
        Self {
            client: session.client_id(),
            session: session.incarnation,
            attached: session.attached(),
            session_expiry_s: session.expiry_s,
            subscriptions: session.subscriptions.len(),
            owner: session.owner(),
            last_seen_ms: sessions.cohorts.last_seen_ms(session),
        }
    }
}
