//! Reads history: a consistent view of a series, and the two orders in which its entries are visited.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::cursor::{Cursor, merge};
use crate::filter::Filter;
use crate::memtable::Memtable;
use crate::run::{Run, TopicHash};
use crate::{Entry, Error, Found, Selection, Span, Summary, Topics, entries};

/// A series at one moment, with the erasures that were known just before.
///
/// A read fails with [`Error::Damaged`] if a merge has deleted one of its files meanwhile: take a new view then.
#[derive(Clone)]
pub struct View {
    pub(crate) filter: Filter,
    pub(crate) floor: u64,
    /// Ascending and disjoint.
    pub(crate) runs: Vec<Arc<Run>>,
    pub(crate) memtable: Arc<Memtable>,
}

impl View {
    /// The positions that the series answers for: above its floor, and up to the last appended one.
    #[must_use]
    pub fn span(&self) -> Span {
        Span {
            above: self.floor,
            upto: self.memtable.span.upto,
        }
    }

    /// The runs, oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = &Summary> {
        self.runs.iter().map(|run| &run.summary)
    }

    /// The parts of `span` that the series lacks, oldest first.
    #[must_use]
    pub fn holes(&self, span: Span) -> Vec<Span> {
        let mut above = self.floor;
        let gaps = self.parts().filter_map(|part| {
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
    #[must_use]
    pub fn first_piece(&self, span: Span) -> Option<Span> {
        let span = span.intersect(self.span())?;
        self.parts().find_map(|part| part.intersect(span))
    }

    /// The highest position of an entry in the run that ends at `upto`; `None` if there is no such run, or it cannot be read.
    #[must_use]
    pub fn last_position(&self, upto: u64) -> Option<u64> {
        let run = self.runs.iter().find(|run| run.summary.span.upto == upto)?;
        run.last_position().ok()
    }

    /// The earliest time of an entry in the runs above a position.
    #[must_use]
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
        for run in &self.runs {
            run.may_have(&[])?;
            run.verify_topics(&*run.open()?)?;
            let all = Cursor::of_run(run, Selection::of(Span::ALL), &self.filter)?;
            merge::<()>(vec![all], |found| {
                visit(found);
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    }

    fn parts(&self) -> impl Iterator<Item = Span> {
        let intact = self.runs.iter().filter(|run| !run.is_damaged());
        intact
            .map(|run| run.summary.span)
            .chain([self.memtable.span])
    }

    /// The part of `span` that the series answers for, if it has all of that.
    fn readable(&self, span: Span) -> Result<Option<Span>, Error> {
        match self.holes(span).is_empty() {
            true => Ok(span.intersect(self.span())),
            false => Err(Error::Incomplete),
        }
    }

    /// The runs that may have selected entries, oldest first.
    fn runs_for(&self, selection: Selection<'_>) -> impl DoubleEndedIterator<Item = &Arc<Run>> {
        let (span, from_ms) = (selection.span, selection.from_ms);
        self.runs.iter().filter(move |run| {
            let summary = &run.summary;
            summary.messages > 0
                && summary.latest_ms >= from_ms
                && summary.span.intersect(span).is_some()
        })
    }
}

/// Visits the selected entries of some series by topic and position, each once, until `visit` breaks.
///
/// # Errors
/// [`Error::Incomplete`], [`Error::Damaged`], [`Error::Io`].
pub fn scan<B>(
    views: &[View],
    selection: Selection<'_>,
    visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    let mut cursors = Vec::new();
    for view in views {
        let Some(span) = view.readable(selection.span)? else {
            continue;
        };
        let selection = Selection { span, ..selection };
        for run in view.runs_for(selection) {
            if let Topics::Exact(topic) = selection.topics
                && !run.may_have_topic(&*run.open()?, TopicHash::of(topic))?
            {
                continue;
            }
            cursors.push(Cursor::of_run(run, selection, &view.filter)?);
        }
        cursors.push(Cursor::of_memtable(&view.memtable, selection, &view.filter));
    }
    merge(cursors, visit)
}

/// As [`scan`], but visits what is still readable in the runs that were found damaged.
///
/// # Errors
/// [`Error::Io`]; [`Error::Damaged`] if a block is malformed although its checksum matches.
pub fn scan_damaged<B>(
    views: &[View],
    span: Span,
    visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    let mut cursors = Vec::new();
    for view in views {
        let damaged = view.runs.iter().filter(|run| run.is_damaged());
        cursors.extend(Cursor::of_damaged(damaged, span, &view.filter)?);
    }
    merge(cursors, visit)
}

/// Visits the entries of one topic from the newest back, each once, until `visit` breaks. Each series must hold all of the topic's messages
/// above its floor.
///
/// # Errors
/// As [`scan`].
pub fn newest_first<B>(
    views: &[View],
    topic: &[u8],
    mut span: Span,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    // Each series serves the positions that those before it did not cover.
    let mut views: Vec<&View> = views.iter().collect();
    views.sort_by_key(|view| Reverse(view.span().upto));
    for view in views {
        let Some(readable) = view.readable(span)? else {
            continue;
        };
        span.upto = readable.above;
        let selection = Selection::of_topic(topic, readable);
        let mut visit_all = |entries: Vec<Entry<'_>>| {
            let selected = entries.iter().filter(|entry| selection.includes(entry));
            let visit = |entry| visit(&Found::new(entry, &view.filter));
            selected.rev().try_for_each(visit).break_value()
        };
        if let Some(result) = visit_all(view.memtable.select(&selection)) {
            return Ok(Some(result));
        }
        for run in view.runs_for(selection).rev() {
            let opened = run.open()?;
            if !run.may_have_topic(&opened, TopicHash::of(topic))? {
                continue;
            }
            let first = opened.blocks_upto(selection.start()).saturating_sub(1);
            for number in (first..opened.blocks_upto((topic, readable.upto))).rev() {
                let block = run.read_block(&opened, number)?;
                let entries = entries(&block).map_err(|_| run.damaged("a block is malformed"))?;
                if let Some(result) = visit_all(entries) {
                    return Ok(Some(result));
                }
            }
        }
    }
    Ok(None)
}
