//! The part of a connection that other tasks can see: its identity, its counters and its mailbox.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwapOption;
use magpie_auth::{CertificateNames, Identity};
use magpie_cluster::Clock;
use magpie_cluster::ShareMember;
use magpie_codec::ProtocolVersion;
use magpie_state::{ClientId, Epoch, ShareSession};
use magpie_transport::{Peer, Transport};

use crate::chats::auth::UserMemberships;
use crate::mailbox::{Mailbox, MailboxConfig, MailboxEvent};

/// The shared view of one connection. The connection task owns all other state.
#[derive(Debug)]
pub(crate) struct Handle {
    /// Unique within this incarnation of the node.
    pub(crate) number: u64,
    pub(crate) peer: Peer,
    pub(crate) accepted_at: Instant,
    /// Dates the instants of this connection.
    clock: Clock,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) traffic: Traffic,
    /// When data was last read from the client, in milliseconds after `accepted_at`.
    heard_after_ms: AtomicU64,
    /// Set when the attach begins.
    connect: OnceLock<ConnectInfo>,
    /// Set after authentication, and replaced by re-authentication.
    identity: ArcSwapOption<Identity>,
    /// Set during the attach if the cluster uses topic memberships, and replaced when they change.
    memberships: ArcSwapOption<UserMemberships>,
    /// The cluster has attached the connection, whether or not its task knows yet.
    is_committed: AtomicBool,
    /// 0 until attached.
    epoch: AtomicU64,
    /// Set at attach, if the session is persistent.
    share_session: OnceLock<ShareSession>,
    /// Whether share groups skip the connection because it is stalled. Only its task writes.
    is_paused: AtomicBool,
    /// See [`footprint`](Self::footprint). Only its task writes.
    backlog_bytes: AtomicU32,
    lasting_kib: AtomicU16,
}

/// The parameters of the CONNECT.
#[derive(Debug)]
pub(crate) struct ConnectInfo {
    pub(crate) client: ClientId,
    pub(crate) version: ProtocolVersion,
    pub(crate) keep_alive_s: u16,
    pub(crate) session_expiry_s: u32,
    pub(crate) packet_bytes_max: Option<NonZeroU32>,
    pub(crate) has_prompt_will: bool,
    pub(crate) has_assigned_id: bool,
    /// The unacknowledged deliveries. Only the task writes. It is here because it fits into this
    /// struct's padding, and every idle connection pays for the size of a handle.
    pub(crate) inflight: AtomicU16,
}

/// Counts one connection's Application Messages. Only its task writes.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
}

/// A connected client, for the operator.
#[derive(Debug, Clone)]
pub struct ClientInfo {
    /// Client Identifier.
    pub client: ClientId,
    /// The authenticated user name.
    pub username: Option<String>,
    /// The authentication method: `anonymous`, `users`, `scram`, `jwt`, `http` or `certificate`.
    pub authenticated_by: &'static str,
    /// Address of the client.
    pub remote: SocketAddr,
    /// The name of its listener; `None` for a client within this process.
    pub listener: Option<String>,
    /// The transport of the connection.
    pub transport: Transport,
    /// The names in its client certificate, if it presented one.
    pub certificate: Option<Arc<CertificateNames>>,
    /// The MQTT version.
    pub version: ProtocolVersion,
    /// When the connection was accepted.
    pub connected_at: SystemTime,
    /// The requested Keep Alive in seconds; 0 is off.
    pub keep_alive_s: u16,
    /// The epoch of its attachment; a newer connection has a higher one.
    pub epoch: Epoch,
    /// Subscriptions, shared ones included.
    pub subscriptions: usize,
    /// PUBLISH packets from the client.
    pub messages_received: u64,
    /// Payload bytes from the client.
    pub bytes_received: u64,
    /// PUBLISH packets to the client.
    pub messages_sent: u64,
    /// Payload bytes to the client.
    pub bytes_sent: u64,
    /// Messages queued in its mailbox.
    pub waiting: usize,
    /// Bytes queued in its mailbox.
    pub waiting_bytes: usize,
    /// QoS 1 and 2 deliveries that the client has not acknowledged.
    pub inflight: u16,
    /// When data was last read from the client, in Unix milliseconds.
    pub heard_ms: u64,
}

