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

mod cache;
mod check;
mod index;
mod topics;
mod writer;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::cache_limit::{Cached, Slot};
use crate::{Error, Span};
pub use cache::Cache;
pub use check::Check;
pub(crate) use index::{BlockInfo, Index, IndexPage, Key};
use topics::PAGE_BYTES;
pub(crate) use topics::TopicHash;
pub(crate) use writer::RunWriter;

/// The end of a run's file name.
pub(crate) const RUN: &str = ".run";
/// Identifies the file type and its version.
const MAGIC: u64 = u64::from_le_bytes(*b"MAGPIEH1");
const MAGIC_WITH_TOPICS: u64 = u64::from_le_bytes(*b"MAGPIEH2");
const TRAILER_BYTES: usize = 9 * 8;
const DAMAGED_BLOCK: &str = "a block fails its checksum";
const DAMAGED_INDEX: &str = "its index fails the checksum";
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

pub(crate) struct Run {
    pub(crate) path: PathBuf,
    pub(crate) summary: Summary,
    shared: Arc<Shared>,
    is_damaged: AtomicBool,
    /// Whether a read has found no bytes, as opposed to wrong ones.
    was_absent: AtomicBool,
    is_given_up: AtomicBool,
    entries: OnceLock<Option<Span>>,
    /// The earliest expiry of a run whose summary has none, once it has been read.
    pub(crate) scanned_expiry_ms: OnceLock<u64>,
    file: Arc<Slot<OpenFile>>,
    index: Arc<Slot<Index>>,
}

/// The state that the runs of a store share.
pub(crate) struct Shared {
    pub(crate) cache: Cache,
    /// Counts the runs that were found damaged, so that a reader need not check each.
    pub(crate) damages: AtomicU64,
}

/// A file with the places of its parts.
pub(crate) struct OpenFile {
    file: File,
    index: Part,
    senders: Part,
    /// The pages of the Bloom filter, which have checksums of their own. Empty if there is none.
    topics: Part,
}

/// A checksummed range of the file.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Part {
    offset: u64,
    bytes: u64,
    crc: u64,
}

impl Run {
    pub(crate) fn file_name(series: u64, span: Span, suffix: &str) -> String {
        format!("{series:x}-{:x}-{:x}{suffix}", span.above, span.upto)
    }

    /// The reverse of [`file_name`](Self::file_name).
    pub(crate) fn parse_name(name: &str, suffix: &str) -> Option<(u64, Span)> {
        let mut parts = name.strip_suffix(suffix)?.splitn(3, '-');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (series, above, upto) = (number()?, number()?, number()?);
        (above < upto).then_some((series, Span { above, upto }))
    }

    pub(crate) fn new(path: PathBuf, summary: Summary, shared: &Arc<Shared>) -> Self {
        Self {
            path,
            summary,
            shared: Arc::clone(shared),
            is_damaged: AtomicBool::new(false),
            was_absent: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            entries: OnceLock::new(),
            scanned_expiry_ms: OnceLock::new(),
            file: Arc::default(),
            index: Arc::default(),
        }
    }

