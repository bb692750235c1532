//! A run: an immutable file with the entries of a span, sorted by topic and position.
//!
//! ```text
//! name    = SERIES-ABOVE-UPTO.run                      hexadecimal
//! file    = block* index senders (topics expires_ms topics_bytes)? trailer
//! index   = (bytes crc topic position lowest highest latest_ms)*     for each block, in LEB128; topic and position are of its first entry
//! senders = u32*                                       the CRC-32 of each sender, ascending
//! trailer = index_bytes index_crc senders_bytes senders_crc messages earliest_ms latest_ms MAGIC crc      u64 each, little-endian
//! ```
//! The trailer's checksum covers the span too, so a file under a wrong name is refused. A file with `MAGIC_WITH_TOPICS`, from data format 5 on,
//! has a [Bloom filter](topics) of its topics, and its earliest expiry. The checksum then also covers `expires_ms` and `topics_bytes`.

mod check;
mod topics;
mod writer;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::block::Reader;
use crate::{Error, Span};
pub use check::Check;
use topics::PAGE_BYTES;
pub(crate) use topics::TopicHash;
pub(crate) use writer::RunWriter;

/// Identifies the file type and its version.
const MAGIC: u64 = u64::from_le_bytes(*b"MAGPIEH1");
const MAGIC_WITH_TOPICS: u64 = u64::from_le_bytes(*b"MAGPIEH2");
const TRAILER_BYTES: usize = 9 * 8;
const DAMAGED_TOPICS: &str = "its filter of topics fails the checksum";
/// The error number of a failed read from the medium.
const EIO: i32 = 5;

/// The facts about a run that are known without opening its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The positions that it covers.
    pub span: Span,
    /// The size of the file.
    pub bytes: u64,
    /// The number of entries.
    pub messages: u64,
    /// The earliest time of an entry; 0 if there is none.
    pub earliest_ms: u64,
    /// The latest time of an entry; 0 if there is none.
    pub latest_ms: u64,
    /// The earliest expiry of an entry; `u64::MAX` if none expires. `None` for a file from before data format 5.
    pub expires_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) path: PathBuf,
    pub(crate) summary: Summary,
    is_damaged: AtomicBool,
    last_position: OnceLock<u64>,
    /// The earliest expiry of a run whose summary has none, once it has been read.
    pub(crate) scanned_expiry_ms: OnceLock<u64>,
    /// The open file, and whether it was used since the last [`close_if_idle`](Self::close_if_idle).
    opened: Mutex<Option<(Arc<Opened>, bool)>>,
}

/// An open run with its block index. It stays readable when the file is replaced or deleted.
#[derive(Debug)]
pub(crate) struct Opened {
    file: File,
    index: Vec<u8>,
    pub(crate) blocks: Vec<BlockInfo>,
    senders: Part,
    /// The pages of the Bloom filter, which have checksums of their own. Empty if there is none.
    topics: Part,
}

#[derive(Debug)]
pub(crate) struct BlockInfo {
    part: Part,
    /// The first entry's topic, as a range of the index.
    topic: Range<usize>,
    position: u64,
    /// From its lowest to its highest position.
    pub(crate) span: Span,
    pub(crate) latest_ms: u64,
}

/// A checksummed range of the file.
#[derive(Clone, Copy, Debug)]
struct Part {
    offset: u64,
    bytes: u64,
    crc: u64,
}

impl Run {
    pub(crate) fn file_name(series: u64, span: Span) -> String {
        format!("{series:x}-{:x}-{:x}.run", span.above, span.upto)
    }

    /// The reverse of [`file_name`](Self::file_name).
    pub(crate) fn parse_name(name: &str) -> Option<(u64, Span)> {
        let mut parts = name.strip_suffix(".run")?.splitn(3, '-');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (series, above, upto) = (number()?, number()?, number()?);
        (above < upto).then_some((series, Span { above, upto }))
    }

    pub(crate) fn new(path: PathBuf, summary: Summary) -> Self {
        Self {
            path,
            summary,
            is_damaged: AtomicBool::new(false),
            last_position: OnceLock::new(),
            scanned_expiry_ms: OnceLock::new(),
            opened: Mutex::new(None),
        }
    }