impl Handle {
    pub(crate) fn new(number: u64, peer: Peer, mailbox: &MailboxConfig, clock: Clock) -> Self {
        Self {
            number,
            peer,
            accepted_at: Instant::now(),
            clock,
            mailbox: Arc::new(Mailbox::new(mailbox)),
            traffic: Traffic::default(),
            heard_after_ms: AtomicU64::new(0),
            connect: OnceLock::new(),
            identity: ArcSwapOption::empty(),
            memberships: ArcSwapOption::empty(),
            is_committed: AtomicBool::new(false),
            epoch: AtomicU64::new(0),
            share_session: OnceLock::new(),
            is_paused: AtomicBool::new(false),
            backlog_bytes: AtomicU32::new(0),
            lasting_kib: AtomicU16::new(0),
        }
    }

    /// Posts an event whose effects need no undoing. A closed connection needs no result, so the event is then dropped.
    pub(crate) fn notify(&self, event: MailboxEvent) {
        let _ = self.mailbox.post(event);
    }

    /// The connection's identity in share groups.
    pub(crate) const fn member(&self) -> ShareMember {
        ShareMember(self.number)
    }

    /// The persistent session that the connection represents in share groups, if any.
    pub(crate) fn share_session(&self) -> Option<&ShareSession> {
        self.share_session.get()
    }

    /// Whether share groups skip the connection because it is stalled.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// The bytes that the connection's task holds, beside its mailbox: messages and packets on their
    /// way, and its subscriptions and aliases.
    pub(crate) fn footprint(&self) -> (u64, u64) {
        let backlog = self.backlog_bytes.load(Ordering::Relaxed);
        let lasting_kib = self.lasting_kib.load(Ordering::Relaxed);
        (backlog.into(), u64::from(lasting_kib) << 10)
    }

    #[inline]
    pub(crate) fn set_footprint(&self, backlog_bytes: usize, lasting_bytes: usize) {
        let backlog = u32::try_from(backlog_bytes).unwrap_or(u32::MAX);
        let lasting_kib = u16::try_from(lasting_bytes >> 10).unwrap_or(u16::MAX);
        self.backlog_bytes.store(backlog, Ordering::Relaxed);
        self.lasting_kib.store(lasting_kib, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn set_inflight(&self, count: usize) {
        if let Some(connect) = self.connect.get() {
            let count = u16::try_from(count).unwrap_or(u16::MAX);
            connect.inflight.store(count, Ordering::Relaxed);
        }
    }

    /// Records the persistent session. Only the first call has an effect.
    pub(crate) fn keep_session(&self, session: ShareSession) {
        // A connection is attached once.
        let _ = self.share_session.set(session);
    }

    /// Records the parameters of the CONNECT. Only the first call has an effect.
    pub(crate) fn set_connect(&self, connect: ConnectInfo) {
        // A second CONNECT is a protocol error that closes the connection.
        let _ = self.connect.set(connect);
    }

    /// Records the authenticated identity.
    pub(crate) fn identify(&self, identity: Arc<Identity>) {
        self.identity.store(Some(identity));
    }

    /// The client's identity, once it is authenticated.
    pub(crate) fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.load_full()
    }

    pub(crate) fn set_memberships(&self, memberships: Arc<UserMemberships>) {
        self.memberships.store(Some(memberships));
    }

    /// The topic memberships of the client's user.
    pub(crate) fn memberships(&self) -> Option<Arc<UserMemberships>> {
        self.memberships.load_full()
    }

    pub(crate) fn client(&self) -> Option<&ClientId> {
        self.connect.get().map(|connect| &connect.client)
    }

    /// The client id, by which a fail point selects a connection.
    pub(crate) fn about(&self) -> Option<&str> {
        self.client().map(|client| &*client.0)
    }

    /// Whether the CONNECT asked for a persistent session.
    pub(crate) fn is_persistent(&self) -> bool {
        self.session_expiry_s() > 0
    }

    /// The Session Expiry Interval of its CONNECT.
    pub(crate) fn session_expiry_s(&self) -> u32 {
        self.connect.get().map_or(0, |it| it.session_expiry_s)
    }

    /// Whether closing the connection publishes a will, however soon the client returns.
    pub(crate) fn has_prompt_will(&self) -> bool {
        self.connect.get().is_some_and(|it| it.has_prompt_will)
    }

    /// Whether the node chose its client id.
    pub(crate) fn has_assigned_id(&self) -> bool {
        self.connect.get().is_some_and(|it| it.has_assigned_id)
    }

    /// The Maximum Packet Size of its CONNECT.
    pub(crate) fn packet_bytes_max(&self) -> Option<NonZeroU32> {
        self.connect.get()?.packet_bytes_max
    }

    /// Records that data was read from the client.
    pub(crate) fn heard(&self, now: Instant) {
        let after_ms = now.saturating_duration_since(self.accepted_at).as_millis();
        self.heard_after_ms
            .store(after_ms as u64, Ordering::Relaxed);
    }

    /// When data was last read from the client.
    pub(crate) fn heard_at(&self) -> Instant {
        self.accepted_at + Duration::from_millis(self.heard_after_ms.load(Ordering::Relaxed))
    }

    /// When data was last read from the client, in Unix milliseconds.
    pub(crate) fn heard_ms(&self) -> u64 {
        self.clock.ms_at(self.heard_at())
    }

    /// Records that the cluster has attached the connection.
    pub(crate) fn set_committed(&self) {
        self.is_committed.store(true, Ordering::Release);
    }

    /// Whether the cluster has attached the connection, and its task has not received the result yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.is_committed.load(Ordering::Acquire) && self.epoch().is_none()
    }

