//! Applies a node's progress report: the floors of its cohort, and the sessions that leave or join it.

use super::super::Changed;
use super::{Sessions, cursors, key};
use crate::{ClientId, Cursor, Epoch, Laggard, NodeIncarnation, PartitionId, Position};

impl Sessions {
    /// Applies a report from `stream`. Ignores entries for superseded connections, and for those of another node.
    pub(in super::super) fn progress(
        &mut self,
        stream: NodeIncarnation,
        floors: &[(PartitionId, Position)],
        laggards: &[Laggard],
        joined: &[(ClientId, Epoch)],
        changed: &mut Changed,
    ) {
        // Sessions leave first, because only the previous floors apply to them.
        for laggard in laggards {
            self.lag(stream, laggard, changed);
        }
        self.cohorts.raise(stream, floors, changed);
        for (client, epoch) in joined {
            let Some(number) = self.table.find_held(stream, client, *epoch) else {
                continue;
            };
            let session = self.table.at_mut(number);
            session.is_announced = false;
            if let Some(attachment) = &mut session.attachment {
                attachment.is_joined = true;
                changed.insert(key(&client.0));
            }
        }
    }

    fn lag(&mut self, stream: NodeIncarnation, laggard: &Laggard, changed: &mut Changed) {
        let Laggard {
            client,
            epoch,
            progress,
        } = laggard;
        let Some(number) = self.table.find_held(stream, client, *epoch) else {
            return;
        };
        changed.insert(key(&client.0));
        let mut all: Vec<Cursor> = self.cohorts.cursors_of(self.table.at(number));
        cursors::merge(&mut all, progress);
        self.entries_cut += cursors::truncate(&mut all);
        let session = self.table.at_mut(number);
        session.cursors = all.into();
        if let Some(attachment) = &mut session.attachment {
            attachment.is_joined = false;
        }
    }
}
