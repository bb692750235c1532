//! Reads the selected entries of runs and memtables in order, one block of each at a time.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::block::Slot;
use crate::cache_limit::Cached;
use crate::filter::Filter;
use crate::memtable::Memtable;
use crate::run::{Index, IndexPage, Key, Run};
use crate::{BlockWriter, Entry, Error, Found, Selection, Span, Verdict};

/// A position in one run or memtable.
pub(crate) struct Cursor<'a> {
    selection: Selection<'a>,
    filter: &'a Filter,
    /// `None` for a memtable, which is one block.
    blocks: Option<Blocks<'a>>,
    block: Vec<u8>,
    slot: Slot,
    skips_damage: bool,
    skips_erased: bool,
}

/// The blocks of a run that a cursor has yet to read.
struct Blocks<'a> {
    run: &'a Run,
    index: Arc<Cached<Index>>,
    page: IndexPage,
    next_page: usize,
    next_block: usize,
}

/// The cursors that have an entry, in descending order. The last one usually stays the last, as a topic's entries are adjacent.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "reordering moves only pointers")]
pub(crate) struct Merge<'a>(Vec<Box<Cursor<'a>>>);

impl<'a> Cursor<'a> {
    pub(crate) fn of_run(
        run: &'a Run,
        selection: Selection<'a>,
        filter: &'a Filter,
    ) -> Result<Self, Error> {
        let index = run.index()?;
        let blocks = Blocks {
            run,
            next_page: index.pages_upto(selection.start()).saturating_sub(1),
            index,
            page: IndexPage::default(),
            next_block: 0,
        };
        Ok(Self {
            blocks: Some(blocks),
            ..Self::of_block(Vec::new(), selection, filter)
        })
    }

    /// The entries of the block must be in order.
    pub(crate) fn of_block(block: Vec<u8>, selection: Selection<'a>, filter: &'a Filter) -> Self {
        Self {
            selection,
            filter,
            blocks: None,
            block,
            slot: Slot::default(),
            skips_damage: false,
            skips_erased: false,
        }
    }

    /// Leaves out the entries that the filter hides.
    pub(crate) fn skipping_erased(self) -> Self {
        Self {
            skips_erased: true,
            ..self
        }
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
        Self::of_block(block.finish(), selection, filter)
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

    pub(crate) fn entry(&self) -> Entry<'_> {
        self.slot.entry(&self.block)
    }

    /// Moves to the next selected entry, and returns whether there is one.
    pub(crate) fn advance(&mut self) -> Result<bool, Error> {
        loop {
            let has_entry = self
                .slot
                .advance(&self.block)
                .ok_or_else(|| match &self.blocks {
                    Some(blocks) => blocks.run.damaged("a block is malformed"),
                    None => Error::Malformed,
                })?;
            if !has_entry {
                if !self.next_block()? {
                    return Ok(false);
                }
            } else if self.selection.includes(&self.entry()) {
                if !(self.skips_erased && (self.filter)(&self.entry()) == Verdict::Erased) {
                    return Ok(true);
                }
            } else if self.selection.ends_before(self.entry().key()) {
                return Ok(false);
            }
        }
    }

    fn next_block(&mut self) -> Result<bool, Error> {
        let (Some(blocks), selection) = (&mut self.blocks, &self.selection) else {
            return Ok(false);
        };
        let Blocks {
            run,
            index,
            page,
            next_page,
            next_block,
        } = blocks;
        loop {
            let Some(info) = page.blocks.get(*next_block) else {
                if *next_page == index.page_count() {
                    return Ok(false);
                }
                *page = run.page(index, *next_page)?;
                (*next_page, *next_block) = (
                    *next_page + 1,
                    page.blocks_upto(selection.start()).saturating_sub(1),
                );
                continue;
            };
            if selection.ends_before(page.first_key(info)) {
                return Ok(false);
            }
            *next_block += 1;
            if info.latest_ms < selection.from_ms || info.span.intersect(selection.span).is_none() {
                continue;
            }
            match run.block(index, info) {
                Ok(block) => {
                    (self.block, self.slot) = (block, Slot::default());
                    return Ok(true);
                }
                Err(Error::Damaged { .. }) if self.skips_damage => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl<'a> Merge<'a> {
    /// Adds a cursor whose entries do not precede those that were visited.
    pub(crate) fn add(&mut self, cursor: Cursor<'a>) -> Result<(), Error> {
        self.requeue(Box::new(cursor))
    }

    /// The key of the next entry.
    pub(crate) fn next_key(&self) -> Option<Key<'_>> {
        self.0.last().map(|it| it.entry().key())
    }

    /// Visits the next entry, unless another cursor has it too. Breaks with `None` if there is none.
    pub(crate) fn step<B>(
        &mut self,
        visit: impl FnOnce(&Found<'_>) -> ControlFlow<B>,
    ) -> Result<ControlFlow<Option<B>>, Error> {
        let Some(cursor) = self.0.pop() else {
            return Ok(ControlFlow::Break(None));
        };
        let entry = cursor.entry();
        let is_duplicate = self
            .next_key()
            .is_some_and(|(topic, position)| position == entry.position && topic == entry.topic);
        if !is_duplicate
            && let ControlFlow::Break(result) = visit(&Found::new(&entry, cursor.filter))
        {
            return Ok(ControlFlow::Break(Some(result)));
        }
        self.requeue(cursor).map(ControlFlow::Continue)
    }

    fn requeue(&mut self, mut cursor: Box<Cursor<'a>>) -> Result<(), Error> {
        if cursor.advance()? {
            let key = cursor.entry().key();
            let is_later = |other: &Cursor<'_>| other.entry().key() > key;
            let at = match self.0.last() {
                Some(next) if !is_later(next) => self.0.partition_point(|other| is_later(other)),
                _ => self.0.len(),
            };
            self.0.insert(at, cursor);
        }
        Ok(())
    }
}

/// Visits the entries of all cursors by topic and position, until `visit` breaks. An entry that several have is visited once.
pub(crate) fn merge<B>(
    cursors: Vec<Cursor<'_>>,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    let mut merge = Merge::default();
    cursors.into_iter().try_for_each(|it| merge.add(it))?;
    loop {
        if let ControlFlow::Break(result) = merge.step(&mut visit)? {
            return Ok(result);
        }
    }
}
