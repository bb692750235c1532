//! A partition's share of the cluster's limits.
//!
//! The limits are replicated, so that all replicas reject the same records, exactly at the limit: of two CONNECTs that race for the last
//! session, only one succeeds. The leader [proposes](super::PartitionCommand::SetLimits) the values from its configuration, and its share of memory.
//! Light users have a [reserve] beyond each limit.
//!
//! The submodules count what each user holds, and estimate the memory of the state.

pub(super) mod heavy_users;
pub(super) mod holdings;
pub(super) mod memory;
pub(super) mod memory_share;
pub(super) mod reserve;
pub(super) mod usage;
pub(crate) mod weights;

use bytes::{BufMut, Bytes};

use super::{Changed, MemoryShare, MemoryWeights, table};
use crate::DecodeError;
use crate::wire::{Decoded, Wire, layout, put_some, read, read_if, read_u64};

/// The limits of one partition. `u64::MAX` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionLimits {
    /// The number of persistent sessions.
    pub sessions_max: u64,
    /// The number of topics with a retained message.
    pub retained_max: u64,
    /// The total size of the records of retained messages.
    pub retained_bytes_max: u64,
    /// The total size of the records in the outbox. Beyond it, due wills and session ends are deferred, and attaches that cannot defer them
    /// are rejected.
    pub outbox_bytes_max: u64,
    /// The number of stored [idempotency keys](crate::PublishKey).
    pub keys_max: u64,
    /// The memory of a replica; `None` if it is unlimited.
    pub memory: Option<MemoryShare>,
    /// The weights of the estimate that is compared with that share. Since data format 9.
    pub weights: MemoryWeights,
    /// Whether the disks are short of space. The state then refuses what it would at its ceiling of
    /// memory, and light users have no reserve. Since data format 10.
    pub is_disk_short: bool,
}

/// Stands for no share in an encoding that continues with weights.
const UNLIMITED_SHARE: MemoryShare = MemoryShare::equal(u64::MAX);

layout! { struct MemoryShare { bytes, equal, state_max, index_claim } }

impl PartitionLimits {
    /// The size of the outbox from which events wait. Its other half is reserved for wills and
    /// session ends, which clients wait for.
    pub(super) const fn event_bytes_max(&self) -> u64 {
        self.outbox_bytes_max / 2
    }
}

impl Default for PartitionLimits {
    fn default() -> Self {
        Self {
            sessions_max: u64::MAX,
            retained_max: u64::MAX,
            retained_bytes_max: u64::MAX,
            outbox_bytes_max: u64::MAX,
            keys_max: u64::MAX,
            memory: None,
            weights: MemoryWeights::default(),
            is_disk_short: false,
        }
    }
}

impl Wire for PartitionLimits {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.sessions_max);
        out.put_u64_le(self.retained_max);
        out.put_u64_le(self.retained_bytes_max);
        out.put_u64_le(self.outbox_bytes_max);
        let weights =
            Some(self.weights).filter(|it| *it != MemoryWeights::default() || self.is_disk_short);
        let memory = self.memory.or_else(|| weights.map(|_| UNLIMITED_SHARE));
        if self.keys_max < u64::MAX || memory.is_some() {
            out.put_u64_le(self.keys_max);
        }
        put_some(out, memory.as_ref());
        put_some(out, weights.as_ref());
        put_some(out, self.is_disk_short.then_some(&true));
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        Ok(Self {
            sessions_max: read_u64(buf, "session limit")?,
            retained_max: read_u64(buf, "retained message limit")?,
            retained_bytes_max: read_u64(buf, "retained bytes limit")?,
            outbox_bytes_max: read_u64(buf, "outbox bytes limit")?,
            keys_max: read_if(!buf.is_empty(), buf, "idempotency key limit")?.unwrap_or(u64::MAX),
            memory: read_if(!buf.is_empty(), buf, "share of memory")?
                .filter(|it| *it != UNLIMITED_SHARE),
            weights: read_if(!buf.is_empty(), buf, "weights of memory")?.unwrap_or_default(),
            is_disk_short: read_if(!buf.is_empty(), buf, "shortage of disk space")?
                .unwrap_or(false),
        })
    }
}

impl PartitionLimits {
    /// Replaces the limits. Data that already exceeds the new ones is kept.
    pub(super) fn set(&mut self, limits: Self, changed: &mut Changed) {
        *self = limits;
        changed.insert(vec![table::LIMITS]);
    }

    pub(super) fn value(&self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(40);
        self.put(&mut out);
        (*self != Self::default()).then_some(out)
    }

    pub(super) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        *self = read(&mut value, "partition limits")?;
        Ok(())
    }
}
