//! The configuration of this crate: a section per subject.

mod connection;
mod current;
mod history;
mod listeners;
mod named_listener;
mod sys_topics;

use std::collections::BTreeMap;

use magpie_config::{Problem, Scope, Section as _};
use magpie_transport::{ListenerConfig, WebSocketConfig};

use crate::limits::session::SessionConfig;
use crate::mailbox::MailboxConfig;
pub(crate) use connection::CLOSE_TIMEOUT;
pub use connection::ConnectionConfig;
pub(crate) use current::CurrentConfig;
pub use history::HistoryConfig;
pub use listeners::ListenerFiles;
pub use named_listener::NamedListener;
pub use sys_topics::SysTopicsConfig;

/// The settings for clients and their connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// The addresses and transports on which clients connect.
    pub listener: ListenerConfig,
    /// Further listeners, each with its own policy, by name.
    pub listeners: BTreeMap<String, NamedListener>,
    /// The write buffer of each network connection.
    pub connection: ConnectionConfig,
    /// Limits and timeouts of each client's session.
    pub session: SessionConfig,
    /// Limits on the messages queued in memory for each client.
    pub mailbox: MailboxConfig,
    /// Limits on reading message history.
    pub history: HistoryConfig,
    /// Client authentication.
    pub auth: magpie_auth::AuthConfig,
    /// The check before publish.
    pub publish_check: magpie_auth::PublishCheckConfig,
    /// The `$SYS/` topics.
    pub sys_topics: SysTopicsConfig,
    /// MQTT over WebSocket.
    pub websocket: WebSocketConfig,
}

impl Config {
    /// Returns all errors in the settings; empty if the node can start with them.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = self.out_of_bounds();
        self.check_listeners(&mut problems);
        self.session.check(&mut problems);
        problems.extend(self.auth.problems());
        problems.extend(self.publish_check.problems(self.session.publish_deadline));
        self.sys_topics.check(&mut problems);
        self.websocket.check(&mut problems);
        problems
    }

    /// Returns the settings that are outside their declared bounds, except those of named listeners.
    #[must_use]
    pub fn out_of_bounds(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        self.listener.check_bounds(&mut problems);
        self.session.check_bounds(&mut problems);
        self.mailbox.check_bounds(&mut problems);
        self.history.check_bounds(&mut problems);
        self.auth.check_bounds(&mut problems);
        self.publish_check.check_bounds(&mut problems);
        self.sys_topics.check_bounds(&mut problems);
        self.websocket.check_bounds(&mut problems);
        problems
    }

    /// Returns problems that do not prevent a start, such as a certificate that expires soon or tokens that are accepted too broadly.
    #[must_use]
    pub fn warnings(&self) -> Vec<Problem> {
        let mut warnings = self.auth.warnings();
        warnings.extend(self.listener_warnings());
        warnings
    }

    /// Takes the values of all settings of one scope from `other`, except those of named listeners.
    pub fn copy_scope(&mut self, other: &Self, scope: Scope) {
        self.listener.copy_scope(&other.listener, scope);
        self.session.copy_scope(&other.session, scope);
        self.mailbox.copy_scope(&other.mailbox, scope);
        self.history.copy_scope(&other.history, scope);
        self.auth.copy_scope(&other.auth, scope);
        self.publish_check.copy_scope(&other.publish_check, scope);
        self.sys_topics.copy_scope(&other.sys_topics, scope);
        self.websocket.copy_scope(&other.websocket, scope);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn defaults_are_without_problems() {
        assert_eq!(Config::default().problems(), []);
    }

    #[test]
    fn all_problems_are_told_at_once() {
        let mut config = Config::default();
        config.session.receive_maximum = 0;
        config.session.topic_levels = 0;
        config.listener.max_connections = 0;
        config.auth.http_concurrency = 0;
        config.auth.http_timeout = std::time::Duration::ZERO;
        assert_eq!(config.problems().len(), 5);
    }
}
