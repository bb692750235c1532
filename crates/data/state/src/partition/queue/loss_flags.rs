//! Sends the records that flag sessions before this partition evicts their messages. Since data
//! format 9; see ADR 9.
//!
//! These records ignore the limit of the outbox, because they must not be dropped. The leader
//! bounds them by waiting for their targets.

use crate::partition::{Changed, Outbox, ShareGroups};
use crate::{LossRecord, LostTopic, PartitionId, Position, partition_of};

impl Outbox {
    pub(crate) fn flag_loss(
        &mut self,
        topics: Vec<LostTopic>,
        share_groups: &ShareGroups,
        changed: &mut Changed,
    ) {
        let Some((partition, partitions)) = self.configured() else {
            return;
        };
        // Only this partition knows which messages a share group still needs.
        for (client, session) in share_groups.sessions_that_need(&topics) {
            let target = partition_of(&client.0, partitions);
            let record = LossRecord::Session { client, session }.into();
            self.put_record(target, &record, changed);
        }
        let record = LossRecord::Topics { partition, topics }.into();
        self.send(&record, changed);
    }

    pub(crate) fn flag_readers(
        &mut self,
        targets: &[PartitionId],
        upto: Position,
        changed: &mut Changed,
    ) {
        let Some((partition, _)) = self.configured() else {
            return;
        };
        let record = LossRecord::Partition { partition, upto }.into();
        for target in targets {
            self.put_record(*target, &record, changed);
        }
    }
}
