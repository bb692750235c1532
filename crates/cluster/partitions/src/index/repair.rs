//! The index's part in the repair of damaged records: it knows which are missing altogether, and reads copies for other replicas.

use std::io;

use bytes::Bytes;
use magpie_state::partition::PartitionState;
use magpie_state::{Position, StateMachine as _};

use super::{PartitionIndex, Waiting};

const LOG: &str = "magpie_cluster::partitions::index::repair";

/// The most missing records that are remembered at a time.
const MISSING_MAX: usize = 4096;

/// A replica's copy of a record.
pub enum LocalCopy {
    /// It has these bytes.
    Intact(Bytes),
    /// Its file is missing, too short or unreadable, and may come back.
    Absent,
    /// It has none, or a corrupt one.
    Lost,
}

impl PartitionIndex {
    /// Records that neither the log nor the checkpoint has a message that the state needs.
    pub(super) fn note_missing(&self, position: Position, bytes: u32) {
        let mut missing = self.missing.lock();
        if missing.len() < MISSING_MAX && missing.insert(position, bytes).is_none() {
            tracing::error!(target: LOG, group = %self.group.group(), %position, "a queued message is missing from the checkpoint");
        }
    }

    /// The positions and lengths of about `count_max` messages that the state needs, and that this replica cannot read. Ascending.
    pub fn unreadable(&self, count_max: usize) -> Vec<(Position, u32)> {
        let mut unreadable = self.missing.lock().clone();
        self.group
            .with_state(|state| unreadable.retain(|at, _| state.holds_record(*at)));
        self.missing
            .lock()
            .retain(|at, _| unreadable.contains_key(at));
        unreadable.extend(self.group.damaged(count_max));
        unreadable.into_iter().collect()
    }

    /// Stores intact copies of unreadable messages. Returns how many were still needed.
    pub async fn repair(&self, records: Vec<(Position, Bytes)>) -> io::Result<usize> {
        let positions: Vec<_> = records.iter().map(|(position, _)| *position).collect();
        let repaired = self.group.repair(records).await?;
        self.missing.lock().retain(|at, _| !positions.contains(at));
        Ok(repaired)
    }

    /// Reads this replica's copy of a record from its checkpoint or its log. As in a snapshot, erased messages are included,
    /// because every replica keeps them until the leader deletes them.
    pub async fn local_copy(&self, position: Position) -> io::Result<LocalCopy> {
        loop {
            let (installs, index) = (self.group.installs(), position.index());
            // The log comes first: it is purged only after the checkpoint has the record.
            let logged = self
                .group
                .read_log(self.access, index..index + 1, 1)
                .await?;
            if let Some((_, command)) = logged.commands.iter().find(|(at, _)| *at == index) {
                let record = PartitionState::extract(command, position.ordinal());
                return Ok(record.map_or(LocalCopy::Lost, LocalCopy::Intact));
            }
            let mut stored = self.group.stored(self.access);
            let read = magpie_task::spawn_blocking(move || stored.record(position)).await;
            match read.map_err(io::Error::other)? {
                _ if self.group.installs() != installs => {}
                Err(error) if self.group.may_return(position, &error) => {
                    return Ok(LocalCopy::Absent);
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Ok(LocalCopy::Lost);
                }
                read => return Ok(read?.map_or(LocalCopy::Lost, LocalCopy::Intact)),
            }
        }
    }

    /// Those of the messages at these ascending positions that are kept.
    pub async fn kept_at(&self, positions: &[Position]) -> io::Result<Waiting> {
        self.follow(self.group.applied()).await?;
        Ok(self.followed.lock().index.kept_at(positions))
    }
}
