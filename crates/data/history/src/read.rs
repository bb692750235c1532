//! The two orders in which entries are read. Both open a run only when they reach it, so a page costs the same in a long history.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::cursor::{Cursor, Merge, merge};
use crate::directory::Directory;
use crate::files::Section;
use crate::run::{Key, Run, TopicHash};
use crate::{Bookmarks, Entry, Error, Found, Selection, Span, Topics, View};

/// The runs of a section that a scan has not reached yet.
struct Ahead<'a> {
    view: &'a View,
    selection: Selection<'a>,
    section: Section<'a>,
    next: Next<'a>,
}

enum Next<'a> {
    /// The scan has not reached the section.
    Unknown,
    /// These runs may have the one selected topic, the newest first.
    Runs(Vec<usize>),
    /// The cursor is at the directory's next entry for a selected topic. The runs in the set were opened for earlier topics.
    Listed(&'a Directory, Box<Cursor<'a>>, BTreeSet<usize>),
}

/// Visits the selected entries of some series by topic and position, each once, until `visit` breaks.
///
/// # Errors
/// [`Error::Incomplete`], [`Error::Damaged`], [`Error::Closed`], [`Error::Io`].
pub fn scan<B>(
    views: &[View],
    selection: Selection<'_>,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    let (mut merge, mut ahead) = (Merge::default(), Vec::new());
    for view in views {
        if !view.holes(selection.span).is_empty() {
            return Err(Error::Incomplete);
        }
        let Some(mut span) = selection.span.intersect(view.span()) else {
            continue;
        };
        if let (Topics::Exact(topic), Some((last, position))) = (selection.topics, selection.after)
            && topic == last
        {
            span.above = span.above.max(position);
        }
        let selection = Selection { span, ..selection };
        merge.add(Cursor::of_memtable(&view.memtable, selection, &view.filter))?;
        let sections = view.files.sections(span).into_iter();
        ahead.extend(sections.map(|section| Ahead {
            view,
            selection,
            section,
            next: Next::Unknown,
        }));
    }
    loop {
        // An entry can be visited once no unopened run may have an earlier one.
        while let Some((key, at)) = ahead
            .iter()
            .enumerate()
            .filter_map(|(at, it)| Some((it.key()?, at)))
            .min()
            && merge.next_key().is_none_or(|next| key <= next)
        {
            ahead[at].open_next(&mut merge)?;
        }
        ahead.retain(|it| it.key().is_some());
        if let ControlFlow::Break(result) = merge.step(&mut visit)? {
            return Ok(result);
        }
    }
}

