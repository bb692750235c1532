//! The connection task's side of the attach: requests it for an authenticated client, then starts or resumes the session with the result.
//!
//! The part that waits for the cluster is in `sessions::attach`. CONNACK follows.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use magpie_audit::What;
use magpie_auth::IdClaim;
use magpie_cluster::Attach;
use magpie_codec::{ReasonCode, Will};
use magpie_inbox::QueueLock;
use magpie_router::CacheLimits;
use magpie_session::{Answer, Eviction, Ticket};
use magpie_state::{ClientId, ShareSession, StoredWill, Version};
use magpie_transport::Peer;

use super::{Driver, Shared};
use crate::auth::credentials::{client_key, stored_certificates};
use crate::auth::permissions::Permissions;
use crate::auth::reserved_topics::{bridge_of, is_request};
use crate::handle::ConnectInfo;
use crate::mailbox::{AttachRefusal, AttachResult};
use crate::memory::Action;
use crate::operator::shedding::Intake;
use crate::publish::Publisher;
use crate::publish::check::{objection_to_will, refusal_of_will};
use crate::sessions::attach;
use crate::sessions::persistent::{LossReport, PersistentSession};
use crate::{clock, subscribe, task, unavailable};

/// The cache of subscriber lookups is small, because a client publishes to few topics at a time.
const CACHE: CacheLimits = CacheLimits {
    entries_max: 256,
    bytes_max: 128 << 10,
};

/// The result of the checks that precede an attach.
struct Admitted {
    claim: IdClaim,
    /// Only a topic membership can allow the will.
    will_needs_membership: bool,
}

impl Driver {
    pub(super) fn attach(
        &mut self,
        ticket: Ticket,
        mut wanted: magpie_session::Attach,
        now: Instant,
    ) {
        debug_assert!(
            self.permissions.is_some(),
            "authentication precedes the attach"
        );
        let admitted = match self.admit_attach(&mut wanted, now) {
            Ok(admitted) => admitted,
            Err(reason) => {
                return self
                    .session
                    .handle_answer(ticket, Answer::AttachRefused(reason), now);
            }
        };
        let Some(permissions) = &self.permissions else {
            return;
        };
        let identity = permissions.identity();
        let is_prompt = |it: &Will| it.delay_interval_s == 0 || wanted.session_expiry_s == 0;
        let has_prompt_will = wanted.will.as_deref().map(is_prompt);
        let is_delayed =
            has_prompt_will == Some(false) && self.node.cluster.allows(Version::DELAYED_WILLS);
        let is_checked = is_delayed || !identity.subject.is_superuser;
        let checked = wanted.will.as_ref().filter(|_| is_checked);
        let permit = checked.map(|it| permissions.permit(&it.topic, it.qos, it.retain));
        let client = ClientId(wanted.client_id.compact());
        self.handle.set_connect(ConnectInfo {
            client: client.clone(),
            version: self.session.version(),
            keep_alive_s: self.keep_alive_s,
            session_expiry_s: wanted.session_expiry_s,
            packet_bytes_max: self.session.packet_bytes_max().and_then(NonZeroU32::new),
            has_assigned_id: wanted.assigned,
            inflight: 0.into(),
            has_prompt_will: has_prompt_will == Some(true),
        });
        let older = self.node.clients.registry.enter(&client, &self.handle);
        // A drain sets the flag before it visits the registry, so it either finds this connection or is seen here.
        if self.node.refuses_clients.load(Ordering::Relaxed)
            || self.node.shedding.intake() == Intake::Closed
        {
            return self.session.handle_close(Eviction::ShuttingDown, now);
        }
        let attach = Attach {
            client,
            clean_start: wanted.clean_start,
            session_expiry_s: wanted.session_expiry_s,
            will: wanted.will.map(|will| {
                Box::new(StoredWill {
                    will: *will,
                    publish_ms: self.node.cluster.clock.later_ms(),
                    permit,
                    client_key: permit.and_then(|_| client_key(&self.handle.peer)),
                    is_exempt: identity.extras.limits.history_exempt,
                    certificates: is_delayed.then(|| stored_certificates(&self.handle.peer)),
                })
            }),
            owner: identity.subject.username.clone(),
            replaces_foreign: admitted.claim == IdClaim::Certified,
            user_sessions_max: identity.extras.limits.user_sessions_max,
        };
        task::spawn(attach::run(
            Arc::clone(&self.node.sessions),
            Arc::clone(&self.handle),
            older,
            attach,
            admitted.will_needs_membership,
            ticket,
        ));
    }

