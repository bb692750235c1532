//! Remembers where one request has last read in each run. A request that reads many topics in order thus loads and decodes a block once.

use std::sync::{Arc, Weak};

use crate::block::Slot;
use crate::cache_limit::Cached;
use crate::run::{BlockInfo, Index, IndexPage, Key, Run};
use crate::{Entry, Error};

/// The most runs that have a bookmark.
const RUNS_MAX: usize = 16;
/// A larger block has a large message, and so few topics.
const KEPT_BYTES_MAX: usize = 128 << 10;

/// The places at which the reads of one request have stopped, the most recent one last.
#[derive(Default)]
pub struct Bookmarks(Vec<Bookmark>);

struct Bookmark {
    /// It identifies the file, whose name a rewrite reuses. A strong reference would count towards the budget of indexes.
    index: Weak<Cached<Index>>,
    page: Option<(usize, IndexPage)>,
    block: Option<Block>,
}

struct Block {
    /// The number of its page, and its number in that page.
    place: (usize, usize),
    bytes: Vec<u8>,
    /// The last entry that precedes those of the previous read.
    passed: Option<Slot>,
}

impl Bookmarks {
    /// Passes the entries above the key `first` and up to `last` to `visit`, in blocks from the last one back, until that returns a result.
    pub(crate) fn blocks_backwards<B>(
        &mut self,
        run: &Run,
        (first, last): (Key<'_>, Key<'_>),
        mut visit: impl FnMut(Vec<Entry<'_>>) -> Option<B>,
    ) -> Result<Option<B>, Error> {
        let index = &run.index()?;
        let Bookmark { page, block, .. } = self.of(Arc::downgrade(index));
        for number in (index.pages_upto(first).saturating_sub(1)..index.pages_upto(last)).rev() {
            let (_, page) = match page.take().filter(|it| it.0 == number) {
                Some(known) => page.insert(known),
                None => page.insert((number, run.page(index, number)?)),
            };
            for at in (page.blocks_upto(first).saturating_sub(1)..page.blocks_upto(last)).rev() {
                let mut current = match block.take().filter(|it| it.place == (number, at)) {
                    Some(known) => known,
                    None => Block::read(run, index, &page.blocks[at], (number, at))?,
                };
                let entries = current.between(first, last);
                let result = visit(entries.ok_or_else(|| run.damaged("a block is malformed"))?);
                *block = Some(current).filter(|it| it.bytes.len() <= KEPT_BYTES_MAX);
                if result.is_some() {
                    return Ok(result);
                }
            }
        }
        Ok(None)
    }

    fn of(&mut self, index: Weak<Cached<Index>>) -> &mut Bookmark {
        let known = self.0.iter().position(|it| it.index.ptr_eq(&index));
        let at = known.unwrap_or_else(|| {
            if self.0.len() == RUNS_MAX {
                self.0.remove(0);
            }
            let (page, block) = (None, None);
            self.0.push(Bookmark { index, page, block });
            self.0.len() - 1
        });
        self.0[at..].rotate_left(1);
        self.0.last_mut().expect("it was found or added")
    }
}

impl Block {
    fn read(
        run: &Run,
        index: &Index,
        info: &BlockInfo,
        place: (usize, usize),
    ) -> Result<Self, Error> {
        Ok(Self {
            place,
            bytes: run.block(index, info)?,
            passed: None,
        })
    }

    /// The entries above `first` and up to `last`; `None` if the block is malformed.
    fn between(&mut self, first: Key<'_>, last: Key<'_>) -> Option<Vec<Entry<'_>>> {
        let bytes = &self.bytes;
        self.passed.take_if(|it| it.entry(bytes).key() > first);
        let (mut slot, mut entries) = (self.passed.clone().unwrap_or_default(), Vec::new());
        while slot.advance(bytes)? {
            match slot.entry(bytes) {
                entry if entry.key() <= first => self.passed = Some(slot.clone()),
                entry if entry.key() <= last => entries.push(entry),
                _ => break,
            }
        }
        Some(entries)
    }
}
