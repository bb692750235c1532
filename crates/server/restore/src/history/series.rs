//! Writes one series of an old partition into the history files of its children, as runs with the spans of the source's.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use magpie_history::{
    Entry, Fill, Found, Selection, Series, Span, Store, View, scan, scan_damaged,
};
use magpie_state::partition::{HistoryFloor, HistoryGap, Split};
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
    /// The end of the old log, and the start of the new one. No source has a message between them.
    jump: Span,
    /// The holes up to this position stay open.
    awaited: u64,
    /// The floor of the series in the old cluster when a backup ended.
    pub(super) dropped: HistoryFloor,
    /// Its gaps at that time.
    pub(super) lost: Vec<HistoryGap>,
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
            child.skip_to(jump.upto)?;
        }
        Ok(Self {
            wanted,
            dir,
            split,
            parent,
            children,
            jump,
            awaited: 0,
            dropped: HistoryFloor::default(),
            lost: Vec::new(),
        })
    }

    /// The parts of the old log that no source has filled yet.
    pub(super) fn holes(&self) -> Vec<Span> {
        self.children[0].view().holes(Span {
            above: self.awaited,
            upto: self.jump.above,
        })
    }

    /// Exempts the holes up to a position from all further steps. Returns whether there are any.
    pub(super) fn leave_open(&mut self, upto: u64) -> bool {
        let has_holes = self.holes().first().is_some_and(|it| it.above < upto);
        self.awaited = upto;
        has_holes
    }

    /// Whether the series begins with the new log.
    pub(super) const fn is_new(&self) -> bool {
        self.wanted.floor >= self.jump.upto
    }

    /// The range of the messages that the old cluster accepted after the sources were made.
    pub(super) fn jump(&self, now_ms: u64) -> HistoryGap {
        HistoryGap::new(
            Position(self.jump.above),
            Position(self.jump.upto),
            None,
            now_ms,
        )
    }

    /// Whether a hole is left that the old cluster had not dropped anyway.
    pub(super) fn lacks_messages(&self) -> bool {
        self.holes().iter().any(|hole| !self.was_dropped(hole))
    }

    const fn was_dropped(&self, hole: &Span) -> bool {
        Position(hole.upto).index() <= self.dropped.index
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
                broken(scan(views, Selection::of(piece), |it| pass(it, push)))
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
            let Some((_, fills)) = hole else {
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
    /// the gaps in the old log.
    pub(super) fn close(&mut self, views: &[View], now_ms: u64) -> Result<Vec<HistoryGap>, Error> {
        let mut gaps = std::mem::take(&mut self.lost);
        for hole in self.holes().iter().filter(|hole| !self.was_dropped(hole)) {
            let next_ms = self
                .children
                .iter()
                .filter_map(|child| child.view().earliest_ms_above(hole.upto));
            gaps.push(HistoryGap::new(
                Position(hole.above),
                Position(hole.upto),
                next_ms.min(),
                now_ms,
            ));
        }
        for hole in self.holes() {
            self.fill(hole, |push| {
                broken(scan_damaged(views, hole, |it| pass(it, push)))
            })?;
        }
        for child in &self.children {
            for hole in child.view().holes(self.jump) {
                child.fill(hole)?.finish()?;
            }
        }
        Ok(gaps)
    }
}

fn pass(found: &Found<'_>, push: Push<'_>) -> ControlFlow<Error> {
    let pushed = found.stored().map_or(Ok(()), |it| push(&it));
    pushed.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

/// The error of a scan, or the one at which its visitor broke.
fn broken(scanned: Result<Option<Error>, magpie_history::Error>) -> Result<(), Error> {
    scanned?.map_or(Ok(()), Err)
}