    /// Checks an authenticated CONNECT against the limits, and authorizes its client id and will.
    fn admit_attach(
        &mut self,
        wanted: &mut magpie_session::Attach,
        now: Instant,
    ) -> Result<Admitted, ReasonCode> {
        let node = &*self.node;
        let peer = &self.handle.peer;

        let permissions = self.permissions.as_mut().ok_or(ReasonCode::NotAuthorized)?;
        let identity = permissions.identity();
        if !self
            .rate
            .admit_connect(node, &identity.subject, wanted.will.as_deref(), now)
        {
            node.metrics.rate_exceeded.increment(1);
            return Err(ReasonCode::ConnectionRateExceeded);
        }
        if node.memory.refuses_user(permissions.username()) {
            node.memory.note(Action::RefuseConnection, 1);
            return Err(ReasonCode::QuotaExceeded);
        }
        let claim = match node
            .current
            .get()
            .auth
            .claim_client_id(identity, wanted.assigned)
        {
            Ok(claim) => claim,
            Err(why) => {
                let user = permissions.username().map(|it| it.as_str());
                node.access
                    .audit_refusal(What::Connect, why, &wanted.client_id, user, peer, None);
                return Err(ReasonCode::ClientIdentifierNotValid);
            }
        };
        Ok(Admitted {
            claim,
            will_needs_membership: authorize_will(node, peer, permissions, wanted)?,
        })
    }

    pub(super) fn attached(
        &mut self,
        ticket: Ticket,
        result: Result<Box<AttachResult>, AttachRefusal>,
        now: Instant,
    ) {
        debug_assert!(self.append.is_none(), "a connection is attached once");
        let mut outcome = match result {
            Ok(outcome) => *outcome,
            Err((reason, outage)) => {
                let refused = unavailable::explain(Answer::AttachRefused(reason), outage);
                return self.session.handle_answer(ticket, refused, now);
            }
        };
        let Some(client) = self.handle.client().cloned() else {
            return;
        };
        let epoch = outcome.attached.epoch;
        // A newer connection may have attached in the meantime.
        let registry = &self.node.clients.registry;
        let eviction_reason = match registry.attached(&client, &self.handle, epoch) {
            // This catches changes since authentication; `auth::revocation` catches later ones.
            true => self.lost_access(),
            false => Some(Eviction::TakenOver),
        };
        if eviction_reason.is_some() || self.has_given_up(now) {
            let waiters = self.waiters.get_or_insert_default();
            waiters.unused = outcome.attached.undo(client).last;
            return match eviction_reason {
                Some(why) => self.session.handle_close(why, now),
                None => self.session.handle_disconnected(now),
            };
        }
        // The client's older connection has closed by now, and has left its budget.
        if let Some(permissions) = &self.permissions {
            self.rate
                .resume(&self.node, &permissions.identity().subject, now);
        }
        if let (Some(permissions), Some(memberships)) =
            (&mut self.permissions, self.handle.memberships())
        {
            permissions.set_memberships(memberships);
        }
        let session = self.begin_session(&client, &mut outcome);
        if self
            .session
            .offer_bridge(|| self.node.cluster.sinks.bridge_name())
            && let Some(publisher) = self.ensure_publisher()
        {
            publisher.strict_order = Some(Arc::default());
        }
        self.append = Some(self.handle.mailbox.begin_append());
        self.session.offer_ids(self.node.cluster.id_scheme());
        self.session.offer_senders();
        let stored = outcome.attached.session.as_ref();
        if stored.is_some_and(|it| it.has_loss)
            && let Some(persistent) = &mut self.persistent
        {
            persistent.loss_report = Some(if self.session.report_loss() {
                LossReport::Connack
            } else {
                LossReport::Event
            });
        }
        self.session.begin_with(self.first_subscriptions());
        let answer = Answer::Attached {
            epoch: epoch.0,
            session,
        };
        self.session.handle_answer(ticket, answer, now);
        // The ACL may have changed since the attach checked the stored subscriptions. This also subscribes to new memberships.
        self.check_subscriptions(now);
        // The filters of new memberships had to stay watched until now.
        drop(outcome);
        self.update_memberships(now);
        if let Some(waiters) = &mut self.waiters {
            waiters.changes.begin_early(&mut self.session, now);
        }
    }

