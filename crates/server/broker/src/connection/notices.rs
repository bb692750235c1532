//! Logs, at the default level and rate limited, what an operator needs to know about one client: why the broker disconnected or refused it, and
//! that it relies on a feature of another broker.

use magpie_audit::{Refusal, What};
use magpie_codec::{ReasonCode, TopicFilter};
use magpie_session::{CloseCause, Connection, Eviction};

use super::Driver;
use super::publishing::Publishing;
use crate::auth::access::Access;
use crate::handle::Handle;

/// Logs about one client, and changes nothing.
pub(super) struct Notices<'a> {
    access: &'a Access,
    handle: &'a Handle,
    session: &'a Connection,
}

impl Driver {
    #[inline]
    pub(super) fn notices(&self) -> Notices<'_> {
        Notices {
            access: &self.node.access,
            handle: &self.handle,
            session: &self.session,
        }
    }
}

impl Publishing<'_> {
    pub(super) fn notices(&self) -> Notices<'_> {
        Notices {
            access: &self.node.access,
            handle: self.handle,
            session: self.session,
        }
    }
}

impl Notices<'_> {
    /// Logs a close that the broker caused. `violation` is the WebSocket rule that was broken.
    pub(super) fn log_close(&self, cause: CloseCause, violation: Option<&'static str>) {
        if let Some(why) = violation {
            return self.notice(What::Stay, why, None);
        }
        let Some((why, reason)) = explain(cause) else {
            return;
        };
        let code = format!("{:#04X} {reason:?}", reason as u8);
        let detail = match cause {
            CloseCause::Violation { what, .. } => format!("{code}: {what}"),
            _ => code,
        };
        self.notice(What::Stay, why, Some(&detail));
    }

    /// Logs a hint if a filter has a meaning in EMQX, and none here.
    pub(super) fn hint_at_foreign_filter(&self, filter: &TopicFilter) {
        let text = filter.filter();
        let of_node = text
            .strip_prefix("$SYS/brokers/")
            .and_then(|it| it.split_once('/'));
        let why = if of_node.is_some_and(|(_, rest)| {
            rest.starts_with("clients/") && (rest.ends_with('#') || rest.split('/').count() > 2)
        }) {
            "$SYS has no events of clients: enable cluster.events for $events/presence/#, or cluster.connection_events for $events/connections/#"
        } else if text.starts_with("$exclusive/") {
            "$exclusive/ is a literal topic: for one receiver of each message, subscribe to $share/GROUP/TOPIC"
        } else {
            return;
        };
        self.notice(What::Subscribe, why, Some(filter.as_str()));
    }

    /// Logs the limit and the topic of a message for which an MQTT 3 client is disconnected.
    pub(super) fn refused_message(&self, why: &'static str, topic: &str) {
        self.notice(What::Publish, why, Some(topic));
    }

    /// Logs why a subscription does less than its client probably expects.
    pub(super) fn hint_at_subscription(&self, why: &'static str) {
        self.notice(What::Subscribe, why, None);
    }

    /// Audits the final refusal of a subscription that came with the credentials.
    pub(super) fn refused_subscription(&self, reason: ReasonCode) {
        // An ACL denial is already in the audit log.
        if reason != ReasonCode::NotAuthorized {
            let why = "a subscription from the client's credentials exceeds a limit";
            self.access.refused(What::Subscribe, why, self.handle, None);
        }
    }

    #[cold]
    fn notice(&self, what: What, why: &'static str, detail: Option<&str>) {
        let identity = self.handle.identity();
        self.access.audit.notice(&Refusal {
            what,
            why,
            client: self.session.client_id().map_or("", |id| id.as_str()),
            user: identity
                .as_ref()
                .and_then(|it| it.subject.username.as_deref()),
            remote: Some(self.handle.peer.remote),
            listener: self.access.listeners.name_of(&self.handle.peer),
            topic: detail,
            certificate: None,
        });
    }
}

/// The message and the reason code; `None` if the close needs no line of its own.
const fn explain(cause: CloseCause) -> Option<(&'static str, ReasonCode)> {
    Some(match cause {
        // A health check or port scan sends no CONNECT, and a shutdown is logged once for all clients.
        CloseCause::ByClient(_)
        | CloseCause::Lost
        | CloseCause::ConnectTimeout
        | CloseCause::Evicted(Eviction::ShuttingDown) => return None,
        // These are in the audit log.
        CloseCause::Refused(
            ReasonCode::BadUserNameOrPassword
            | ReasonCode::NotAuthorized
            | ReasonCode::Banned
            | ReasonCode::BadAuthenticationMethod,
        ) => return None,
        CloseCause::Refused(reason) => ("CONNECT refused", reason),
        CloseCause::Violation { reason, .. } => {
            let why = match reason {
                ReasonCode::PacketTooLarge => {
                    "client disconnected: a packet exceeds session.max_packet_size or session.max_connect_size"
                }
                ReasonCode::ReceiveMaximumExceeded => {
                    "client disconnected: it exceeds session.receive_maximum"
                }
                _ => "client disconnected: it violates the protocol or a limit",
            };
            (why, reason)
        }
        CloseCause::KeepAliveTimeout => (
            "client disconnected: its Keep Alive expired",
            ReasonCode::KeepAliveTimeout,
        ),
        CloseCause::Unanswered => (
            "client disconnected: the cluster did not respond within session.publish_deadline",
            ReasonCode::ServerBusy,
        ),
        CloseCause::PublishRefused(reason) => (
            "client disconnected: a message was refused, which MQTT 3 cannot report",
            reason,
        ),
        CloseCause::Evicted(eviction) => {
            let why = match eviction {
                Eviction::TakenOver => "client disconnected: a newer connection uses its client id",
                Eviction::RateTooHigh => "client disconnected: it exceeds its publish rate",
                Eviction::QuotaExceeded => "client disconnected: it reads too slowly",
                Eviction::MemoryShort => "client disconnected: the node is short of memory",
                Eviction::NotAuthorized => {
                    "client disconnected: its token expired, or its permissions changed"
                }
                Eviction::CertificateRevoked => "client disconnected: its certificate is revoked",
                Eviction::CaRemoved => {
                    "client disconnected: the CA of its certificate is no longer trusted"
                }
                Eviction::TokenRevoked => "client disconnected: its token is revoked",
                Eviction::Kicked | Eviction::Banned => "client disconnected by an operator",
                Eviction::Busy | Eviction::ShuttingDown => {
                    "client disconnected: the node cannot serve it now, and it should reconnect"
                }
            };
            (why, eviction.reason())
        }
    })
}
