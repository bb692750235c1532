//! Rewrites the runs of a series: merges, expiry, and the filling of holes. Call these one at a time; only fills may overlap with the rest.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use magpie_failpoint::Size;

use super::{Rewrites, Series};
use crate::cursor::{Cursor, merge};
use crate::filter::Filter;
use crate::run::{Run, RunWriter};
use crate::{Entry, Error, Order, Selection, Span, Summary, View, entries};

/// The number of neighbours in a merge.
const MERGE_WIDTH: Size<usize> = Size::new(8, "history file", 4);
/// Runs below this size count as equally large.
const SMALL_RUN_BYTES: u64 = 32 << 10;

/// The bounds of a merged run. Runs expire whole, so these bound how long expired entries stay on disk.
#[derive(Clone, Copy, Debug)]
pub struct MergeLimits {
    /// The size of the file.
    pub bytes: u64,
    /// The time between its earliest and its latest entry.
    pub period_ms: u64,
    /// Keeps runs small while they will be rewritten.
    pub rewrites: Rewrites,
}

/// A run for a part of a hole, which is being copied from another replica or from a backup.
pub struct Fill {
    series: Arc<Series>,
    span: Span,
    writer: RunWriter,
    order: Order,
    filter: Filter,
}

impl Series {
    /// Deletes the files below the floor, and the damaged runs that have been replaced. Sets aside the runs that are newly found damaged.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn collect_garbage(&self) -> Result<(), Error> {
        let mut guard = self.contents.lock();
        let contents = &mut *guard;
        let view = &mut contents.view;
        let damaged = &mut contents.damaged;
        let dropped = Span {
            above: 0,
            upto: view.floor,
        };
        let mut garbage = Vec::new();
        let mut directories = Vec::new();
        let files = &mut view.files;
        if files.may_have_damage()
            || files
                .runs
                .first()
                .is_some_and(|it| dropped.covers(it.summary.span))
            || files
                .directories
                .first()
                .is_some_and(|it| dropped.covers(it.span()))
        {
            files.edit(|files| {
                damaged.extend(files.runs.extract_if(.., |run| run.is_damaged()));
                garbage.extend(
                    files
                        .runs
                        .extract_if(.., |run| dropped.covers(run.summary.span)),
                );
                directories.extend(
                    files
                        .directories
                        .extract_if(.., |it| dropped.covers(it.span())),
                );
            });
        }
        garbage.extend(damaged.extract_if(.., |run| view.holes(run.summary.span).is_empty()));
        drop(guard);
        directories.iter().try_for_each(|it| it.file.delete())?;
        garbage.iter().try_for_each(|run| run.delete())
    }

    /// Empties the oldest run if the floor has passed all its entries, but not the end of its span. The floor follows another replica's runs,
    /// so it may never pass that end.
    ///
    /// # Errors
    /// As [`merge`](Self::merge).
    pub fn empty_expired_run(&self) -> Result<(), Error> {
        let view = self.view();
        let straddles =
            |run: &&Arc<Run>| run.summary.messages > 0 && run.summary.span.contains(view.floor + 1);
        match view.files.runs.first().filter(straddles) {
            Some(run) if run.entries()?.is_none_or(|it| it.upto <= view.floor) => {
                self.rewrite(std::slice::from_ref(run), &view)
            }
            _ => Ok(()),
        }
    }

    /// Removes all entries up to the floor from the files, at the cost of rewriting one run if it has any.
    ///
    /// # Errors
    /// As [`merge`](Self::merge).
    pub fn cut_at_floor(&self) -> Result<(), Error> {
        self.collect_garbage()?;
        let view = self.view();
        let straddles =
            |run: &&Arc<Run>| run.summary.messages > 0 && run.summary.span.above < view.floor;
        match view.files.runs.first().filter(straddles) {
            Some(run) if run.entries()?.is_some_and(|it| it.above < view.floor) => {
                self.rewrite(std::slice::from_ref(run), &view)
            }
            _ => Ok(()),
        }
    }

    /// Whether [`merge`](Self::merge) has work.
    pub fn can_merge(&self, limits: MergeLimits) -> bool {
        choose_merge(&Vec::from_iter(self.view().runs().copied()), limits).is_some()
    }

    /// Merges one group of neighbouring runs of similar size. Returns false if there is none.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`], [`Error::Closed`].
    pub fn merge(&self, limits: MergeLimits) -> Result<bool, Error> {
        let view = self.view();
        let summaries: Vec<Summary> = view.runs().copied().collect();
        let Some(chosen) = choose_merge(&summaries, limits) else {
            return Ok(false);
        };
        self.rewrite(&view.files.runs[chosen], &view)?;
        Ok(true)
    }

    /// Begins a run for `span`, which must be a part of a hole.
    ///
    /// # Errors
    /// [`Error::NoHole`] if it is not; [`Error::Io`], [`Error::Closed`].
    pub fn fill(self: &Arc<Self>, span: Span) -> Result<Fill, Error> {
        self.collect_garbage()?;
        let view = self.view();
        if view.holes(span) != [span] {
            return Err(Error::NoHole);
        }
        Ok(Fill {
            series: Arc::clone(self),
            span,
            writer: self.writer(span)?,
            order: Order::of(span),
            filter: view.filter,
        })
    }

    /// Whether a damaged run overlaps `hole`, so that [`salvage`](Self::salvage) may save entries.
    pub fn has_remains(&self, hole: Span) -> bool {
        let contents = self.contents.lock();
        let runs = contents.view.files.runs.iter().chain(&contents.damaged);
        let mut damaged = runs.filter(|it| it.is_damaged()).map(|it| it.summary.span);
        damaged.any(|it| it.above < hole.upto && hole.above < it.upto)
    }

    /// Closes a hole that no replica can fill, with the intact blocks of the damaged runs. Returns the number of entries saved.
    ///
    /// # Errors
    /// As [`fill`](Self::fill).
    pub fn salvage(self: &Arc<Self>, hole: Span) -> Result<u64, Error> {
        let mut fill = self.fill(hole)?;
        let damaged = self.contents.lock().damaged.clone();
        let cursors = Cursor::of_damaged(damaged.iter(), hole, &fill.filter)?;
        let saved = self.copy(cursors, |entry| fill.writer.push(entry))?;
        fill.finish().map(|()| saved)
    }

    /// Replaces adjacent runs of a view by one.
    pub(super) fn rewrite(&self, runs: &[Arc<Run>], view: &View) -> Result<(), Error> {
        debug_assert!(
            runs.windows(2)
                .all(|it| it[0].summary.span.upto == it[1].summary.span.above),
            "a merge covers no hole"
        );
        let mut writer = self.writer(Span {
            above: runs[0].summary.span.above,
            upto: runs[runs.len() - 1].summary.span.upto,
        })?;
        let visible = Selection::of(Span {
            above: view.floor,
            ..Span::ALL
        });
        let cursors = runs
            .iter()
            .map(|run| Cursor::of_run(run, visible, &view.filter));
        self.copy(cursors.collect::<Result<_, _>>()?, |entry| {
            writer.push(entry)
        })?;
        self.install(writer, None)
    }

    /// Returns the number of entries written.
    pub(super) fn copy(
        &self,
        from: Vec<Cursor<'_>>,
        mut to: impl FnMut(&Entry<'_>) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let mut written = 0;
        let failure = merge(from, |found| {
            let Some(entry) = found.stored() else {
                return ControlFlow::Continue(());
            };
            written += 1;
            let pushed = self.check_open().and_then(|()| to(&entry));
            pushed.map_or_else(ControlFlow::Break, ControlFlow::Continue)
        })?;
        failure.map_or(Ok(written), Err)
    }
}

