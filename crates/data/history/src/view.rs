//! A consistent view of a series: the positions that it has, and those that it lacks.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::cursor::{Cursor, merge};
use crate::files::Files;
use crate::filter::Filter;
use crate::memtable::Memtable;
use crate::{Check, Error, Found, Selection, Span, Summary};

/// A series at one moment, with the erasures that were known just before.
///
/// A read fails with [`Error::Damaged`] or [`Error::Closed`] if one of its files was replaced meanwhile: take a new view then.
#[derive(Clone)]
pub struct View {
    pub(crate) filter: Filter,
    pub(crate) floor: u64,
    pub(crate) files: Arc<Files>,
    pub(crate) memtable: Arc<Memtable>,
}

impl View {
    /// The positions that the series answers for: above its floor, and up to the last appended one.
    pub fn span(&self) -> Span {
        Span {
            above: self.floor,
            upto: self.memtable.span.upto,
        }
    }

    /// The runs, oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = &Summary> {
        self.files.runs.iter().map(|run| &run.summary)
    }

    /// The parts of `span` that the series lacks, oldest first.
    pub fn holes(&self, span: Span) -> Vec<Span> {
        let mut above = self.floor;
        let parts = self.files.intact().into_iter().chain([self.memtable.span]);
        let gaps = parts.filter_map(|part| {
            let gap = Span {
                above,
                upto: part.above,
            };
            above = above.max(part.upto);
            gap.intersect(span)
        });
        gaps.collect()
    }

    /// The oldest part of `span` that one run or the memtable has. Copying a hole in such pieces keeps the sizes of the runs.
    pub fn first_piece(&self, span: Span) -> Option<Span> {
        self.pieces(span).next()
    }

    /// As [`first_piece`](Self::first_piece), but the newest.
    pub fn last_piece(&self, span: Span) -> Option<Span> {
        self.pieces(span).next_back()
    }

    /// Whether a span may have an entry of one of these senders.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Closed`], [`Error::Io`].
    pub fn may_have_senders<'a>(
        &self,
        span: Span,
        senders: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool, Error> {
        let hashes = Vec::from_iter(senders.map(crc32fast::hash));
        for run in self.files.runs_in(span) {
            let known = run.senders()?;
            if hashes.iter().any(|it| known.binary_search(it).is_ok()) {
                return Ok(true);
            }
        }
        Ok(self.memtable.span.intersect(span).is_some())
    }

    /// The highest position of an entry in the run that ends at `upto`; `None` if there is no such run, or it cannot be read.
    pub fn last_position(&self, upto: u64) -> Option<u64> {
        let run = self
            .files
            .runs_in(Span {
                above: upto.checked_sub(1)?,
                upto,
            })
            .first();
        let entries = run
            .filter(|run| run.summary.span.upto == upto)?
            .entries()
            .ok()?;
        Some(entries.map_or(0, |it| it.upto))
    }

    /// The earliest time of an entry in the runs above a position.
    pub fn earliest_ms_above(&self, position: u64) -> Option<u64> {
        let later = self
            .runs()
            .filter(|run| run.messages > 0 && run.span.above >= position);
        later.map(|run| run.earliest_ms).min()
    }

    /// Reads every run, and visits its entries.
    ///
    /// # Errors
    /// [`Error::Damaged`] for the first run that fails a check; [`Error::Io`].
    pub fn verify(&self, mut visit: impl FnMut(&Found<'_>)) -> Result<(), Error> {
        for run in &self.files.runs {
            run.verify_filters()?;
            let all = Cursor::of_run(run, Selection::of(Span::ALL), &self.filter)?;
            merge::<()>(vec![all], |found| {
                visit(found);
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    }

    /// A check for each run that is not known to be damaged.
    #[must_use]
    pub fn checks(&self) -> Vec<Check> {
        self.files
            .runs
            .iter()
            .filter(|run| !run.is_damaged())
            .map(Check::of)
            .collect()
    }

    /// Whether the file of a check is still part of the series. Otherwise it was merged or has expired, and the check means nothing.
    pub fn has_file_of(&self, check: &Check) -> bool {
        self.files.has(&check.run)
    }

    fn pieces(&self, span: Span) -> impl DoubleEndedIterator<Item = Span> {
        let span = span.intersect(self.span()).unwrap_or_default();
        let intact = self
            .files
            .runs_in(span)
            .iter()
            .filter(|run| !run.is_damaged());
        let parts = intact
            .map(|run| run.summary.span)
            .chain([self.memtable.span]);
        parts.filter_map(move |part| part.intersect(span))
    }
}