    /// Sets up the state of a persistent session. Returns the restored session if an earlier connection left one.
    fn begin_session(
        &mut self,
        client: &ClientId,
        outcome: &mut AttachResult,
    ) -> Option<Box<magpie_session::Session>> {
        debug_assert!(
            self.publisher.is_none(),
            "a publisher must know its persistent session"
        );
        let AttachResult {
            attached,
            resends,
            watches,
            suspended,
            ended,
        } = outcome;
        let shared = suspended.iter().chain(&*ended).map(|it| &it.filter);
        let left: Vec<_> = shared.filter(|it| it.is_shared()).cloned().collect();
        if let Some(permissions) = &mut self.permissions {
            permissions.set_suspended(std::mem::take(suspended));
        }
        if attached.session.is_none() && !self.handle.is_persistent() {
            return None;
        }
        self.handle.keep_session(ShareSession {
            client: client.clone(),
            session: attached.incarnation,
            epoch: attached.epoch,
        });
        let mut persistent =
            PersistentSession::new(client.clone(), attached.epoch, attached.incarnation);
        // Only a partition of version 4 stores another expiry than the attach had, so the cluster allows the record that lowers it.
        let stored_s = attached.session.as_ref().map(|it| it.session_expiry_s);
        let asked_s = self.handle.session_expiry_s();
        let is_restored = attached.session.as_ref().is_some_and(|it| it.is_restored);
        persistent.lower_expiry_s = (is_restored || stored_s > Some(asked_s)).then_some(asked_s);
        if is_restored {
            self.session.report_restore();
        }
        self.persistent = Some(Box::new(persistent));
        let node = &self.node;
        let mailbox = &*self.handle.mailbox;
        let inbox = &mut self.inbox;
        let partitions = node.cluster.partitions();
        inbox.make_persistent(mailbox, node.config.session.ahead_max(partitions));
        let restore = |stored| {
            inbox.restore(
                mailbox,
                client,
                stored,
                resends,
                partitions,
                clock::now(&node.cluster.clock),
            )
        };
        let session = attached.session.as_deref().map(restore);
        for id in mailbox.with_queue(|queue| queue.unsettled_shared()) {
            node.shares.done_bound(&self.handle, id);
        }
        // The groups are left only now, because the restored inbox knows which of their messages the client was sent.
        for filter in &left {
            node.shares.leave(&self.handle, filter);
        }
        node.tracker.add(&self.handle);
        let session = Box::new(session?);
        let context = node.subscribe_context(&self.handle, self.persistent.as_deref());
        subscribe::resume(context, &session, watches);
        Some(session)
    }

    /// Creates the publisher if there is none. Returns `None` before the attach.
    #[inline]
    pub(super) fn ensure_publisher(&mut self) -> Option<&mut Publisher> {
        if self.publisher.is_none() {
            self.publisher = self.new_publisher();
        }
        self.publisher.as_deref_mut()
    }

    #[cold]
    fn new_publisher(&self) -> Option<Box<Publisher>> {
        let client = self.handle.client()?.clone();
        let epoch = self.handle.epoch()?;
        let session = self.persistent.as_ref().map(|it| it.incarnation);
        let deliverer = self.node.clients.deliverer(CACHE);
        let mut publisher = Publisher::new(client, epoch, session, &self.handle, deliverer);
        publisher.will_topic = self
            .permissions
            .as_ref()
            .and_then(|it| it.will_topic())
            .cloned();
        let user = self.permissions.as_ref().and_then(|it| it.username());
        Some(Box::new(publisher.with_user(user.cloned())))
    }
}

/// Checks and authorizes the will of a CONNECT. Returns whether it needs a topic membership, which
/// the attach decides once it has read the user's memberships.
fn authorize_will(
    node: &Shared,
    peer: &Peer,
    permissions: &mut Permissions,
    wanted: &mut magpie_session::Attach,
) -> Result<bool, ReasonCode> {
    let Some(will) = &wanted.will else {
        return Ok(false);
    };
    let access = &node.access;
    let topic = Some(will.topic.as_str());
    if let Some(reason) = refusal_of_will(&node.cluster, will) {
        return Err(reason);
    }
    if let Some(why) = objection_to_will(&node.cluster, will) {
        let user = permissions.username().map(|it| it.as_str());
        access.audit_refusal(What::Will, why, &wanted.client_id, user, peer, topic);
        return Err(ReasonCode::NotAuthorized);
    }
    if permissions.authorize_will(access, will) && !is_request(will.topic.as_str()) {
        return Ok(false);
    }
    if !will.topic.is_dollar()
        && permissions.username().is_some()
        && node.cluster.memberships.are_used()
    {
        return Ok(true);
    }
    let subject = &permissions.identity().subject;
    let why = "no rule allows it";
    let user = subject.username.as_deref();
    access.audit_refusal(What::Will, why, &subject.client_id, user, peer, topic);
    if bridge_of(&will.topic).is_none() {
        return Err(ReasonCode::NotAuthorized);
    }
    // A bridge may connect even if it is not allowed to publish its state.
    wanted.will = None;
    Ok(false)
}