    /// Reads the trailer only. A file that fails the check becomes a damaged run.
    pub(crate) fn load(path: PathBuf, span: Span) -> Result<Self, Error> {
        let summary = Summary {
            span,
            ..Summary::default()
        };
        let mut run = Self::new(path, summary);
        match run.read_trailer() {
            Ok((_, summary, _)) => run.summary = summary,
            Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(run)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Marks the run as damaged.
    pub(crate) fn damaged(&self, why: &'static str) -> Error {
        self.is_damaged.store(true, Ordering::Relaxed);
        Error::Damaged {
            path: self.path.clone(),
            why,
        }
    }

    pub(crate) fn open(&self) -> Result<Arc<Opened>, Error> {
        let mut slot = self.opened.lock();
        let opened = match slot.take() {
            Some((opened, _)) => opened,
            None => Arc::new(self.read_index()?),
        };
        *slot = Some((Arc::clone(&opened), true));
        Ok(opened)
    }

    /// Releases the file descriptor and the block index, unless they were used since the last call.
    pub(crate) fn close_if_idle(&self) {
        let mut slot = self.opened.lock();
        *slot = slot
            .take()
            .and_then(|(opened, was_used)| was_used.then_some((opened, false)));
    }

    pub(crate) fn read_block(&self, opened: &Opened, number: usize) -> Result<Vec<u8>, Error> {
        self.read(
            &opened.file,
            opened.blocks[number].part,
            "a block fails its checksum",
        )
    }

    /// The highest position of an entry, or 0. Only the first call opens the file.
    pub(crate) fn last_position(&self) -> Result<u64, Error> {
        if let Some(known) = self.last_position.get() {
            return Ok(*known);
        }
        let last = self.open()?.blocks.iter().map(|it| it.span.upto).max();
        Ok(*self.last_position.get_or_init(|| last.unwrap_or(0)))
    }

    /// The earliest expiry of an entry, if that is known without reading the file.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.summary
            .expires_ms
            .or_else(|| self.scanned_expiry_ms.get().copied())
    }

    /// Positions that divide the run into at most `parts` spans of similar size, ascending. Each has all bits of `mask` set.
    pub(crate) fn cuts(&self, parts: usize, mask: u64) -> Result<Vec<u64>, Error> {
        // The first entries of the blocks are a sample that is weighted by size.
        let mut sample = Vec::from_iter(self.open()?.blocks.iter().map(|it| it.position | mask));
        sample.sort_unstable();
        let mut cuts = Vec::from_iter(
            (1..parts).filter_map(|part| sample.get(part * sample.len() / parts).copied()),
        );
        cuts.dedup();
        cuts.retain(|it| *it < self.summary.span.upto);
        Ok(cuts)
    }

    /// Whether it may have an entry of one of these senders.
    pub(crate) fn may_have(&self, senders: &[&[u8]]) -> Result<bool, Error> {
        let hashes = self.read_senders(&*self.open()?)?;
        let (hashes, _) = hashes.as_chunks();
        let has = |sender| {
            hashes
                .binary_search_by_key(&crc32fast::hash(sender), |it| u32::from_le_bytes(*it))
                .is_ok()
        };
        Ok(senders.iter().copied().any(has))
    }

    fn read_senders(&self, opened: &Opened) -> Result<Vec<u8>, Error> {
        self.read(
            &opened.file,
            opened.senders,
            "the list of senders fails its checksum",
        )
    }

    /// Whether it may have an entry of this topic.
    pub(crate) fn may_have_topic(&self, opened: &Opened, topic: TopicHash) -> Result<bool, Error> {
        match opened.topics.bytes / PAGE_BYTES as u64 {
            0 => Ok(true),
            pages => {
                let page = self.read_topics(opened, topic.page(pages))?;
                topic
                    .is_in(&page)
                    .ok_or_else(|| self.damaged(DAMAGED_TOPICS))
            }
        }
    }

    /// Reads the whole Bloom filter.
    pub(crate) fn verify_topics(&self, opened: &Opened) -> Result<(), Error> {
        for page in 0..opened.topics.bytes / PAGE_BYTES as u64 {
            if !topics::is_intact(&self.read_topics(opened, page)?) {
                return Err(self.damaged(DAMAGED_TOPICS));
            }
        }
        Ok(())
    }

    fn read_topics(&self, opened: &Opened, page: u64) -> Result<[u8; PAGE_BYTES], Error> {
        let mut bytes = [0; PAGE_BYTES];
        let read = opened
            .file
            .read_exact_at(&mut bytes, opened.topics.offset + page * PAGE_BYTES as u64);
        read.map(|()| bytes).map_err(|error| self.failed(error))
    }

    fn read_trailer(&self) -> Result<(File, Summary, [Part; 3]), Error> {
        let file = File::open(&self.path).map_err(|error| self.failed(error))?;
        let bytes = file.metadata().map_err(|error| self.failed(error))?.len();
        let too_short = || self.damaged("it is too short");
        let offset = bytes
            .checked_sub(TRAILER_BYTES as u64)
            .ok_or_else(too_short)?;
        let mut trailer = [0; TRAILER_BYTES];
        file.read_exact_at(&mut trailer, offset)
            .map_err(|error| self.failed(error))?;
        let (fields, _) = trailer.as_chunks();
        let [
            index_bytes,
            index_crc,
            senders_bytes,
            senders_crc,
            messages,
            earliest_ms,
            latest_ms,
            magic,
            crc,
        ] = std::array::from_fn(|at| u64::from_le_bytes(fields[at]));
        let span = self.summary.span;
        let mut added = [0; 16];
        let added = &mut added[..if magic == MAGIC_WITH_TOPICS { 16 } else { 0 }];
        let offset = offset
            .checked_sub(added.len() as u64)
            .ok_or_else(too_short)?;
        file.read_exact_at(added, offset)
            .map_err(|error| self.failed(error))?;
        let covered = [added, &trailer[..TRAILER_BYTES - 8]].concat();
        if !matches!(magic, MAGIC | MAGIC_WITH_TOPICS)
            || !is_match(trailer_crc(&covered, span), crc)
        {
            return Err(self.damaged("its trailer fails the checksum"));
        }
        let before = |end: u64, bytes, crc| {
            let offset = end.checked_sub(bytes).ok_or_else(too_short)?;
            Ok(Part { offset, bytes, crc })
        };
        let topics = before(
            offset,
            added.last_chunk().map_or(0, |it| u64::from_le_bytes(*it)),
            0,
        )?;
        let senders = before(topics.offset, senders_bytes, senders_crc)?;
        let index = before(senders.offset, index_bytes, index_crc)?;
        let summary = Summary {
            span,
            bytes,
            messages,
            earliest_ms,
            latest_ms,
            expires_ms: added.first_chunk().map(|it| u64::from_le_bytes(*it)),
        };
        Ok((file, summary, [index, senders, topics]))
    }

    fn read_index(&self) -> Result<Opened, Error> {
        let (file, _, [index_part, senders, topics]) = self.read_trailer()?;
        let index = self.read(&file, index_part, "its index fails the checksum")?;
        let blocks = parse_index(&index, index_part.offset);
        Ok(Opened {
            blocks: blocks.ok_or_else(|| self.damaged("its index does not fit the file"))?,
            file,
            index,
            senders,
            topics,
        })
    }

    /// The part lies within the file, which bounds the allocation.
    fn read(&self, file: &File, part: Part, why: &'static str) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; part.bytes as usize];
        file.read_exact_at(&mut bytes, part.offset)
            .map_err(|error| self.failed(error))?;
        match is_match(crc32fast::hash(&bytes), part.crc) {
            true => Ok(bytes),
            false => Err(self.damaged(why)),
        }
    }

    /// Distinguishes a loss of data from a passing failure, such as a lack of file descriptors.
    fn failed(&self, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::NotFound => self.damaged("it is missing"),
            io::ErrorKind::UnexpectedEof => self.damaged("it is too short"),
            _ if error.raw_os_error() == Some(EIO) => self.damaged("the disk cannot read it"),
            _ => Error::io(&self.path)(error),
        }
    }

