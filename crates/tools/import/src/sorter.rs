//! An external merge sort of byte strings.
//!
//! A full batch is sorted and written on another thread, while the caller fills the next. The
//! files have no names, so they vanish however the process ends.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

const BATCH_BYTES: usize = if cfg!(test) { 2 << 10 } else { 16 << 20 };
/// The runs of a merge share this much for their read buffers, down to a page each.
const MERGE_BYTES: usize = 16 << 20;
const BUFFER_BYTES: usize = 128 << 10;
/// Keys have at most this length. A merge reads the rest of a longer record only when its turn has
/// come, or it would hold a large message for each run.
const KEY_BYTES_MAX: usize = 72 << 10;

/// The start of a record. It decides most comparisons without a cache miss.
type Prefix = (u64, u64, u64);

pub(crate) struct Sorter {
    directory: PathBuf,
    batch: Batch,
    writing: Option<JoinHandle<io::Result<(Run, Batch)>>>,
    runs: Vec<Run>,
}

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    records: Vec<(Prefix, Range<u32>)>,
}

/// A range of a file with sorted records, each behind its length.
struct Run {
    file: Arc<File>,
    range: Range<u64>,
}

/// The records of a [`Sorter`] in ascending order.
pub(crate) struct Sorted {
    runs: Vec<BufReader<Run>>,
    heads: BinaryHeap<Reverse<Head>>,
}

/// The next record of a run.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    prefix: Prefix,
    record: Vec<u8>,
    /// The bytes of the record that are still in the run.
    unread: usize,
    run: usize,
}

impl Sorter {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            batch: Batch::default(),
            writing: None,
            runs: Vec::new(),
        }
    }

    /// Adds the record that `encode` appends to its argument.
    pub(crate) fn push(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let Batch { bytes, records } = &mut self.batch;
        let start = bytes.len();
        encode(bytes);
        records.push((prefix_of(&bytes[start..]), start as u32..bytes.len() as u32));
        if bytes.len() + size_of_val(&records[..]) >= BATCH_BYTES {
            self.spill()?;
        }
        Ok(())
    }

    /// Takes over the records of another sorter.
    pub(crate) fn absorb(&mut self, other: Self) -> io::Result<()> {
        self.runs.extend(other.into_runs()?);
        Ok(())
    }

    pub(crate) fn finish(self) -> io::Result<Sorted> {
        let runs = self.into_runs()?;
        let capacity = (MERGE_BYTES / runs.len().max(1)).clamp(4096, BUFFER_BYTES);
        let buffered = |run| BufReader::with_capacity(capacity, run);
        let mut runs = Vec::from_iter(runs.into_iter().map(buffered));
        let mut heads = BinaryHeap::new();
        for (run, reader) in runs.iter_mut().enumerate() {
            let mut head = Head {
                run,
                ..Head::default()
            };
            head.read_start(reader)?;
            heads.push(Reverse(head));
        }
        let mut sorted = Sorted { runs, heads };
        sorted.complete_first()?;
        Ok(sorted)
    }

    fn into_runs(mut self) -> io::Result<Vec<Run>> {
        if !self.batch.records.is_empty() {
            self.spill()?;
        }
        self.await_writer()?;
        Ok(self.runs)
    }

    fn spill(&mut self) -> io::Result<()> {
        let empty = self.await_writer()?;
        debug_assert!(
            empty.records.is_empty() && empty.bytes.is_empty(),
            "a reused batch would write its records twice"
        );
        let mut batch = std::mem::replace(&mut self.batch, empty);
        let file = match self.runs.last() {
            Some(run) => Arc::clone(&run.file),
            None => {
                Arc::new(tempfile::tempfile_in(&self.directory).map_err(|it| self.failed(&it))?)
            }
        };
        let write = move || Ok((batch.drain_to(file)?, batch));
        self.writing = Some(thread::Builder::new().spawn(write)?);
        Ok(())
    }

    /// Returns an empty batch.
    fn await_writer(&mut self) -> io::Result<Batch> {
        let Some(writing) = self.writing.take() else {
            return Ok(Batch::default());
        };
        let written = writing.join().expect("sorting does not panic");
        let (run, batch) = written.map_err(|it| self.failed(&it))?;
        self.runs.push(run);
        Ok(batch)
    }

    fn failed(&self, error: &io::Error) -> io::Error {
        io::Error::other(format!(
            "cannot write a temporary file in {}: {error}. --temp-dir selects another place",
            self.directory.display()
        ))
    }
}

impl Batch {
    fn drain_to(&mut self, file: Arc<File>) -> io::Result<Run> {
        let Self { bytes, records } = self;
        let record = |range: &Range<u32>| &bytes[range.start as usize..range.end as usize];
        records.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| record(&a.1).cmp(record(&b.1))));
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, Arc::clone(&file));
        let start = output.stream_position()?;
        for (_, range) in records.drain(..) {
            output.write_all(&(range.end - range.start).to_le_bytes())?;
            output.write_all(record(&range))?;
        }
        output.flush()?;
        bytes.clear();
        let range = start..output.stream_position()?;
        Ok(Run { file, range })
    }
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer
            .len()
            .min((self.range.end - self.range.start) as usize);
        let read = self.file.read_at(&mut buffer[..wanted], self.range.start)?;
        self.range.start += read as u64;
        Ok(read)
    }
}

impl Sorted {
    pub(crate) fn peek(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse(head)| &head.record[..])
    }

    /// The rest of the next record, if it begins with `key`.
    pub(crate) fn peek_in(&self, key: &[u8]) -> Option<&[u8]> {
        self.peek()?.strip_prefix(key)
    }

    pub(crate) fn advance(&mut self) -> io::Result<()> {
        if let Some(mut head) = self.heads.peek_mut() {
            let run = &mut self.runs[head.0.run];
            if run.fill_buf()?.is_empty() {
                PeekMut::pop(head);
            } else {
                head.0.read_start(run)?;
            }
        }
        self.complete_first()
    }

    fn complete_first(&mut self) -> io::Result<()> {
        while let Some(mut first) = self.heads.peek_mut().filter(|it| it.0.unread > 0) {
            let Head {
                record,
                unread,
                run,
                ..
            } = &mut first.0;
            let start = record.len();
            record.resize(start + std::mem::take(unread), 0);
            self.runs[*run].read_exact(&mut record[start..])?;
        }
        Ok(())
    }
}

impl Head {
    fn read_start(&mut self, run: &mut impl Read) -> io::Result<()> {
        let mut length = [0; 4];
        run.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        self.record.resize(length.min(KEY_BYTES_MAX), 0);
        // Otherwise each run would keep the space of its largest record.
        self.record.shrink_to(4096);
        run.read_exact(&mut self.record)?;
        self.prefix = prefix_of(&self.record);
        self.unread = length - self.record.len();
        Ok(())
    }
}

fn prefix_of(record: &[u8]) -> Prefix {
    let mut words = [[0; 8]; 3];
    let length = record.len().min(size_of::<Prefix>());
    words.as_flattened_mut()[..length].copy_from_slice(&record[..length]);
    words.map(u64::from_be_bytes).into()
}
