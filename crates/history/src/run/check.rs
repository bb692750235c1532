//! Verifies the checksums of a whole run in steps, as the disk has it and not as the caches do.

use std::fs::File;
use std::sync::Arc;

use super::{Opened, Run};
use crate::{Error, View};

/// The verification of one file. If it finds damage, the run counts as a hole from then on.
pub struct Check {
    run: Arc<Run>,
    /// Its own handle and index, which readers do not share.
    opened: Option<Opened>,
    next_block: usize,
}

impl View {
    /// A check for each run that is not known to be damaged.
    #[must_use]
    pub fn checks(&self) -> Vec<Check> {
        let intact = self.runs.iter().filter(|run| !run.is_damaged());
        intact
            .map(|run| Check {
                run: Arc::clone(run),
                opened: None,
                next_block: 0,
            })
            .collect()
    }
}

impl Check {
    /// Whether the file is still part of the series. Otherwise it was merged or has expired, and the check means nothing.
    #[must_use]
    pub fn applies_to(&self, view: &View) -> bool {
        view.runs.iter().any(|run| Arc::ptr_eq(run, &self.run))
    }

    /// Reads about `bytes_max` bytes. Returns their number, and whether the check is complete.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn step(&mut self, bytes_max: u64) -> Result<(u64, bool), Error> {
        let (run, mut bytes) = (&self.run, 0);
        let opened = match &mut self.opened {
            Some(opened) => opened,
            slot => {
                evict(&File::open(&run.path).map_err(|error| run.failed(error))?);
                let opened = slot.insert(run.read_index()?);
                run.read_senders(opened)?;
                run.verify_topics(opened)?;
                bytes = opened.index.len() as u64 + opened.senders.bytes + opened.topics.bytes;
                opened
            }
        };
        while self.next_block < opened.blocks.len() {
            if bytes >= bytes_max {
                return Ok((bytes, false));
            }
            bytes += run.read_block(opened, self.next_block)?.len() as u64;
            self.next_block += 1;
        }
        // Old history must not displace what readers use.
        evict(&opened.file);
        Ok((bytes, true))
    }
}

/// Drops a file from the page cache, where that is possible.
fn evict(file: &File) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}
