//! The time of the cluster's newest backup, for monitoring, and the ids of its recent ones.

use super::{ControlAnswer, ControlState, refused, rows};
use crate::Version;

/// The most ids that are kept. Each attempt of each backup job takes one.
const BACKUP_IDS_MAX: usize = 256;

impl ControlState {
    /// Whether a recent backup had this id. Data that was rolled back to before it lacks the id.
    pub fn knows_backup(&self, id: &str) -> bool {
        self.backup_ids.iter().any(|it| it == id)
    }

    pub(super) fn begin_backup(&mut self, id: String) -> ControlAnswer {
        if !self.knows_backup(&id) {
            self.backup_ids.insert(0, id);
            self.backup_ids.truncate(BACKUP_IDS_MAX);
            self.changed.insert(rows::backup_ids_key());
        }
        ControlAnswer::Done
    }

    /// When the newest recorded backup began, in milliseconds since the Unix epoch.
    pub const fn last_backup_ms(&self) -> Option<u64> {
        self.last_backup_ms
    }

    pub(super) fn record_backup(&mut self, started_ms: u64, is_correction: bool) -> ControlAnswer {
        if self.version < Version::BACKUP_TIME {
            return refused("recording the time of a backup needs data format 4");
        }
        let known = self.last_backup_ms.filter(|_| !is_correction);
        self.last_backup_ms = known.max(Some(started_ms));
        self.changed.insert(rows::last_backup_key());
        ControlAnswer::Done
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Row, StateMachine as _};

    /// The command and the row are spelled out, because they are stored data.
    #[test]
    fn keeps_the_newest_time_from_version_4_on() {
        let record =
            |ms: u64| Bytes::from(format!("\x01{{\"RecordBackup\":{{\"started_ms\":{ms}}}}}"));
        let mut state = ControlState::default();
        assert!(matches!(
            state.apply(1, &record(5)),
            ControlAnswer::Refused(_)
        ));
        state.version = Version::BACKUP_TIME;
        for ms in [7, 9, 8] {
            assert_eq!(state.apply(2, &record(ms)), ControlAnswer::Done);
        }
        let row = Row {
            key: b"b".to_vec(),
            value: Some(b"9".to_vec().into()),
        };
        assert_eq!(state.take_changed(), state.rows());
        assert_eq!(state.rows(), std::slice::from_ref(&row));
        let mut loaded = ControlState::default();
        loaded.load(row).expect("a valid row");
        assert_eq!(loaded.last_backup_ms(), Some(9));
    }
}
