//! Writes a run to a temporary file, with bounded memory.

use std::fs::OpenOptions;
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use magpie_failpoint::Size;
use magpie_platform::BulkFile;

use super::{MAGIC, MAGIC_WITH_TOPICS, Summary, TopicHash, remove_file, topics, trailer_crc};
use crate::block::{put_bytes, put_number};
use crate::{BlockWriter, Entry, Error, ExpiryOf, Span};

/// A block ends with the entry that reaches this size.
const BLOCK_BYTES: Size<usize> =
    Size::new(if cfg!(test) { 256 } else { 32 << 10 }, "history file", 256);
const BUFFER_BYTES: usize = 256 << 10;

/// Dropping it before it is [renamed](Self::rename) deletes the file.
#[derive(Debug)]
pub(crate) struct RunWriter {
    path: PathBuf,
    file: BufWriter<BulkFile>,
    summary: Summary,
    block: BlockWriter,
    block_bytes: usize,
    /// The topic and position of the block's first entry, encoded for the index.
    first_key: Vec<u8>,
    /// The lowest and highest position and the latest time in the block.
    bounds: [u64; 3],
    index: Vec<u8>,
    senders: Vec<u32>,
    topics: Vec<TopicHash>,
    /// `None` writes the file as before data format 5, without a Bloom filter and an expiry.
    expiry_of: Option<ExpiryOf>,
}

impl RunWriter {
    pub(crate) fn create(
        path: PathBuf,
        span: Span,
        expiry_of: Option<ExpiryOf>,
    ) -> Result<Self, Error> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        let file = BulkFile::new(file.map_err(Error::io(&path))?);
        Ok(Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            path,
            summary: Summary {
                span,
                expires_ms: expiry_of.map(|_| u64::MAX),
                ..Summary::default()
            },
            block: BlockWriter::default(),
            block_bytes: BLOCK_BYTES.get(),
            first_key: Vec::new(),
            bounds: [0; 3],
            index: Vec::new(),
            senders: Vec::new(),
            topics: Vec::new(),
            expiry_of,
        })
    }

    /// Makes the blocks smaller, for a file whose entries are small.
    pub(crate) fn limit_blocks(&mut self, bytes: usize) {
        self.block_bytes = self.block_bytes.min(bytes);
    }

    /// Appends an entry, which must be ordered after all earlier ones.
    pub(crate) fn push(&mut self, entry: &Entry<'_>) -> Result<(), Error> {
        let position = entry.position;
        let time_ms = entry.time_ms;
        if self.block.bytes().is_empty() {
            debug_assert!(
                self.first_key.is_empty(),
                "the index has the key of the previous block"
            );
            put_bytes(&mut self.first_key, entry.topic);
            put_number(&mut self.first_key, position);
            self.bounds = [position, position, time_ms];
        }
        let [lowest, highest, latest_ms] = self.bounds;
        self.bounds = [
            lowest.min(position),
            highest.max(position),
            latest_ms.max(time_ms),
        ];
        let summary = &mut self.summary;
        if summary.messages == 0 || time_ms < summary.earliest_ms {
            summary.earliest_ms = time_ms;
        }
        summary.latest_ms = summary.latest_ms.max(time_ms);
        summary.messages += 1;
        if let Some(expiry_of) = self.expiry_of {
            summary.expires_ms = summary
                .expires_ms
                .min(Some(expiry_of(entry).unwrap_or(u64::MAX)));
            let hash = TopicHash::of(entry.topic);
            if self.topics.last() != Some(&hash) {
                self.topics.push(hash);
            }
        }
        self.note_sender(entry.sender);
        self.block.push(entry);
        if self.block.bytes().len() >= self.block_bytes {
            self.end_block()
        } else {
            Ok(())
        }
    }

    /// Writes the index and the trailer, and syncs the file.
    pub(crate) fn finish(&mut self) -> Result<Summary, Error> {
        self.end_block()?;
        self.compact_senders();
        let senders: Vec<u8> = self
            .senders
            .iter()
            .flat_map(|hash| hash.to_le_bytes())
            .collect();
        let topics = self.expiry_of.map(|_| topics::encode(&self.topics));
        let summary = &mut self.summary;
        let fields = [
            self.index.len() as u64,
            crc32fast::hash(&self.index).into(),
            senders.len() as u64,
            crc32fast::hash(&senders).into(),
            summary.messages,
            summary.earliest_ms,
            summary.latest_ms,
            if topics.is_some() {
                MAGIC_WITH_TOPICS
            } else {
                MAGIC
            },
        ];
        let length = topics.as_ref().map(|it| it.len() as u64);
        let trailer = Vec::from_iter(
            summary
                .expires_ms
                .into_iter()
                .chain(length)
                .chain(fields)
                .flat_map(u64::to_le_bytes),
        );
        let crc = u64::from(trailer_crc(&trailer, summary.span)).to_le_bytes();
        for part in [
            &self.index[..],
            &senders,
            &topics.unwrap_or_default(),
            &trailer,
            &crc,
        ] {
            self.file.write_all(part).map_err(Error::io(&self.path))?;
            summary.bytes += part.len() as u64;
        }
        self.sync()?;
        Ok(self.summary)
    }

    pub(crate) fn rename(self, to: &Path) -> Result<(), Error> {
        std::fs::rename(&self.path, to).map_err(Error::io(to))
    }

    fn end_block(&mut self) -> Result<(), Error> {
        let block = self.block.bytes();
        if block.is_empty() {
            return Ok(());
        }
        self.file.write_all(block).map_err(Error::io(&self.path))?;
        self.summary.bytes += block.len() as u64;
        put_number(&mut self.index, block.len() as u64);
        put_number(&mut self.index, crc32fast::hash(block).into());
        debug_assert!(!self.first_key.is_empty(), "each block has a key");
        self.index.append(&mut self.first_key);
        for bound in self.bounds {
            put_number(&mut self.index, bound);
        }
        self.block.clear();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        let synced = self
            .file
            .flush()
            .and_then(|()| self.file.get_ref().file().sync_data());
        synced.map_err(Error::io(&self.path))
    }

    fn note_sender(&mut self, sender: &[u8]) {
        if sender.is_empty() {
            return;
        }
        let hash = crc32fast::hash(sender);
        if self.senders.last() == Some(&hash) {
            return;
        }
        if self.senders.len() == self.senders.capacity() {
            // Memory follows the number of distinct senders, not that of the entries.
            self.compact_senders();
            self.senders.reserve(self.senders.len().max(4096));
        }
        self.senders.push(hash);
    }

    fn compact_senders(&mut self) {
        self.senders.sort_unstable();
        self.senders.dedup();
    }
}

impl Drop for RunWriter {
    fn drop(&mut self) {
        // After a rename there is no such file. A leftover is deleted at the next start.
        let _ = remove_file(&self.path);
    }
}
