//! Finds the runs that another program has deleted, and saves those that are still open.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use super::Series;
use crate::Error;
use crate::run::{RUN, Run};
use crate::store::file_names;

impl Series {
    /// The number of runs whose file is missing, apart from those that count as damaged.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn count_missing(&self) -> Result<usize, Error> {
        Ok(self.missing()?.len())
    }

    /// Writes each deleted run again if it is still open. The others count as damaged, as after a
    /// failed read. Do not call it during a merge.
    ///
    /// # Errors
    /// As [`merge`](Self::merge).
    pub fn save_deleted(&self) -> Result<(), Error> {
        for run in self.missing()? {
            let view = self.view();
            // A flush may replace an empty last run at any time.
            let is_stable =
                run.summary.messages > 0 || run.summary.span.upto < view.memtable.span.above;
            if is_stable && view.files.has(&run) && run.is_deleted_but_open() {
                self.rewrite(&[run], &view)?;
            } else {
                run.failed(io::ErrorKind::NotFound.into());
            }
        }
        Ok(())
    }

    fn missing(&self) -> Result<Vec<Arc<Run>>, Error> {
        let mut runs = self.view().files.runs.clone();
        let names: HashSet<_> = file_names(&self.dir)?.into_iter().collect();
        runs.retain(|it| !names.contains(&Run::file_name(self.id, it.summary.span, RUN)));
        // A listing can miss a name that is being replaced.
        runs.retain(|it| !it.is_damaged() && !it.path.exists());
        // The series itself deletes a file only after it has dropped the run, or was closed.
        let files = self.view().files;
        runs.retain(|it| files.has(it) && self.check_open().is_ok());
        Ok(runs)
    }
}
