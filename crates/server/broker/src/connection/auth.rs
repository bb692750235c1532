//! Authenticates the connection's client, and rechecks its subscriptions when permissions change.
//!
//! The decisions come from `crate::auth`; this module turns them into answers for the session. Slow authenticators run in a task of their own and
//! reply through the mailbox.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use magpie_access::Policy;
use magpie_audit::What;
use magpie_auth::{By, Identity, JWT_METHOD, Request, SCRAM_METHOD, Scram};
use magpie_codec::ReasonCode;
use magpie_session::{Answer, Credentials, Eviction, Ticket};
use tracing::Span;

use super::Driver;
use crate::auth::access::{Access, audit_reason};
use crate::auth::credentials::{explain, reason, request};
use crate::auth::permissions::Permissions;
use crate::auth::rehash;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::task;

/// The state of an authentication in progress. It is kept afterwards if the client can re-authenticate.
#[derive(Debug)]
pub(super) struct AuthExchange {
    scram: Option<Scram>,
    /// For token authentication: the request without its token, reused for each token that the client sends.
    token: Option<Box<Request>>,
    /// The policy in which the user was looked up. A proof of an old password must not be accepted under a newer one.
    policy: Arc<Policy>,
    /// The User Name of the CONNECT, which must match the authenticated user.
    claimed: Option<magpie_codec::Text>,
}

impl Driver {
    /// Starts to authenticate a CONNECT. The result may arrive later through the mailbox.
    pub(super) fn authenticate(&mut self, ticket: Ticket, credentials: &Credentials, now: Instant) {
        Span::current().record("client_id", credentials.client_id.as_str());
        if let Some(reason) = self.refusal {
            // The authenticators are skipped, so that clients above the connection rate limit cause no work.
            let answer = Answer::Authenticated(Err(reason));
            return self.session.handle_answer(ticket, answer, now);
        }
        let access = &self.node.access;
        let policy = access.policy();
        if access.is_banned(&policy, &credentials.client_id, None, &self.handle.peer) {
            let answer = Err((ReasonCode::Banned, "banned"));
            return self.authenticated(ticket, answer, None, now);
        }
        let claimed = credentials.username.as_ref();
        self.exchange = Some(Box::new(AuthExchange {
            scram: None,
            token: None,
            policy: Arc::clone(&policy),
            claimed: claimed.map(magpie_codec::Text::compact),
        }));
        // A re-authentication uses the method of the CONNECT, so these checks cover it too.
        let listener = access.listeners.auth_of(&self.handle.peer);
        let allowed = listener.authenticators;
        let request = request(credentials, &self.handle.peer, listener);
        if let Some(method) = &credentials.method {
            if method.as_str() == JWT_METHOD && access.authenticator.takes_tokens(allowed) {
                if let Some(exchange) = &mut self.exchange {
                    exchange.token = Some(Box::new(Request {
                        password: None,
                        ..request
                    }));
                }
                return self.continue_auth(ticket, credentials.data.as_ref(), true, now);
            }
            // [MQTT-4.12.0-1]
            if method.as_str() != SCRAM_METHOD || !access.authenticator.asks_users(&policy, allowed)
            {
                let answer = Err((
                    ReasonCode::BadAuthenticationMethod,
                    "unsupported authentication method",
                ));
                return self.authenticated(ticket, answer, None, now);
            }
            return self.continue_auth(ticket, credentials.data.as_ref(), true, now);
        }
        match access.authenticator.at_once(&policy, &request) {
            Some(result) => {
                let result = result.map_err(|it| explain(it, access, &self.handle.peer));
                self.authenticated(ticket, result, None, now);
            }
            None => {
                let access = Arc::clone(&self.node.access);
                let handle = Arc::clone(&self.handle);
                task::spawn(run_authenticators(access, handle, request, ticket));
            }
        }
    }

