//! Writes and replaces the directories of a series. Like merges, these calls run one at a time.
//!
//! The newest runs have no directory, because they will be merged soon. Neighbouring directories of similar size are joined, so a series
//! has about one for each doubling of its runs, until they reach their largest size.

use std::sync::Arc;

use magpie_failpoint::Size;

use super::Series;
use crate::directory::{DIRECTORY, Directory};
use crate::files::Files;
use crate::run::Run;
use crate::{Error, Span, View};

/// The least number of runs in a new directory, and the number of newest runs that stay without one.
const RUNS_MIN: Size<usize> = Size::new(if cfg!(test) { 3 } else { 8 }, "history file", 3);
/// The most runs that are read at once. A new directory has fewer if they exceed [`READ_BYTES_MAX`].
const READ_RUNS_MAX: usize = if cfg!(test) { 6 } else { 64 };
const READ_BYTES_MAX: u64 = 1 << 30;
/// Directories are not joined beyond these sizes, because a change to one run rewrites its directory.
const RUNS_MAX: usize = 1024;
const BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy)]
enum Update {
    /// Writes the directory of the runs in this span, in place of those that overlap it.
    Write(Span),
    /// Deletes the directories in this span.
    Delete(Span),
}

impl Series {
    /// Whether [`update_directory`](Self::update_directory) has work.
    pub fn can_update_directory(&self) -> bool {
        choose(&self.view()).is_some()
    }

    /// Writes, joins or deletes one directory, if that is due. Releases before 0.5.0 would not erase them.
    ///
    /// # Errors
    /// As [`merge`](Self::merge).
    pub fn update_directory(&self) -> Result<(), Error> {
        let view = self.view();
        choose(&view).map_or(Ok(()), |it| self.update(&view.files, it))
    }

    /// Afterwards, no directory names a topic or a sender that its runs no longer have.
    pub(super) fn replace_outdated_directories(&self) -> Result<(), Error> {
        loop {
            let view = self.view();
            let Some(span) = outdated(&view.files).next() else {
                return Ok(());
            };
            self.update(
                &view.files,
                replacement(&view, span).unwrap_or(Update::Delete(span)),
            )?;
        }
    }

    fn update(&self, files: &Files, update: Update) -> Result<(), Error> {
        let (Update::Write(span) | Update::Delete(span)) = update;
        let (runs, earlier, mut new) = (files.runs_in(span), files.directories_in(span), None);
        if let (Update::Write(_), Some(covered)) = (update, span_of(runs)) {
            let mut writer = self.writer_with(covered, Some(|_| None))?;
            match Directory::write(&mut writer, runs, earlier, || self.check_open()) {
                // The next update deletes it.
                Err(Error::Damaged { .. }) if earlier.iter().any(|it| it.file.is_damaged()) => {
                    return Ok(());
                }
                written => written?,
            }
            let (file, listed) = (
                self.make_durable(writer, DIRECTORY)?,
                runs.iter().map(|it| it.summary).collect(),
            );
            new = Some(Arc::new(Directory { file, listed }));
        }
        self.contents.lock().view.files.edit(|files| {
            files
                .directories
                .retain(|it| it.span().intersect(span).is_none());
            let at = files
                .directories
                .partition_point(|it| it.span().upto <= span.above);
            files.directories.splice(at..at, new.clone());
        });
        let is_overwritten =
            |old: &Directory| new.as_ref().is_some_and(|it| it.file.path == old.file.path);
        earlier
            .iter()
            .filter(|it| !is_overwritten(it))
            .try_for_each(|it| it.file.delete())
    }
}

fn choose(view: &View) -> Option<Update> {
    let files = &view.files;
    let replaced = outdated(files).find_map(|span| replacement(view, span));
    replaced.or_else(|| {
        unlisted(view)
            .or_else(|| neighbours(view))
            .map(Update::Write)
    })
}

/// The spans of the directories that are damaged, or differ from their runs.
fn outdated(files: &Files) -> impl Iterator<Item = Span> {
    let is_current = |it: &Directory| {
        !it.file.is_damaged()
            && files
                .runs_in(it.span())
                .iter()
                .map(|run| &run.summary)
                .eq(&it.listed)
    };
    files
        .directories
        .iter()
        .filter(move |it| !is_current(it))
        .map(|it| it.span())
}

/// The update of an outdated directory; `None` until a hole in its span is filled.
fn replacement(view: &View, own: Span) -> Option<Update> {
    let files = &view.files;
    // A merge may have joined its runs with those of a neighbour.
    let mut span = own;
    loop {
        let runs = span_of(files.runs_in(span)).map_or(span, |it| it.hull(span));
        let wider = files
            .directories_in(runs)
            .iter()
            .map(|it| it.span())
            .fold(runs, Span::hull);
        if std::mem::replace(&mut span, wider) == wider {
            break;
        }
    }
    let directories = files.directories_in(span);
    if let Some(damaged) = directories.iter().find(|it| it.file.is_damaged()) {
        return Some(Update::Delete(damaged.span()));
    }
    let changed = files
        .runs_in(span)
        .iter()
        .filter(|run| !directories.iter().any(|it| it.lists(run)));
    match changed.count() {
        ..=READ_RUNS_MAX => is_whole(view, span).then_some(Update::Write(span)),
        _ => Some(Update::Delete(own)),
    }
}

/// Adjacent runs that have no directory, and are enough for one.
fn unlisted(view: &View) -> Option<Span> {
    let files = &view.files;
    let settled = &files.runs[..files.runs.len().saturating_sub(RUNS_MIN.get())];
    let is_free =
        |run: &Run| !run.is_damaged() && files.directories_in(run.summary.span).is_empty();
    let mut groups = settled
        .chunk_by(|a, b| is_free(a) && is_free(b) && a.summary.span.upto == b.summary.span.above);
    let (group, mut bytes) = (groups.find(|it| it.len() >= RUNS_MIN.get())?, 0);
    let fitting = group.iter().take(READ_RUNS_MAX).take_while(|it| {
        bytes += it.summary.bytes;
        bytes <= READ_BYTES_MAX
    });
    span_of(&group[..fitting.count().max(RUNS_MIN.get())])
}

/// The smallest two directories that can be joined, with any runs between them.
fn neighbours(view: &View) -> Option<Span> {
    let files = &view.files;
    let pairs = files.directories.windows(2).filter_map(|pair| {
        let (older, newer) = (pair[0].listed.len(), pair[1].listed.len());
        let span = pair[0].span().hull(pair[1].span());
        let runs = files.overlapping(span).len();
        let is_allowed = older < 2 * newer
            && runs <= RUNS_MAX.min(older + newer + RUNS_MIN.get())
            && pair[0].file.summary.bytes + pair[1].file.summary.bytes <= BYTES_MAX
            && span_of(files.runs_in(span)) == Some(span)
            && is_whole(view, span);
        is_allowed.then_some((runs, span))
    });
    pairs.min_by_key(|it| it.0).map(|it| it.1)
}

/// Whether the runs in a span are intact and adjacent, and no hole is beside them.
fn is_whole(view: &View, span: Span) -> bool {
    let runs = view.files.runs_in(span);
    view.holes(span).is_empty()
        && runs
            .windows(2)
            .all(|it| it[0].summary.span.upto == it[1].summary.span.above)
}

fn span_of(runs: &[Arc<Run>]) -> Option<Span> {
    Some(runs.first()?.summary.span.hull(runs.last()?.summary.span))
}
