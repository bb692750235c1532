//! The replays of stored sessions.

use super::super::Changed;
use super::{Sessions, Superseded, key};
use crate::{PartitionId, REPLAYED, ReplayChange, ReplayRecord};

impl Sessions {
    pub(in super::super) fn change_replays(
        &mut self,
        record: ReplayRecord,
        changed: &mut Changed,
    ) -> Result<(), Superseded> {
        let number = self.table.find_attached(&record.client, record.epoch)?;
        let session = self.table.at_mut(number);
        changed.insert(key(&session.client));
        let rare = session.rare.get_or_insert_default();
        if let ReplayChange::Step { .. } = record.change {
            // The previous step is acknowledged, so the records of its deliveries are obsolete.
            rare.inflight.retain(|it| !is_replayed(it.partition));
            let mut cursors = session.cursors.to_vec();
            cursors.retain(|it| !is_replayed(it.partition));
            session.cursors = cursors.into();
        }
        rare.replays.apply(record.change);
        session.forget_ended_replays();
        self.note_inflight(number);
        Ok(())
    }
}

/// Whether a partition id has the flag of replayed messages. The highest bit belongs to other pseudo partitions.
pub(super) const fn is_replayed(partition: PartitionId) -> bool {
    partition.0 & (REPLAYED | REPLAYED << 1) == REPLAYED
}
