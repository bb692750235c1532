//! Runs whose files were missing or unreadable. That is no evidence of a loss, so their holes stay
//! open until a replica fills them, the files are back, or an operator gives them up.

use std::sync::Arc;

use super::Series;
use crate::cursor::Cursor;
use crate::run::Run;
use crate::{Error, Selection, Span};

impl Series {
    /// Whether a file that overlaps `hole` may come back.
    #[must_use]
    pub fn may_return(&self, hole: Span) -> bool {
        !self.absent_runs(hole).is_empty()
    }

    /// Fills the holes in `span` from the files that are back. They are copied, because they may
    /// have missed an erasure.
    ///
    /// # Errors
    /// As [`fill`](Self::fill).
    pub fn recover(self: &Arc<Self>, span: Span) -> Result<(), Error> {
        for run in self.absent_runs(span).iter().filter(|it| it.has_returned()) {
            match self.fill_from(run) {
                // The file is there and is corrupt, so it is left to `salvage`.
                Err(Error::Damaged { .. }) if run.has_returned() => run.give_up(),
                result => result?,
            }
        }
        Ok(())
    }

    /// Declares the files lost that are absent now. Returns whether there are any.
    pub fn give_up_absent(&self) -> bool {
        let runs = self.absent_runs(Span::ALL);
        runs.iter().for_each(|run| run.give_up());
        !runs.is_empty()
    }

    fn fill_from(self: &Arc<Self>, run: &Run) -> Result<(), Error> {
        let view = self.view();
        for hole in view.holes(run.summary.span) {
            let mut fill = self.fill(hole)?;
            let cursor = Cursor::of_run(run, Selection::of(hole), &view.filter)?;
            self.copy(vec![cursor], |entry| fill.push_entry(entry))?;
            fill.finish()?;
        }
        Ok(())
    }

    fn absent_runs(&self, span: Span) -> Vec<Arc<Run>> {
        let contents = self.contents.lock();
        let runs = contents.view.files.runs_in(span).iter();
        runs.chain(&contents.damaged)
            .filter(|it| it.may_return() && it.summary.span.intersect(span).is_some())
            .cloned()
            .collect()
    }
}