    /// `None` until attached.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        match self.epoch.load(Ordering::Acquire) {
            0 => None,
            epoch => Some(Epoch(epoch)),
        }
    }

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.0, Ordering::Release);
    }

    /// Describes the connection for operators; `None` before it is attached.
    pub(crate) fn info(&self, subscriptions: usize, listener: Option<&str>) -> Option<ClientInfo> {
        let connect = self.connect.get()?;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let identity = self.identity()?;
        let username = identity.subject.username.as_ref();
        let held = self.mailbox.held();
        Some(ClientInfo {
            client: connect.client.clone(),
            username: username.map(ToString::to_string),
            authenticated_by: identity.by.name(),
            remote: self.peer.remote,
            listener: listener.map(str::to_owned),
            transport: self.peer.transport,
            certificate: self.peer.certificate.clone(),
            version: connect.version,
            connected_at: self.clock.at(self.accepted_at),
            keep_alive_s: connect.keep_alive_s,
            epoch: self.epoch()?,
            subscriptions,
            messages_received: count(&self.traffic.received),
            bytes_received: count(&self.traffic.received_bytes),
            messages_sent: count(&self.traffic.sent),
            bytes_sent: count(&self.traffic.sent_bytes),
            waiting: held.messages,
            waiting_bytes: held.bytes,
            inflight: connect.inflight.load(Ordering::Relaxed),
            heard_ms: self.heard_ms(),
        })
    }
}

#[cfg(test)]
impl Handle {
    /// The handle of an MQTT 5 client on loopback that has sent its CONNECT.
    pub(crate) fn connected(number: u64, client: &'static str, session_expiry_s: u32) -> Arc<Self> {
        let peer = Peer::tcp(([127, 0, 0, 1], 1).into());
        let handle = Self::new(number, peer, &MailboxConfig::default(), Clock::default());
        handle.set_connect(ConnectInfo {
            client: ClientId(magpie_codec::Text::from_static(client)),
            version: ProtocolVersion::V5,
            keep_alive_s: 0,
            session_expiry_s,
            packet_bytes_max: None,
            has_prompt_will: false,
            has_assigned_id: false,
            inflight: AtomicU16::default(),
        });
        Arc::new(handle)
    }
}
