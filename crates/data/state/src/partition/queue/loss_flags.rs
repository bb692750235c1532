//! Sends the records that flag sessions before this partition evicts their messages. Since data
//! format 9; see ADR 86.
//!
//! These records ignore the limit of the outbox, because they must not be dropped. The leader
//! bounds them by waiting for their targets.

use crate::partition::PartitionState;
use crate::{LossRecord, LostTopic, PartitionId, Position, partition_of};

impl PartitionState {
    pub(crate) fn flag_loss(&mut self, topics: Vec<LostTopic>) {
        let Some((partition, partitions)) = self.configured() else {
            return;
        };
        // Only this partition knows which messages a share group still needs.
        for (client, session) in self.share_groups.sessions_that_need(&topics) {
            let target = partition_of(&client.0, partitions);
            let record = LossRecord::Session { client, session }.into();
            self.outbox.put_record(target, &record, &mut self.changed);
        }
        let record = LossRecord::Topics { partition, topics }.into();
        self.outbox.send(&record, &mut self.changed);
    }

    pub(crate) fn flag_readers(&mut self, targets: &[PartitionId], upto: Position) {
        let Some((partition, _)) = self.configured() else {
            return;
        };
        let record = LossRecord::Partition { partition, upto }.into();
        for target in targets {
            self.outbox.put_record(*target, &record, &mut self.changed);
        }
    }
}