    /// Performs one step of enhanced authentication (SCRAM or token). `begins` marks the first step of an exchange.
    pub(super) fn continue_auth(
        &mut self,
        ticket: Ticket,
        data: Option<&Bytes>,
        begins: bool,
        now: Instant,
    ) {
        let refused = Err((ReasonCode::NotAuthorized, "the SCRAM proof is invalid"));
        let policy = self.node.access.policy();
        let Some(exchange) = &mut self.exchange else {
            return self.authenticated(ticket, refused, None, now);
        };
        if let Some(token) = &exchange.token {
            let request = Request {
                password: data.cloned(),
                ..Request::clone(token)
            };
            let access = Arc::clone(&self.node.access);
            let handle = Arc::clone(&self.handle);
            task::spawn(verify_token(access, handle, request, ticket));
            return;
        }
        let data = data.map_or(&[][..], |data| data);
        if begins {
            // Unknown users get salts from this key, so that a client cannot tell which users exist. It follows a rotated cluster secret.
            let key = self
                .node
                .cluster
                .derive_key("scram users that are not there");
            let begun = Scram::begin(&policy, &key, data);
            return match begun {
                Ok((scram, answer)) => {
                    exchange.scram = Some(scram);
                    exchange.policy = policy;
                    let challenge = Answer::Challenge(Some(answer));
                    self.session.handle_answer(ticket, challenge, now);
                }
                Err(refusal) => self.authenticated(ticket, Err(reason(refusal)), None, now),
            };
        }
        let proven = exchange
            .scram
            .take()
            .and_then(|scram| scram.finish(data).ok());
        let Some((username, answer)) = proven else {
            return self.authenticated(ticket, refused, None, now);
        };
        let is_claimed = exchange
            .claimed
            .as_ref()
            .is_none_or(|claimed| *claimed == username);
        let user = exchange.policy.user(&username).filter(|_| is_claimed);
        let client_id = self.session.client_id().cloned();
        let (Some(user), Some(client_id)) = (user, client_id) else {
            return self.authenticated(ticket, refused, None, now);
        };
        let identity = Identity::of_user(By::Scram, username, user, client_id);
        self.authenticated(ticket, Ok(identity), Some(answer), now);
    }

