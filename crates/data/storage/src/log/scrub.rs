//! Scrubbing: removes every record that no longer counts from the log's files, for the erasure of messages.
//!
//! Such records are in sealed segments, in the active one, in the spares that were made of recycled files, and in the files that await
//! recycling. The keeper deletes the latter, and has the committer seal segments until it writes into a newly filled one. Compaction then
//! empties all earlier segments, and their files are deleted. Each step is one that the log takes anyway, so a crash needs no care.

use std::io;

use super::Log;
use super::keeper::Keeper;
use super::queue::{Action, Done};
use crate::error::Error;

/// A scrub that is running.
pub(super) struct Scrub {
    /// The segments below this number must go.
    pub(super) below: u32,
    callers: Vec<Done>,
}

impl Log {
    /// Calls `done` when no file holds an entry that was durable, and was purged, truncated or removed, before this call. It copies all other entries once,
    /// and fills up to three new segments. Appends continue meanwhile.
    ///
    /// `done` gets [`Error::Io`] if the disk is nearly full. It is not called if the log stops first.
    pub fn scrub(&self, done: impl FnOnce(Result<(), Error>) + Send + 'static) {
        self.shared.scrubs.lock().push(Box::new(done));
        self.shared.spares.call_keeper();
    }
}

impl Keeper {
    /// Begins a requested scrub, and seals the segments that it must remove.
    pub(super) fn advance_scrub(&mut self) -> Result<(), Error> {
        if self.scrub.is_none() {
            let callers = std::mem::take(&mut *self.shared.scrubs.lock());
            if callers.is_empty() {
                return Ok(());
            }
            let below = self.active().max(self.last_recycled) + 1;
            self.scrub = Some(Scrub { below, callers });
            if !self.shared.free_space.has_margin() {
                self.abandon_scrub();
                return Ok(());
            }
            self.delete_free_files()?;
        }
        while self
            .scrub
            .as_ref()
            .is_some_and(|it| self.active() < it.below)
        {
            self.wait_for(Action::Seal)?;
            self.prepare()?;
            if self.shared.spares.count() == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Reports a scrub as done once its segments are gone.
    pub(super) fn finish_scrub(&mut self) {
        let oldest = self.shared.segments.oldest().map_or(0, |it| it.number);
        if let Some(scrub) = self.scrub.take_if(|it| it.below <= oldest) {
            scrub.callers.into_iter().for_each(|done| done(Ok(())));
        }
    }

    /// Ends a scrub for lack of space, so that files are recycled again.
    pub(super) fn abandon_scrub(&mut self) {
        for done in self.scrub.take().into_iter().flat_map(|it| it.callers) {
            let full = io::Error::from(io::ErrorKind::StorageFull);
            done(Err(Error::io("scrub", &self.shared.dir)(full)));
        }
    }

    /// The number of the segment that is being written.
    fn active(&self) -> u32 {
        self.shared.segments.all().last().map_or(0, |it| it.number)
    }
}