    /// Reads the trailer only. A file that fails the check becomes a damaged run.
    pub(crate) fn load(path: PathBuf, span: Span, shared: &Arc<Shared>) -> Result<Self, Error> {
        let summary = Summary {
            span,
            ..Summary::default()
        };
        let mut run = Self::new(path, summary, shared);
        match run.read_trailer() {
            Ok((_, summary)) => run.summary = summary,
            Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(run)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn is_deleted_but_open(&self) -> bool {
        let open = self.file.peek();
        open.is_some_and(|it| magpie_platform::is_deleted(&it.file))
    }

    /// Marks the run as damaged.
    pub(crate) fn damaged(&self, why: &'static str) -> Error {
        self.is_damaged.store(true, Ordering::Relaxed);
        self.shared.damages.fetch_add(1, Ordering::Release);
        Error::Damaged {
            path: self.path.clone(),
            why,
        }
    }

    /// Marks the run as damaged, without evidence that its entries are lost.
    fn absent(&self, why: &'static str) -> Error {
        self.was_absent.store(true, Ordering::Relaxed);
        self.damaged(why)
    }

    /// Whether the run is damaged only by the absence of its file, and is not given up.
    pub(crate) fn may_return(&self) -> bool {
        self.was_absent.load(Ordering::Relaxed) && !self.is_given_up.load(Ordering::Relaxed)
    }

    /// Whether the file is in its place, up to its end.
    pub(crate) fn has_returned(&self) -> bool {
        self.read_trailer().is_ok()
    }

    pub(crate) fn give_up(&self) {
        self.is_given_up.store(true, Ordering::Relaxed);
    }

    /// The open file. Callers do not keep it between reads, so that a scan of many runs stays within the budget.
    fn file(&self) -> Result<Arc<Cached<OpenFile>>, Error> {
        let open = || Ok((self.read_trailer()?.0, 1));
        self.shared.cache.files.get(&self.file, |_| true, open)
    }

    pub(crate) fn index(&self) -> Result<Arc<Cached<Index>>, Error> {
        let file = self.file()?;
        let load = || {
            let index = self.read_index(&file)?;
            let cost = index.memory();
            Ok((index, cost))
        };
        self.shared
            .cache
            .indexes
            .get(&self.index, |it| it.part == file.index, load)
    }

    /// The file that an index describes. Fails if a rewrite has taken its name since.
    fn file_of(&self, index: &Index) -> Result<Arc<Cached<OpenFile>>, Error> {
        Some(self.file()?)
            .filter(|it| it.index == index.part)
            .ok_or(Error::Closed)
    }

    pub(crate) fn page(&self, index: &Index, number: usize) -> Result<IndexPage, Error> {
        self.read_page(&*self.file_of(index)?, index, number)
    }

    pub(crate) fn block(&self, index: &Index, block: &BlockInfo) -> Result<Vec<u8>, Error> {
        self.read(&*self.file_of(index)?, block.part, DAMAGED_BLOCK)
    }

    /// The span from the lowest to the highest position of an entry. Only the first call reads the file.
    pub(crate) fn entries(&self) -> Result<Option<Span>, Error> {
        if let Some(known) = self.entries.get() {
            return Ok(*known);
        }
        let entries = self.index()?.entries;
        Ok(*self.entries.get_or_init(|| entries))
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
        let (index, mut sample) = (self.index()?, Vec::new());
        for number in 0..index.page_count() {
            sample.extend(
                self.page(&index, number)?
                    .blocks
                    .iter()
                    .map(|it| it.position | mask),
            );
        }
        sample.sort_unstable();
        let mut cuts = Vec::from_iter(
            (1..parts).filter_map(|part| sample.get(part * sample.len() / parts).copied()),
        );
        cuts.dedup();
        cuts.retain(|it| *it < self.summary.span.upto);
        Ok(cuts)
    }

    /// The CRC-32 of each sender, ascending.
    pub(crate) fn senders(&self) -> Result<Vec<u32>, Error> {
        self.read_senders(&*self.file()?)
    }

    fn read_senders(&self, file: &OpenFile) -> Result<Vec<u32>, Error> {
        let bytes = self.read(file, file.senders, "the list of senders fails its checksum")?;
        Ok(bytes
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(u32::from_le_bytes)
            .collect())
    }

    /// Whether it may have an entry of this topic. This needs no index.
    pub(crate) fn may_have_topic(&self, topic: TopicHash) -> Result<bool, Error> {
        let file = self.file()?;
        match file.topics.bytes / PAGE_BYTES as u64 {
            0 => Ok(true),
            pages => {
                let page = self.read_topics(&file, topic.page(pages))?;
                topic
                    .is_in(&page)
                    .ok_or_else(|| self.damaged(DAMAGED_TOPICS))
            }
        }
    }

    /// Reads the list of senders and the whole Bloom filter.
    pub(crate) fn verify_filters(&self) -> Result<(), Error> {
        self.read_filters(&*self.file()?)
    }

    fn read_filters(&self, file: &OpenFile) -> Result<(), Error> {
        self.read_senders(file)?;
        for page in 0..file.topics.bytes / PAGE_BYTES as u64 {
            if !topics::is_intact(&self.read_topics(file, page)?) {
                return Err(self.damaged(DAMAGED_TOPICS));
            }
        }
        Ok(())
    }

    fn read_topics(&self, file: &OpenFile, page: u64) -> Result<[u8; PAGE_BYTES], Error> {
        let mut bytes = [0; PAGE_BYTES];
        let read = file
            .file
            .read_exact_at(&mut bytes, file.topics.offset + page * PAGE_BYTES as u64);
        read.map(|()| bytes).map_err(|error| self.failed(error))
    }

    fn read_trailer(&self) -> Result<(OpenFile, Summary), Error> {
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
        Ok((
            OpenFile {
                file,
                index,
                senders,
                topics,
            },
            summary,
        ))
    }

    fn read_index(&self, file: &OpenFile) -> Result<Index, Error> {
        let bytes = self.read(file, file.index, DAMAGED_INDEX)?;
        Index::parse(&bytes, file.index)
            .ok_or_else(|| self.damaged("its index does not fit the file"))
    }

    fn read_page(&self, file: &OpenFile, index: &Index, number: usize) -> Result<IndexPage, Error> {
        let info = &index.pages[number];
        let bytes = self.read(file, info.part, DAMAGED_INDEX)?;
        IndexPage::parse(bytes, info.blocks_at).ok_or_else(|| self.damaged(DAMAGED_INDEX))
    }

    /// The part lies within the file, which bounds the allocation.
    fn read(&self, file: &OpenFile, part: Part, why: &'static str) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; part.bytes as usize];
        file.file
            .read_exact_at(&mut bytes, part.offset)
            .map_err(|error| self.failed(error))?;
        match is_match(crc32fast::hash(&bytes), part.crc) {
            true => Ok(bytes),
            false => Err(self.damaged(why)),
        }
    }

    /// Distinguishes a loss of data from a passing failure, such as a lack of file descriptors.
    pub(crate) fn failed(&self, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::NotFound => self.absent("it is missing"),
            io::ErrorKind::UnexpectedEof => self.absent("it is too short"),
            _ if error.raw_os_error() == Some(EIO) => self.absent("the disk cannot read it"),
            _ => Error::io(&self.path)(error),
        }
    }

    /// Deletes the file.
    pub(crate) fn delete(&self) -> Result<(), Error> {
        remove_file(&self.path)
    }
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
