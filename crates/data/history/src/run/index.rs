//! The block index of a run. Memory holds one key for each page of it, and a reader loads the page that it needs.

use std::ops::Range;

use magpie_failpoint::Size;

use super::Part;
use crate::Span;
use crate::block::Reader;

/// The blocks that one page describes.
const PAGE_BLOCKS: Size<usize> = Size::new(if cfg!(test) { 3 } else { 64 }, "history file", 2);

/// A topic and a position.
pub(crate) type Key<'a> = (&'a [u8], u64);

/// Finds the pages of the index in the file.
pub(crate) struct Index {
    /// The whole index. It identifies the file, whose name a rewrite reuses.
    pub(super) part: Part,
    pub(super) pages: Vec<PageInfo>,
    /// The first topic of each page, concatenated.
    topics: Vec<u8>,
    /// From the lowest to the highest position of an entry; `None` if there is no entry.
    pub(crate) entries: Option<Span>,
}

pub(super) struct PageInfo {
    pub(super) part: Part,
    /// The offset of its first block.
    pub(super) blocks_at: u64,
    topic: Range<usize>,
    position: u64,
}

/// Describes consecutive blocks. The default has none.
#[derive(Default)]
pub(crate) struct IndexPage {
    bytes: Vec<u8>,
    pub(crate) blocks: Vec<BlockInfo>,
}

pub(crate) struct BlockInfo {
    pub(super) part: Part,
    /// The first entry's topic, as a range of the page.
    topic: Range<usize>,
    pub(super) position: u64,
    /// From its lowest to its highest position.
    pub(crate) span: Span,
    pub(crate) latest_ms: u64,
}

impl Index {
    /// Returns `None` unless the blocks fill the file exactly up to the index.
    pub(super) fn parse(bytes: &[u8], part: Part) -> Option<Self> {
        let mut index = Self {
            part,
            pages: Vec::new(),
            topics: Vec::new(),
            entries: None,
        };
        let (mut reader, mut offset) = (Reader::new(bytes), 0);
        while !reader.is_empty() {
            let start = reader.offset();
            let blocks = parse_blocks(&mut reader, &mut offset)?;
            let (page, first, topic_at) = (
                &bytes[start..reader.offset()],
                &blocks[0],
                index.topics.len(),
            );
            index.topics.extend(&bytes[first.topic.clone()]);
            index.pages.push(PageInfo {
                part: Part {
                    offset: part.offset + start as u64,
                    bytes: page.len() as u64,
                    crc: crc32fast::hash(page).into(),
                },
                blocks_at: first.part.offset,
                topic: topic_at..index.topics.len(),
                position: first.position,
            });
            index.entries = blocks
                .iter()
                .map(|it| it.span)
                .chain(index.entries)
                .reduce(Span::hull);
        }
        index.pages.shrink_to_fit();
        index.topics.shrink_to_fit();
        (offset == part.offset).then_some(index)
    }

    pub(super) const fn memory(&self) -> u64 {
        (size_of::<Self>() + self.pages.len() * size_of::<PageInfo>() + self.topics.len()) as u64
    }

    pub(crate) const fn page_count(&self) -> usize {
        self.pages.len()
    }

    /// The number of pages that begin at or before `key`.
    pub(crate) fn pages_upto(&self, key: Key<'_>) -> usize {
        self.pages
            .partition_point(|it| (&self.topics[it.topic.clone()], it.position) <= key)
    }
}

impl IndexPage {
    pub(super) fn parse(bytes: Vec<u8>, mut blocks_at: u64) -> Option<Self> {
        let blocks = parse_blocks(&mut Reader::new(&bytes), &mut blocks_at)?;
        Some(Self { bytes, blocks })
    }

    /// The key of a block's first entry.
    pub(crate) fn first_key(&self, block: &BlockInfo) -> Key<'_> {
        (&self.bytes[block.topic.clone()], block.position)
    }

    /// The number of blocks that begin at or before `key`.
    pub(crate) fn blocks_upto(&self, key: Key<'_>) -> usize {
        self.blocks
            .partition_point(|block| self.first_key(block) <= key)
    }
}

/// Reads one page, and moves `offset` behind its blocks.
fn parse_blocks(reader: &mut Reader<'_>, offset: &mut u64) -> Option<Vec<BlockInfo>> {
    let mut blocks = Vec::new();
    while !reader.is_empty() && blocks.len() < PAGE_BLOCKS.get() {
        let (bytes, crc) = (reader.number()?, reader.number()?);
        blocks.push(BlockInfo {
            part: Part {
                offset: *offset,
                bytes,
                crc,
            },
            topic: reader.range()?,
            position: reader.number()?,
            span: Span {
                above: reader.number()?.saturating_sub(1),
                upto: reader.number()?,
            },
            latest_ms: reader.number()?,
        });
        *offset = offset.checked_add(bytes)?;
    }
    Some(blocks)
}
