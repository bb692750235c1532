//! The data format of each partition command. [`Version`] explains why no pattern here has a wildcard or a `..`.
#![deny(clippy::wildcard_enum_match_arm)]
#![deny(clippy::match_wildcard_for_single_variants)]

use bytes::Bytes;

use super::{APPEND, PartitionCommand};
use crate::Version;
use crate::partition::{HistoryCommand, MemoryWeights, PartitionLimits, RecordLimits, SinkCommand};

impl PartitionCommand {
    /// The oldest data format that has this command. Applying it raises the partition to that format, so a released result must never change.
    #[must_use]
    pub fn version(&self) -> Version {
        match self {
            Self::RaiseVersion { to } => *to,
            Self::SetLimits(PartitionLimits { sessions_max: _, retained_max: _, retained_bytes_max: _, outbox_bytes_max: _, keys_max, memory, weights }) => {
                let weights = Version::MEMORY_WEIGHTS.when(*weights != MemoryWeights::default());
                Version::IDEMPOTENCY_KEYS.when(*keys_max < u64::MAX).max(Version::MEMORY_CEILING.when(memory.is_some())).max(weights)
            }
            // The records of a batch have their own formats.
            Self::Append(_)
            | Self::EndStream { stream: _ }
            | Self::ForgetSkipped { below: _ }
            | Self::Configure { partition: _, partitions: _ }
            | Self::DropQueued { losses: _ }
            | Self::Tick { elapsed_ms: _ }
            | Self::OutboxDone { target: _, upto: _ }
            | Self::Trim { upto: _, keep: _ }
            | Self::EvictUpTo { upto: _, lost: _ }
            | Self::Evict { positions: _, lost: _ }
            | Self::ForgetKept { positions: _ }
            | Self::Assign { assignments: _ }
            | Self::DropMembers { join_ids: _ } => Version::FIRST,
            Self::SetEvents { is_on: _ } | Self::AnnounceQueued { partition: _, late: _, messages: _ } | Self::EmitEvents => Version::SESSION_EVENTS,
            Self::EmitConnectionEvents { now_ms: _, is_on: _ } => Version::CONNECTION_EVENTS,
            Self::FlagLoss { topics: _ } | Self::FlagReaders { targets: _, upto: _ } => Version::LOSS_FLAGS,
            Self::AssignInOrder { assignments: _ } => Version::ORDERED_SHARES,
            Self::ComputeDigest { part: _, parts: _ } => Version::REPLICA_COMPARISON,
            Self::ReleaseErasures { upto: _ }
            | Self::ForgetErasures { upto: _ } => Version::ERASURE,
            Self::AnnounceErasures { upto: _ } => Version::FORMER_CHAT_NOTICES,
            Self::Push(_) => Version::PUSH_EVENTS,
            Self::PushPreviews { step: _, events: _ } => Version::COPY_ERASURES,
            Self::Withdraw(_) => Version::WITHDRAWALS,
            Self::WithdrawQueued { step: _, queue: _ } => Version::QUEUED_WITHDRAWALS,
            Self::ExpireRetained { now_ms: _ } => Version::RETAINED_EXPIRY,
            Self::ConfirmMemberships { upto: _ } => Version::MEMBERSHIPS,
            Self::CompleteErasures { upto: _, now_ms: _ } | Self::TrimErasureRecord(RecordLimits { from_ms: _, bytes_max: _ }) => Version::ERASURE_RECORD,
            Self::Backfill(_) => Version::MEMBERSHIP_DIRECTORY,
            Self::DeferErasures { upto: _, cleared: _, now_ms: _ } => Version::DEFERRED_ERASURES,
            Self::Sinks(command) => match &**command {
                SinkCommand::Rules(it) => Version::newest_of(&it.rules, |rule| Version::STORED_QOS0.when(rule.stores_qos0)).max(Version::SINKS),
                SinkCommand::Step(_) => Version::SINKS,
                SinkCommand::StepOver(_, _) => Version::SINK_TEMPLATES,
            },
            Self::History(command) => match command {
                HistoryCommand::Rules(it) => {
                    let quotas = Version::newest_of(&it.rules, |rule| Version::HISTORY_QUOTA.when(rule.user_bytes_per_day > 0));
                    let qos0 = Version::newest_of(&it.rules, |rule| Version::STORED_QOS0.when(rule.stores_qos0));
                    let restrictions = Version::newest_of(&it.rules, |rule| Version::HISTORY_RESTRICTIONS.when(!rule.restrictions.is_empty()));
                    let chats = Version::newest_of(&it.rules, |rule| Version::CHAT_RULES.when(rule.has_chats));
                    Version::newest_of(&it.rules, |rule| Version::EDITS.when(rule.edit_within_s > 0).max(Version::ERASURE_NOTICES.when(rule.announces_erasures))).max(Version::HISTORY).max(quotas).max(qos0).max(restrictions).max(chats)
                }
                HistoryCommand::Floor { rule: _, floor: _ } => Version::HISTORY,
                HistoryCommand::Drop { rule: _, floor: _, last_missing: _ } | HistoryCommand::Gap { rule: _, gap: _ } => Version::HISTORY_GAPS,
                HistoryCommand::EndWait => Version::AWAITED_HISTORY,
            },
        }
    }

    /// The [`version`](Self::version) of an encoded command. A batch is not decoded.
    pub(in crate::partition) fn version_of(command: &Bytes) -> Version {
        match command.first() == Some(&APPEND) {
            true => Version::FIRST,
            false => Self::decode(command).map_or(Version::NEWEST, |it| it.version()),
        }
    }
}
