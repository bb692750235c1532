//! The result of an import. The field names appear in `magpie import --json`.

use serde::Serialize;

/// The contents of the backup, and their demands on a cluster.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The messages, each counted once however many rules keep it.
    #[serde(flatten)]
    pub counts: MessageCounts,
    /// The number of memberships.
    pub memberships: u64,
    /// The number of users that have a membership.
    pub users: u64,
    /// The number of partitions, on which the needs depend.
    pub partitions: u16,
    /// The history rules, by filter.
    pub rules: Vec<RuleReport>,
    /// The lowest limits that the data fits into.
    pub needs: Needs,
    /// One sentence for each kind of line that was left out, changed, or has expired.
    pub warnings: Vec<String>,
    /// The path of the backup's file; `None` in a dry run.
    pub backup: Option<String>,
}

/// The messages in a backup.
#[derive(Debug, Default, Serialize)]
pub struct MessageCounts {
    /// All messages, including the following kinds.
    pub messages: u64,
    /// Messages with `edits`.
    pub edits: u64,
    /// Messages with `deletes`.
    pub deletes: u64,
    /// Messages with `replies_to`.
    pub replies: u64,
    /// Messages with `reacts_to`.
    pub reactions: u64,
}

/// The input that is within the period of one rule.
#[derive(Debug, Serialize)]
pub struct RuleReport {
    /// The rule's topic filter.
    pub filter: String,
    /// The number of messages.
    pub messages: u64,
    /// An upper bound on the size of one copy.
    pub bytes: u64,
    /// The budget whose share suffices for the fullest partition.
    pub bytes_needed: u64,
    /// The budget that the rule gets.
    pub bytes_max: u64,
}

/// Values of the settings with these names.
#[derive(Debug, Serialize)]
pub struct Needs {
    /// Its share suffices for the fullest partition.
    #[serde(rename = "cluster.memberships_max")]
    pub memberships_max: u64,
    /// The most memberships of one user.
    #[serde(rename = "cluster.user_memberships_max")]
    pub user_memberships_max: u64,
    /// About the size of the largest message.
    #[serde(rename = "session.max_packet_size")]
    pub max_packet_size: u64,
}