    /// Passes the result of authentication or re-authentication to the session, and audits a refusal.
    pub(super) fn authenticated(
        &mut self,
        ticket: Ticket,
        result: Result<Identity, (ReasonCode, &'static str)>,
        data: Option<Bytes>,
        now: Instant,
    ) {
        let before = self.permissions.as_ref();
        let before = before.map(|permissions| Arc::clone(permissions.identity()));
        let refusal = match result.and_then(|identity| self.admit(identity, now)) {
            Ok(()) => {
                let by_token = self.exchange.as_ref().is_some_and(|it| it.token.is_some());
                if data.is_none() && !by_token {
                    // Without an Authentication Method, the client cannot re-authenticate.
                    self.exchange = None;
                }
                let answer = Answer::Authenticated(Ok(data));
                self.session.handle_answer(ticket, answer, now);
                if let Some(before) = &before {
                    self.reauthenticated(before, now);
                }
                return;
            }
            Err(refusal) => refusal,
        };
        let (mut reason, why) = refusal;
        if before.is_some() && reason == ReasonCode::ServerUnavailable {
            // Server Unavailable is valid in CONNACK only, not in DISCONNECT.
            reason = ReasonCode::ServerBusy;
        }
        let client = self.session.client_id().map_or("", |id| id.as_str());
        let peer = &self.handle.peer;
        let access = &self.node.access;
        access.audit_refusal(What::Connect, why, client, self.claimed(), peer, None);
        let answer = Answer::Authenticated(Err(reason));
        self.session.handle_answer(ticket, answer, now);
    }

    /// Applies a re-authentication: rechecks the subscriptions under the new permissions, and adds those that only the new credentials name. Those
    /// that the old credentials also named are not added, because the client may have unsubscribed.
    fn reauthenticated(&mut self, before: &Identity, now: Instant) {
        // A revocation that came after the check in `admit` may have seen only the old identity.
        if let Some(why) = self.lost_access() {
            return self.session.handle_close(why, now);
        }
        self.check_subscriptions(now);
        let named = before.extras.subscriptions.iter();
        let named: HashSet<_> = named.map(|first| &first.filter).collect();
        for first in self.first_subscriptions() {
            let session = self.session.session();
            let is_there = session.is_none_or(|it| it.subscription(&first.filter).is_some());
            if !is_there && !named.contains(&first.filter) {
                // No request waits for the outcome, so the change has number 0.
                self.session.change_subscription(0, first, now);
            }
        }
    }

    /// The authenticated user name, or else the claimed one, for the audit log.
    fn claimed(&self) -> Option<&str> {
        let user = self.permissions.as_ref().and_then(|it| it.username());
        let claimed = || self.exchange.as_ref()?.claimed.as_ref();
        user.or_else(claimed).map(|it| it.as_str())
    }

    fn admit(
        &mut self,
        identity: Identity,
        now: Instant,
    ) -> Result<(), (ReasonCode, &'static str)> {
        let policy = self.node.access.policy();
        match self
            .node
            .access
            .eviction_reason(&policy, &identity, &self.handle.peer)
        {
            Some(Eviction::Banned) => return Err((ReasonCode::Banned, "banned")),
            Some(why @ Eviction::TokenRevoked) => {
                let why = if policy.tables().is_below_lowest_iat(identity.issued_s) {
                    "the token has no iat, or is older than a revocation that has ended"
                } else {
                    audit_reason(why)
                };
                return Err((ReasonCode::BadUserNameOrPassword, why));
            }
            Some(why) => return Err((ReasonCode::NotAuthorized, audit_reason(why))),
            None => {}
        }
        let identity = Arc::new(identity);
        match &mut self.permissions {
            // [MQTT-4.12.1-1]: re-authentication must not change the user.
            Some(permissions) if permissions.username() != identity.subject.username.as_ref() => {
                let why = "re-authentication as a different user";
                return Err((ReasonCode::NotAuthorized, why));
            }
            Some(permissions) => {
                if permissions.identity().extras.limits != identity.extras.limits {
                    self.rate.renew(&self.node, &identity, now);
                }
                permissions.renew(Arc::clone(&identity), self.node.access.clock());
            }
            None => {
                let limits = &identity.extras.limits;
                self.rate.renew(&self.node, &identity, now);
                let packet_bytes_max =
                    limits.packet_bytes_max(self.node.sessions.limits.get().packet_bytes_max);
                self.session.limit_packet_bytes(packet_bytes_max);
                self.input
                    .decoder
                    .limit_packet_bytes(packet_bytes_max as usize);
                let permissions =
                    Permissions::new(Arc::clone(&identity), policy, self.node.access.clock());
                self.permissions = Some(Box::new(permissions));
            }
        }
        self.handle.identify(identity);
        Ok(())
    }

    /// Call after a SUBACK: rechecks the subscriptions if the ACL changed while the SUBSCRIBE was pending.
    pub(super) fn check_subscribed(&mut self, now: Instant) {
        let is_last = self.subscribing.is_idle();
        let access = &self.node.access;
        let permissions = self.permissions.as_mut();
        if permissions.is_some_and(|permissions| permissions.needs_recheck(access, is_last)) {
            self.check_subscriptions(now);
        }
    }

    /// Rechecks the subscriptions after an ACL change. The connection is closed if an active one is no longer allowed. It is also closed if a
    /// suspended one is allowed again, which is then reactivated for the client's next connection.
    pub(super) fn check_subscriptions(&mut self, now: Instant) {
        let (Some(permissions), Some(session), None) =
            (&mut self.permissions, self.session.session(), &self.end)
        else {
            return;
        };
        let access = &self.node.access;
        let denied = session
            .subscriptions()
            .find(|(filter, state)| !permissions.may_subscribe(access, filter, state.options.qos))
            .map(|(filter, _)| filter.clone());
        if let Some(denied) = denied {
            let why = "no rule allows a subscription any more";
            access.refused(What::Stay, why, &self.handle, Some(denied.as_str()));
            self.session.handle_close(Eviction::NotAuthorized, now);
        } else if permissions.may_reactivate(access) {
            self.session.handle_close(Eviction::Busy, now);
        } else {
            let is_accepted = self.is_accepted;
            let is_half_done = self.subscribing.is_half_done();
            let Some(mut memberships) = self.memberships() else {
                return;
            };
            memberships.send_permission_notices();
            if !is_half_done {
                // A rule may have stopped denying a membership.
                memberships.start_allowed(is_accepted, now);
            }
        }
    }
}

async fn verify_token(access: Arc<Access>, handle: Arc<Handle>, request: Request, ticket: Ticket) {
    let answer = access.authenticator.authenticate_by_token(&request);
    let result = answer.await.map(Box::new);
    handle.notify(MailboxEvent::Authenticated { ticket, result });
}

async fn run_authenticators(
    access: Arc<Access>,
    handle: Arc<Handle>,
    request: Request,
    ticket: Ticket,
) {
    let policy = access.policy();
    let answer = access.authenticator.authenticate(&policy, &request);
    let result = answer.await.map(Box::new);
    if let Ok(identity) = &result {
        rehash::upgrade_hash(&access, &policy, &request, identity);
    }
    handle.notify(MailboxEvent::Authenticated { ticket, result });
}