impl<'a> Ahead<'a> {
    /// No entry of the unopened runs precedes this key. `None` if there are none.
    fn key(&self) -> Option<Key<'_>> {
        let number = match &self.next {
            Next::Unknown => self.section.runs.clone().next()?,
            Next::Runs(numbers) => *numbers.last()?,
            Next::Listed(_, cursor, _) => return Some(cursor.entry().key()),
        };
        let (Topics::Exact(topic) | Topics::Prefix(topic)) = self.selection.topics;
        Some((topic, self.view.files.runs[number].summary.span.above))
    }

    fn open_next(&mut self, merge: &mut Merge<'a>) -> Result<(), Error> {
        let (files, selection, section) = (&self.view.files, self.selection, &self.section);
        let listed = match (
            std::mem::replace(&mut self.next, Next::Runs(Vec::new())),
            selection.topics,
            section.directory,
        ) {
            (Next::Unknown, Topics::Exact(topic), _) => {
                self.next = Next::Runs(
                    files
                        .candidates(section, topic)?
                        .into_iter()
                        .rev()
                        .collect(),
                );
                return Ok(());
            }
            (Next::Unknown, Topics::Prefix(_), None) => {
                return self.open(section.runs.clone(), merge);
            }
            (Next::Unknown, Topics::Prefix(_), Some(directory)) => (
                directory,
                directory.cursor(selection).map(Box::new),
                BTreeSet::new(),
            ),
            (Next::Runs(mut numbers), ..) => {
                let number = numbers.pop();
                self.next = Next::Runs(numbers);
                return self.open(number, merge);
            }
            (Next::Listed(directory, cursor, mut opened), ..) => {
                let span = directory
                    .listed_at(cursor.entry().position)
                    .map(|it| it.span);
                let numbers = files.overlapping(span.unwrap_or_default());
                self.open(
                    numbers.filter(|it| section.runs.contains(it) && opened.insert(*it)),
                    merge,
                )?;
                (directory, Ok(cursor), opened)
            }
        };
        let (directory, cursor, opened) = listed;
        match cursor.and_then(|mut it| Ok(it.advance()?.then_some(it))) {
            Ok(Some(cursor)) if opened.len() < section.runs.len() => {
                self.next = Next::Listed(directory, cursor, opened)
            }
            Ok(_) => {}
            Err(Error::Damaged { .. } | Error::Closed) => {
                self.open(
                    section.runs.clone().filter(|it| !opened.contains(it)),
                    merge,
                )?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn open(
        &self,
        numbers: impl IntoIterator<Item = usize>,
        merge: &mut Merge<'a>,
    ) -> Result<(), Error> {
        for run in numbers.into_iter().map(|it| &self.view.files.runs[it]) {
            if may_have(run, &self.selection)? {
                merge.add(Cursor::of_run(run, self.selection, &self.view.filter)?)?;
            }
        }
        Ok(())
    }
}

/// Whether a run in the selection's span may have selected entries.
pub(crate) fn may_have(run: &Run, selection: &Selection<'_>) -> Result<bool, Error> {
    match selection.topics {
        _ if run.summary.messages == 0 || run.summary.latest_ms < selection.from_ms => Ok(false),
        Topics::Exact(topic) => run.may_have_topic(TopicHash::of(topic)),
        Topics::Prefix(_) => match selection.runs_with_sender.map(crc32fast::hash) {
            Some(hash) => Ok(run.senders()?.binary_search(&hash).is_ok()),
            None => Ok(true),
        },
    }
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
        let damaged = view.files.runs.iter().filter(|run| run.is_damaged());
        cursors.extend(Cursor::of_damaged(damaged, span, &view.filter)?);
    }
    merge(cursors, visit)
}

/// Visits the entries of one topic from the newest back, each once, until `visit` breaks. Each series must hold all of the topic's messages
/// above its floor. The reads of one request share their `bookmarks`.
///
/// # Errors
/// As [`scan`], but a hole is an error only when it is reached.
pub fn newest_first<B>(
    views: &[View],
    topic: &[u8],
    mut span: Span,
    bookmarks: &mut Bookmarks,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    // Each series serves the positions that those before it did not cover. Those that reach the
    // end of the span stay in the caller's order.
    let mut views: Vec<&View> = views.iter().collect();
    views.sort_by_key(|view| Reverse(view.span().upto.min(span.upto)));
    for view in views {
        let Some(mut readable) = span.intersect(view.span()) else {
            continue;
        };
        let hole = view.holes(readable).pop();
        readable.above = hole.map_or(readable.above, |it| it.upto);
        span.upto = readable.above;
        let selection = Selection::of_topic(topic, readable);
        let keys = (selection.start(), (topic, readable.upto));
        let mut visit_all = |entries: Vec<Entry<'_>>| {
            let selected = entries.iter().filter(|entry| selection.includes(entry));
            let visit = |entry| visit(&Found::new(entry, &view.filter));
            selected.rev().try_for_each(visit).break_value()
        };
        if let Some(result) = visit_all(view.memtable.select(&selection)) {
            return Ok(Some(result));
        }
        for section in view.files.sections(readable).iter().rev() {
            for number in view.files.candidates(section, topic)?.into_iter().rev() {
                let run = &view.files.runs[number];
                if may_have(run, &selection)?
                    && let Some(result) = bookmarks.blocks_backwards(run, keys, &mut visit_all)?
                {
                    return Ok(Some(result));
                }
            }
        }
        if hole.is_some() {
            return Err(Error::Incomplete);
        }
    }
    Ok(None)
}
