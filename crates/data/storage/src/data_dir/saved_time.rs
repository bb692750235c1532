//! The file `TIME`, by which a node notices that the clocks have jumped while it was stopped.
//!
//! It has one line of a fixed length, which is overwritten in place. So it needs no space on a full
//! disk, and lies within one sector. A node also starts without it.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;

use super::DataDir;

const FILE: &str = "TIME";
const HELD: &str = "held";
const SETTLED: &str = "even";

impl DataDir {
    /// The last [saved](Self::save_time) time, and whether a jump was held. Blocks.
    pub fn saved_time(&self) -> Option<(u64, bool)> {
        let content = self.read_file(FILE).ok()??;
        match std::str::from_utf8(&content).ok()?.trim().split_once(' ')? {
            (time_ms, state @ (HELD | SETTLED)) => Some((time_ms.parse().ok()?, state == HELD)),
            _ => None,
        }
    }

    /// Saves a time in Unix milliseconds. A failure leaves an older one or none. Blocks.
    pub fn save_time(&self, time_ms: u64, is_held: bool) {
        let line = format!("{time_ms:020} {}\n", if is_held { HELD } else { SETTLED });
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let saved = options.open(self.path.join(FILE)).and_then(|file| {
            file.write_all_at(line.as_bytes(), 0)?;
            file.set_len(line.len() as u64)?;
            file.sync_data()
        });
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot save the time");
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_saved_time_replaces_a_missing_or_damaged_one() {
        let home = tempfile::tempdir().unwrap();
        let dir = DataDir::open(home.path(), 1).unwrap();
        assert_eq!(dir.saved_time(), None);
        for (damage, saved) in [(&b"17"[..], (u64::MAX, true)), (&[0xff; 99], (7, false))] {
            std::fs::write(home.path().join(FILE), damage).unwrap();
            assert_eq!(dir.saved_time(), None);
            dir.save_time(saved.0, saved.1);
            assert_eq!(dir.saved_time(), Some(saved));
        }
    }
}
