//! The parts of partition commands whose value decides the data format. The commands name theirs in
//! `layout!`.

use bytes::Bytes;

use super::{APPEND, PartitionCommand};
use crate::partition::{MemoryWeights, PartitionLimits, SinkRule};
use crate::version::{HasFormat, formats};
use crate::{HistoryRule, Version};

impl PartitionCommand {
    /// The oldest data format that has this command. Applying it raises the partition to that
    /// format, so a released result must never change.
    pub fn version(&self) -> Version {
        self.format()
    }

    /// The [`version`](Self::version) of an encoded command. A batch is not decoded.
    pub(in crate::partition) fn version_of(command: &Bytes) -> Version {
        if command.first() == Some(&APPEND) {
            return Version::FIRST;
        }
        Self::decode(command).map_or(Version::NEWEST, |it| it.version())
    }
}

formats! {
    struct PartitionLimits {
        sessions_max, retained_max, retained_bytes_max, outbox_bytes_max, keys_max, memory, weights, is_disk_short
    } with (
        Version::IDEMPOTENCY_KEYS.when(*keys_max < u64::MAX),
        Version::MEMORY_CEILING.when(memory.is_some()),
        Version::MEMORY_WEIGHTS.when(*weights != MemoryWeights::default()),
        Version::DISK_CEILING.when(*is_disk_short)
    )
}

formats! {
    struct SinkRule { id, filters, reads_history, is_suspended, stores_qos0 }
        with (Version::STORED_QOS0.when(*stores_qos0))
}

impl HasFormat for HistoryRule {
    fn format(&self) -> Version {
        Version::EDITS
            .when(self.edit_within_s > 0)
            .max(Version::ERASURE_NOTICES.when(self.announces_erasures))
            .max(Version::HISTORY_QUOTA.when(self.user_bytes_per_day > 0))
            .max(Version::STORED_QOS0.when(self.stores_qos0))
            .max(Version::HISTORY_RESTRICTIONS.when(!self.restrictions.is_empty()))
            .max(Version::CHAT_RULES.when(self.has_chats))
    }
}
