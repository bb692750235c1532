//! Verifies the checksums of a whole run in steps, as the disk has it and not as the caches do.

use std::fs::File;
use std::sync::Arc;

use magpie_platform::disk::evict;

use super::{DAMAGED_BLOCK, Index, IndexPage, OpenFile, Run};
use crate::Error;

/// The verification of one file. If it finds damage, the run counts as a hole from then on.
pub struct Check {
    pub(crate) run: Arc<Run>,
    /// Its own handle and index, which readers do not share.
    opened: Option<(OpenFile, Index)>,
    page: IndexPage,
    next_page: usize,
    next_block: usize,
}

impl Check {
    pub(crate) fn of(run: &Arc<Run>) -> Self {
        Self {
            run: Arc::clone(run),
            opened: None,
            page: IndexPage::default(),
            next_page: 0,
            next_block: 0,
        }
    }

    /// Reads about `bytes_max` bytes. Returns their number, and whether the check is complete.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn step(&mut self, bytes_max: u64) -> Result<(u64, bool), Error> {
        let (run, mut bytes) = (&self.run, 0);
        let (file, index) = match &mut self.opened {
            Some(opened) => opened,
            slot => {
                evict(&File::open(&run.path).map_err(|error| run.failed(error))?);
                let (file, _) = run.read_trailer()?;
                let index = run.read_index(&file)?;
                run.read_filters(&file)?;
                bytes = file.index.bytes + file.senders.bytes + file.topics.bytes;
                slot.insert((file, index))
            }
        };
        loop {
            match self.page.blocks.get(self.next_block) {
                Some(_) if bytes >= bytes_max => return Ok((bytes, false)),
                Some(block) => {
                    bytes += run.read(file, block.part, DAMAGED_BLOCK)?.len() as u64;
                    self.next_block += 1;
                }
                None if self.next_page == index.page_count() => break,
                None => {
                    self.page = run.read_page(file, index, self.next_page)?;
                    (self.next_page, self.next_block) = (self.next_page + 1, 0);
                }
            }
        }
        // Old history must not displace what readers use.
        evict(&file.file);
        Ok((bytes, true))
    }
}
