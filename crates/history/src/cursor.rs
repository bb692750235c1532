//! Reads the selected entries of runs and memtables in order, one block of each at a time.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::block::Slot;
use crate::filter::Filter;
use crate::memtable::Memtable;
use crate::run::{Opened, Run};
use crate::{BlockWriter, Entry, Error, Found, Selection, Span};

/// A position in one run or memtable.
pub(crate) struct Cursor<'a> {
    selection: Selection<'a>,
    filter: &'a Filter,
    /// The run, and the number of its next block. A memtable is one block.
    run: Option<(&'a Run, Arc<Opened>, usize)>,
    block: Vec<u8>,
    slot: Slot,
    skips_damage: bool,
}

impl<'a> Cursor<'a> {
    pub(crate) fn of_run(
        run: &'a Run,
        selection: Selection<'a>,
        filter: &'a Filter,
    ) -> Result<Self, Error> {
        let opened = run.open()?;
        let first = opened.blocks_upto(selection.start()).saturating_sub(1);
        Ok(Self {
            selection,
            filter,
            run: Some((run, opened, first)),
            block: Vec::new(),
            slot: Slot::default(),
            skips_damage: false,
        })
    }

    pub(crate) fn of_memtable(
        memtable: &Memtable,
        selection: Selection<'a>,
        filter: &'a Filter,
    ) -> Self {
        let mut block = BlockWriter::default();
        for entry in memtable.select(&selection) {
            block.push(&entry);
        }
        Self {
            selection,
            filter,
            run: None,
            block: block.finish(),
            slot: Slot::default(),
            skips_damage: false,
        }
    }

    /// Cursors that skip the blocks which fail their checksum, for those runs whose index is intact.
    pub(crate) fn of_damaged(
        runs: impl Iterator<Item = &'a Arc<Run>>,
        span: Span,
        filter: &'a Filter,
    ) -> Result<Vec<Self>, Error> {
        let mut cursors = Vec::new();
        for run in runs {
            match Self::of_run(run, Selection::of(span), filter) {
                Ok(cursor) => cursors.push(Self {
                    skips_damage: true,
                    ..cursor
                }),
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(cursors)
    }

    fn entry(&self) -> Entry<'_> {
        self.slot.entry(&self.block)
    }

    /// Moves to the next selected entry, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, Error> {
        loop {
            let has_entry = self
                .slot
                .advance(&self.block)
                .ok_or_else(|| match &self.run {
                    Some((run, ..)) => run.damaged("a block is malformed"),
                    None => Error::Malformed,
                })?;
            if !has_entry {
                if !self.next_block()? {
                    return Ok(false);
                }
            } else if self.selection.includes(&self.entry()) {
                return Ok(true);
            } else if self.selection.ends_before(self.entry().key()) {
                return Ok(false);
            }
        }
    }

    fn next_block(&mut self) -> Result<bool, Error> {
        let Some((run, opened, next)) = &mut self.run else {
            return Ok(false);
        };
        let selection = &self.selection;
        while let Some(info) = opened.blocks.get(*next) {
            if selection.ends_before(opened.first_key(info)) {
                break;
            }
            *next += 1;
            if info.latest_ms < selection.from_ms || info.span.intersect(selection.span).is_none() {
                continue;
            }
            match run.read_block(opened, *next - 1) {
                Ok(block) => {
                    (self.block, self.slot) = (block, Slot::default());
                    return Ok(true);
                }
                Err(Error::Damaged { .. }) if self.skips_damage => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}

/// Visits the entries of all cursors by topic and position, until `visit` breaks. An entry that several have is visited once.
pub(crate) fn merge<B>(
    all: Vec<Cursor<'_>>,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    // The cursors that have an entry, in descending order. The last one usually stays the last, as a topic's entries are adjacent.
    let mut cursors: Vec<Box<Cursor<'_>>> = Vec::with_capacity(all.len());
    for cursor in all {
        requeue(&mut cursors, Box::new(cursor))?;
    }
    while let Some(cursor) = cursors.pop() {
        let entry = cursor.entry();
        let is_duplicate = cursors
            .last()
            .is_some_and(|next| next.entry().position == entry.position);
        if !is_duplicate
            && let ControlFlow::Break(result) = visit(&Found::new(&entry, cursor.filter))
        {
            return Ok(Some(result));
        }
        requeue(&mut cursors, cursor)?;
    }
    Ok(None)
}

fn requeue<'a>(
    cursors: &mut Vec<Box<Cursor<'a>>>,
    mut cursor: Box<Cursor<'a>>,
) -> Result<(), Error> {
    if cursor.advance()? {
        let key = cursor.entry().key();
        let is_later = |other: &Cursor<'_>| other.entry().key() > key;
        let at = match cursors.last() {
            Some(next) if !is_later(next) => cursors.partition_point(|other| is_later(other)),
            _ => cursors.len(),
        };
        cursors.insert(at, cursor);
    }
    Ok(())
}
