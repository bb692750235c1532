//! The kinds of alarms. Code reads the kind of an alarm, and never its text.

use serde::{Deserialize, Serialize};

/// The stable identifier of an alarm's condition. A released name never changes.
///
/// `docs/reference/alarms.md` describes each kind and names its Prometheus alerts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    AcceptErrors,
    AccessLimitNearlyReached,
    ApiKeyExpires,
    AuditGap,
    AuthServiceUnreachable,
    CertificateExpired,
    CertificateExpires,
    ClientCaExpires,
    ClientCasDiffer,
    ClientIdConflict,
    ClockHold,
    ConnectionsRefused,
    ControlNoLeader,
    CrashLoop,
    DeadLettersExpired,
    DeadLettersFull,
    DeadLettersMissed,
    DeadLettersWaiting,
    DiskFull,
    ErasureOverdue,
    ErasureRecordNearlyFull,
    FilesDeleted,
    FilesUnsaved,
    GroupsExposed,
    HistoryAwaited,
    HistoryDamaged,
    HistoryLost,
    HistoryNotRepaired,
    HistoryNotWritten,
    HistoryOverBudget,
    HttpRefused,
    LimitNearlyReached,
    LimitsExceedDisk,
    LinkBroken,
    LinkFull,
    LinkRelayed,
    MailboxFull,
    MemoryLow,
    MemoryRefusals,
    MemoryShortage,
    MessagesDamaged,
    MessagesLost,
    MessagesNotRetained,
    MessagesRepaired,
    NodeBehind,
    NodeDown,
    NodeDraining,
    NodeNotReady,
    NodeSlow,
    NodeUnreachable,
    OutboxHalfFull,
    OverLimitResends,
    PartitionNoLeader,
    PartitionUnavailable,
    PayloadFileDamaged,
    PublishCheckFailing,
    Qos0Overflow,
    ReloadFailed,
    ReplicaRolledBack,
    ReplicasDiffer,
    ReplicasUnplaced,
    RetainedDropped,
    RevocationListOutdated,
    RoutesLarge,
    RoutesRefused,
    SecretRefused,
    SecretWrongCaller,
    SecretsDiffer,
    SessionMessagesLost,
    SessionsRefused,
    SettingNotInEffect,
    SettingsDiffer,
    ShareAbandoned,
    ShareGroupFailing,
    ShareMemberStalled,
    SinkBehind,
    SinkBlocked,
    SinkDeadLetters,
    SinkPaused,
    SinkRefused,
    SinkSuspended,
    SinkWithoutSource,
    SlowClientsDisconnected,
    SplitCluster,
    StandbyBehind,
    UnderReplicated,
    WrongClock,
    ZoneCritical,
    ZoneMissing,
    /// A kind of a newer release, which is passed on unchanged.
    #[serde(untagged)]
    Newer(String),
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_kind_of_a_later_release_is_passed_on() {
        let newer = Kind::Newer("of_a_later_release".into());
        for (name, kind) in [("disk_full", Kind::DiskFull), ("of_a_later_release", newer)] {
            let received: Kind = serde_json::from_value(json!(name)).expect("a valid kind");
            assert_eq!(received, kind);
            assert_eq!(json!(received), name);
        }
    }
}