    /// Deletes the file.
    pub(crate) fn delete(&self) -> Result<(), Error> {
        remove_file(&self.path)
    }
}

impl Opened {
    /// The topic and position of a block's first entry.
    pub(crate) fn first_key(&self, block: &BlockInfo) -> (&[u8], u64) {
        (&self.index[block.topic.clone()], block.position)
    }

    /// The number of blocks that begin at or before `key`.
    pub(crate) fn blocks_upto(&self, key: (&[u8], u64)) -> usize {
        self.blocks
            .partition_point(|block| self.first_key(block) <= key)
    }
}

/// Returns `None` unless the blocks fill the file exactly up to `end`.
fn parse_index(index: &[u8], end: u64) -> Option<Vec<BlockInfo>> {
    let (mut reader, mut blocks, mut offset) = (Reader::new(index), Vec::new(), 0_u64);
    while !reader.is_empty() {
        let (bytes, crc) = (reader.number()?, reader.number()?);
        blocks.push(BlockInfo {
            part: Part { offset, bytes, crc },
            topic: reader.range()?,
            position: reader.number()?,
            span: Span {
                above: reader.number()?.saturating_sub(1),
                upto: reader.number()?,
            },
            latest_ms: reader.number()?,
        });
        offset = offset.checked_add(bytes)?;
    }
    (offset == end).then_some(blocks)
}

fn trailer_crc(fields: &[u8], span: Span) -> u32 {
    crc32fast::hash(&[fields, &span.above.to_le_bytes(), &span.upto.to_le_bytes()].concat())
}

fn is_match(computed: u32, stored: u64) -> bool {
    cfg!(feature = "fuzzing") || u64::from(computed) == stored
}

pub(crate) fn remove_file(path: &Path) -> Result<(), Error> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io(path)(error)),
        _ => Ok(()),
    }
}
