//! Changes of a checkpoint that leave its state as it is: compaction, repair and scrubbing of its payload files.

use std::io;

use bytes::Bytes;
use magpie_state::{Position, Row};

use super::{Checkpoint, ShardChanges, Update};

/// The pages of the catalog that one step of a scrub rewrites.
const SCRUB_PAGES: usize = 256;

/// One bounded step of a scrub.
pub(crate) enum ScrubStep {
    File(u32),
    Pages(Vec<Position>),
}

impl Checkpoint {
    /// Whether a payload file is sparse, or has damage that is not isolated yet.
    pub(crate) fn is_compaction_due(&self) -> bool {
        self.payloads.file_to_evacuate().is_some()
    }

    /// Moves the live records out of one such file, unless the disk is too full.
    pub(crate) fn compact(&mut self) -> io::Result<()> {
        self.exclusively(|this| {
            // A crash may have left some. This needs no space.
            this.payloads.remove_unused_files()?;
            let Some(file) = this.payloads.file_to_evacuate() else {
                return Ok(());
            };
            let update = this.payloads.evacuate(file);
            // Also after an error, so that nothing stays in a buffer.
            this.payloads.sync()?;
            update?.map_or(Ok(()), |update| this.commit_update(update))
        })
    }

    /// Stores these records again.
    pub(crate) fn repair(&mut self, records: Vec<(Position, Bytes)>) -> io::Result<()> {
        let Some(table) = self.tables.records else {
            return Ok(());
        };
        let row = |(position, record): (Position, Bytes)| Row {
            key: table.key(position),
            value: Some(record.into()),
        };
        let rows = records.into_iter().map(row).collect();
        self.write(
            rows,
            ShardChanges::default(),
            self.meta.clone(),
            &mut |_| Ok(None),
        )
    }

    /// The steps after which the payload files and the catalog have nothing of the records that are deleted now.
    pub(crate) fn scrub_steps(&self) -> Vec<ScrubStep> {
        let (files, pages) = self.payloads.remains();
        let pages = pages
            .chunks(SCRUB_PAGES)
            .map(|it| ScrubStep::Pages(it.to_vec()));
        files
            .into_iter()
            .map(ScrubStep::File)
            .chain(pages)
            .collect()
    }

    pub(crate) fn scrub(&mut self, step: &ScrubStep) -> io::Result<()> {
        magpie_failpoint::case!(
            "a payload file is scrubbed",
            matches!(step, ScrubStep::File(_))
        );
        self.exclusively(|this| match step {
            ScrubStep::File(file) => this.payloads.clear_file(*file),
            ScrubStep::Pages(pages) => this.commit_update(this.payloads.clear_pages(pages)?),
        })
    }

    fn commit_update(&mut self, update: Update) -> io::Result<()> {
        self.commit(Vec::new(), update, self.meta.clone(), &mut |_| Ok(None))
    }
}
