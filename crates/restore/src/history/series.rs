//! Writes one series of an old partition into the history files of its children, as runs with the spans of the source's.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use magpie_history::{Entry, Fill, Selection, Series, Span, Store, View, scan, scan_damaged};
use magpie_state::partition::{HistoryFloor, Split};
use magpie_state::{PartitionId, Position};

use super::Wanted;
use crate::Error;
use crate::target::check_space;

/// The free disk space is checked after this many bytes of messages.
const CHECK_EVERY_BYTES: usize = 16 << 20;

/// Takes the next entry of a source.
type Push<'a> = &'a mut dyn FnMut(&Entry<'_>) -> Result<(), Error>;

/// One series in each child of a partition. They all have the same holes.
pub(super) struct NewSeries<'a> {
    pub(super) wanted: Wanted,
    dir: &'a Path,
    split: &'a Split,
    parent: PartitionId,
    children: Vec<Arc<Series>>,
    /// The end of the old log, and the start of the new one. No message lies between them.
    jump: Span,
    /// The floor of the series in the old cluster when a backup ended.
    dropped: HistoryFloor,
}

impl<'a> NewSeries<'a> {
    /// Begins with a hole from the floor up to the entry `last` of the old log. The new log begins after `index`.
    pub(super) fn begin(
        wanted: Wanted,
        dir: &'a Path,
        stores: &[Store],
        (split, parent): (&'a Split, PartitionId),
        last: u64,
        index: u64,
    ) -> Result<Self, Error> {
        let jump = Span {
            above: Position::end_of(last).0,
            upto: Position::end_of(index).0,
        };
        let children: Vec<_> = stores.iter().map(|store| store.series(wanted.id)).collect();
        for child in &children {
            child.raise_floor(wanted.floor);
            child.skip_to(jump.upto, &|_| true)?;
        }
        let dropped = HistoryFloor::default();
        Ok(Self {
            wanted,
            dir,
            split,
            parent,
            children,
            jump,
            dropped,
        })
    }

    /// The parts of the old log that no source has filled yet.
    pub(super) fn holes(&self) -> Vec<Span> {
        self.children[0].view().holes(Span {
            above: 0,
            upto: self.jump.above,
        })
    }

    pub(super) fn note_dropped(&mut self, upto: Position, time_ms: u64) {
        self.dropped = HistoryFloor {
            index: upto.index(),
            time_ms,
        };
    }

    /// Whether a hole is left that the old cluster had not dropped anyway.
    pub(super) fn lacks_messages(&self) -> bool {
        self.holes()
            .iter()
            .any(|hole| Position(hole.upto).index() > self.dropped.index)
    }

    pub(super) fn messages(&self) -> usize {
        let of_child = |child: &Arc<Series>| {
            child
                .view()
                .runs()
                .map(|run| run.messages as usize)
                .sum::<usize>()
        };
        self.children.iter().map(of_child).sum()
    }

    /// Fills the holes for which a replica has intact runs.
    pub(super) fn copy_files(&mut self, view: &View) -> Result<(), Error> {
        while let Some(piece) = self
            .holes()
            .into_iter()
            .find_map(|hole| view.first_piece(hole))
        {
            let views = std::slice::from_ref(view);
            match self.fill(piece, |push| {
                broken(scan(views, Selection::of(piece), |it| flow(push(it))))
            }) {
                // The view leaves that run out from now on.
                Err(Error::History(magpie_history::Error::Damaged { .. })) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Fills the holes within `span` from `source`, which pushes all entries of the span by topic and position. If it fails, they stay.
    pub(super) fn fill(
        &mut self,
        span: Span,
        source: impl FnOnce(Push<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut holes: Vec<(Span, Vec<Fill>)> = Vec::new();
        for hole in self
            .holes()
            .into_iter()
            .filter_map(|hole| hole.intersect(span))
        {
            let fills = self.children.iter().map(|child| child.fill(hole));
            holes.push((hole, fills.collect::<Result<_, _>>()?));
        }
        let mut unchecked_bytes = 0;
        source(&mut |entry: &Entry<'_>| {
            let hole = holes
                .iter_mut()
                .find(|(hole, _)| hole.contains(entry.position));
            let Some((_, fills)) = hole.filter(|_| self.wanted.keeps(entry)) else {
                return Ok(());
            };
            unchecked_bytes += entry.body.len();
            if unchecked_bytes >= CHECK_EVERY_BYTES {
                unchecked_bytes = 0;
                check_space(self.dir)?;
            }
            let child = self
                .split
                .child(self.parent, &String::from_utf8_lossy(entry.topic));
            Ok(fills[self.split.rank(child)].push_entry(entry)?)
        })?;
        holes
            .into_iter()
            .flat_map(|(_, fills)| fills)
            .try_for_each(Fill::finish)?;
        check_space(self.dir)
    }

    /// Closes all holes, so that no node searches for them or reports a loss. It saves what it can of the damaged runs in `views`. Returns
    /// the floor above which readers can rely on the series.
    pub(super) fn close(&mut self, views: &[View], now_ms: u64) -> Result<HistoryFloor, Error> {
        let start = self
            .holes()
            .first()
            .copied()
            .filter(|it| it.above == self.wanted.floor);
        for hole in self.holes() {
            self.fill(hole, |push| {
                broken(scan_damaged(views, hole, |it| flow(push(it))))
            })?;
        }
        for child in &self.children {
            for hole in child.view().holes(self.jump) {
                child.fill(hole)?.finish()?;
            }
        }
        let is_dropped = |position| Position(position).index() <= self.dropped.index;
        let is_new = self.wanted.floor >= self.jump.upto;
        if !is_new && start.is_none_or(|hole| is_dropped(hole.upto)) {
            return Ok(self.dropped);
        }
        // The series has lost its start, so it is complete only from the first message after that, or from the restore.
        let above = start.map_or(self.jump.upto, |hole| hole.upto);
        let views: Vec<_> = self.children.iter().map(|child| child.view()).collect();
        let runs = || {
            views
                .iter()
                .flat_map(View::runs)
                .filter(|run| run.messages > 0)
        };
        let earliest_ms = runs()
            .filter(|run| run.span.above >= above)
            .map(|run| run.earliest_ms)
            .min();
        // Salvaged messages stay above the floor.
        let upto = runs()
            .map(|run| run.span.above)
            .min()
            .unwrap_or(self.jump.upto);
        Ok(HistoryFloor {
            index: Position(upto).index().max(self.dropped.index),
            time_ms: earliest_ms
                .map_or(now_ms, |ms| ms.saturating_sub(1))
                .max(self.dropped.time_ms),
        })
    }
}

fn flow(result: Result<(), Error>) -> ControlFlow<Error> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

/// The error of a scan, or the one at which its visitor broke.
fn broken(scanned: Result<Option<Error>, magpie_history::Error>) -> Result<(), Error> {
    scanned?.map_or(Ok(()), Err)
}
