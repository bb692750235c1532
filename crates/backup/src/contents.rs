//! Counts what the states of a cluster hold, for `magpie inspect`.

use magpie_state::control::ControlState;
use magpie_state::partition::PartitionState;
use serde::Serialize;

/// The totals of a cluster's groups. The field names appear in `magpie inspect --json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Contents {
    /// Accounts in the built-in user table.
    pub users: usize,
    /// ACL rules.
    pub acl_rules: usize,
    /// Bans, including expired ones that were not removed yet.
    pub bans: usize,
    /// Persistent sessions.
    pub sessions: usize,
    /// QoS 1 and 2 messages that are stored as rows: the queued ones, and recent ones that may have been delivered.
    pub messages: usize,
    /// Retained messages.
    pub retained_messages: usize,
}

impl Contents {
    /// Adds the control group.
    pub fn add_control(&mut self, state: &ControlState) {
        let access = state.access().snapshot();
        self.users += access.user_count();
        self.acl_rules += access.rules().len();
        self.bans += access.ban_count();
    }

    /// Adds one partition.
    pub fn add_partition(&mut self, state: &PartitionState) {
        self.sessions += state.stored_session_count();
        self.messages += state.rows_held().count();
        self.retained_messages += state.retained_count();
    }
}