impl Fill {
    /// Appends a block of entries, except the erased ones. They must lie in the span, and continue the order of topic and position.
    ///
    /// # Errors
    /// [`Error::Malformed`], [`Error::Io`].
    pub fn push(&mut self, block: &[u8]) -> Result<(), Error> {
        entries(block)?
            .iter()
            .try_for_each(|entry| self.push_entry(entry))
    }

    /// As [`push`](Self::push), for one entry.
    ///
    /// # Errors
    /// [`Error::Malformed`], [`Error::Io`].
    pub fn push_entry(&mut self, entry: &Entry<'_>) -> Result<(), Error> {
        self.order.check(entry)?;
        match (self.filter)(entry).apply(entry) {
            Some(stored) => self.writer.push(&stored),
            None => Ok(()),
        }
    }

    /// The positions that it fills.
    pub const fn span(&self) -> Span {
        self.span
    }

    /// Makes the run durable and visible, unless another fill has taken a part of its span meanwhile.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Closed`].
    pub fn finish(self) -> Result<(), Error> {
        let _turn = self.series.filling.lock();
        let is_free = self
            .series
            .contents
            .lock()
            .view
            .files
            .runs_in(self.span)
            .is_empty();
        if is_free {
            self.series.install(self.writer, None)?;
        }
        self.series.collect_garbage()
    }
}

/// Chooses the cheapest merge within the limits.
fn choose_merge(runs: &[Summary], limits: MergeLimits) -> Option<Range<usize>> {
    // The next flush may replace an empty last run.
    let runs = match runs {
        [settled @ .., last] if last.messages == 0 => settled,
        _ => runs,
    };
    let cost = |group: &[Summary]| {
        let sizes = || group.iter().map(|run| run.bytes.max(SMALL_RUN_BYTES));
        let filled = || group.iter().filter(|run| run.messages > 0);
        let earliest_ms = filled().map(|run| run.earliest_ms).min().unwrap_or(0);
        let latest_ms = filled().map(|run| run.latest_ms).max().unwrap_or(0);
        let bytes: u64 = group.iter().map(|run| run.bytes).sum();
        let merged = Summary {
            bytes,
            earliest_ms,
            latest_ms,
            expires_ms: group.iter().filter_map(|run| run.expires_ms).min(),
            ..Summary::default()
        };
        let is_allowed = group
            .windows(2)
            .all(|pair| pair[0].span.upto == pair[1].span.above)
            // The result is much larger than each input, which bounds how often an entry is rewritten.
            && sizes().max()? * (group.len() as u64 / 2) <= sizes().sum()
            && bytes <= limits.bytes
            && latest_ms.saturating_sub(earliest_ms) <= limits.period_ms
            && !limits.rewrites.forbid(&merged);
        is_allowed.then_some(bytes)
    };
    let groups = runs.windows(MERGE_WIDTH.get()).enumerate();
    let (_, first) = groups
        .filter_map(|(first, group)| Some((cost(group)?, first)))
        .min()?;
    Some(first..first + MERGE_WIDTH.get())
}
