//! The replicated part of history and of sinks: their rules, quotas and cursors. The messages
//! themselves are in files, into which each replica copies them from its log.

pub(super) mod awaited_history;
pub(super) mod history;
pub(super) mod history_quota;
pub(super) mod qos0;
pub(super) mod series;
pub(super) mod sinks;
