//! The first pass: several threads take chunks of lines from the sources, and parse them.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::iter::Enumerate;
use std::path::{Path, PathBuf};
use std::{fs, thread, vec};

use flate2::read::MultiGzDecoder;
use magpie_failpoint::wall_ms;
use magpie_state::partition::DISORDER_MS_MAX;
use parking_lot::Mutex;

use crate::Error;
use crate::findings::{Findings, Origin};
use crate::line::Line;
use crate::members::Members;
use crate::references::References;
use crate::rules::Rules;
use crate::timeline::Timeline;

const CHUNK_BYTES: u64 = if cfg!(test) { 500 } else { 256 << 10 };
/// The largest message fits, even if each byte is escaped.
const LINE_BYTES_MAX: u64 = 64 << 20;
/// Each thread has its own batches in memory.
const THREADS_MAX: usize = 3;

/// JSON Lines, which may be compressed with gzip.
pub enum Source {
    /// A file, which is opened when its turn comes.
    File(PathBuf),
    /// A stream, and its name in messages.
    Stream(&'static str, Box<dyn Read + Send>),
}

/// The lines of the input, on their way to the later passes.
pub(crate) struct Input {
    pub(crate) rules: Rules,
    pub(crate) timeline: Timeline,
    pub(crate) references: References,
    pub(crate) members: Members,
}

#[derive(Default)]
struct Chunks {
    waiting: Enumerate<vec::IntoIter<Source>>,
    current: Option<OpenSource>,
}

struct OpenSource {
    name: String,
    lines: Box<dyn BufRead + Send>,
    next: Origin,
}

impl Input {
    pub(crate) fn read(
        sources: Vec<Source>,
        scratch: &Path,
        partitions: u16,
        findings: &Findings,
    ) -> Result<Self, Error> {
        let chunks = Mutex::new(Chunks {
            waiting: sources.into_iter().enumerate(),
            current: None,
        });
        let work = || {
            let mut input = Self {
                rules: Rules::default(),
                timeline: Timeline::new(scratch),
                references: References::new(scratch),
                members: Members::new(scratch, partitions),
            };
            let result = input.add_chunks(&chunks, findings);
            // After a failure, this stops the other threads.
            *chunks.lock() = Chunks::default();
            result.map(|()| input)
        };
        let threads = thread::available_parallelism().map_or(1, |it| it.get().min(THREADS_MAX));
        thread::scope(|scope| {
            let others = Vec::from_iter((1..threads).map(|_| scope.spawn(work)));
            let mut input = work()?;
            for other in others {
                let other = other.join().expect("parsing does not panic")?;
                input.rules.absorb(other.rules, findings);
                input.timeline.absorb(other.timeline)?;
                input.references.absorb(other.references)?;
                input.members.absorb(other.members)?;
            }
            Ok(input)
        })
    }

    fn add_chunks(&mut self, chunks: &Mutex<Chunks>, findings: &Findings) -> Result<(), Error> {
        let mut chunk = Vec::new();
        loop {
            let Some(mut origin) = chunks.lock().next(&mut chunk)? else {
                return Ok(());
            };
            let latest_ms = wall_ms() + DISORDER_MS_MAX;
            let mut start = 0;
            for end in memchr::memchr_iter(b'\n', &chunk).chain([chunk.len()]) {
                match Line::parse(&chunk[start..end], latest_ms) {
                    Ok(line) => self.add(line, origin, findings)?,
                    Err(cause) => findings.malformed(origin, cause),
                }
                start = end + 1;
                origin.0 += 1;
            }
        }
    }

    fn add(&mut self, line: Line<'_>, origin: Origin, findings: &Findings) -> io::Result<()> {
        match line {
            Line::Empty => {}
            Line::Gap => findings.warn(
                origin,
                "gaps, in which the dumped cluster had lost messages",
            ),
            Line::Rule(rule) => self.rules.add(rule, origin, findings),
            Line::Message(message) => self.timeline.add_message(&message.draft(origin))?,
            Line::Membership(membership) => {
                let key = self.members.add(&membership, origin)?;
                for (bookmark, before_ms) in membership.times() {
                    self.timeline.add_query(before_ms, &key.query(bookmark))?;
                }
                for (bookmark, id) in &membership.ids {
                    let topic = membership.filter.as_str();
                    let window = membership.window(*bookmark);
                    self.references
                        .add_query(topic, id, window, &key.query(*bookmark))?;
                }
            }
        }
        Ok(())
    }
}

impl Chunks {
    /// Fills `chunk` with whole lines, and returns the origin of the first.
    fn next(&mut self, chunk: &mut Vec<u8>) -> Result<Option<Origin>, Error> {
        loop {
            if let Some(OpenSource { name, lines, next }) = &mut self.current {
                read_lines(lines, *next, chunk)
                    .map_err(|error| Error::Input(name.clone(), error))?;
                if !chunk.is_empty() {
                    let first = *next;
                    next.0 += memchr::memchr_iter(b'\n', chunk).count() as u64;
                    return Ok(Some(first));
                }
            }
            let Some((number, source)) = self.waiting.next() else {
                return Ok(None);
            };
            let name = source.name();
            self.current = Some(OpenSource {
                lines: source
                    .open()
                    .map_err(|error| Error::Input(name.clone(), error))?,
                name,
                next: Origin::first_of(number),
            });
        }
    }
}

fn read_lines(lines: &mut impl BufRead, first: Origin, chunk: &mut Vec<u8>) -> io::Result<()> {
    chunk.clear();
    lines.take(CHUNK_BYTES).read_to_end(chunk)?;
    if lines.take(LINE_BYTES_MAX).read_until(b'\n', chunk)? as u64 == LINE_BYTES_MAX {
        let before = memchr::memchr_iter(b'\n', &chunk[..chunk.len() - 1]).count();
        let line = first.line() + before as u64;
        let why =
            format!("line {line} is longer than 64 MiB; put each JSON object on a line of its own");
        return Err(io::Error::other(why));
    }
    Ok(())
}

impl Source {
    pub(crate) fn name(&self) -> String {
        match self {
            Self::File(path) => path.display().to_string(),
            Self::Stream(name, _) => (*name).to_owned(),
        }
    }

    fn open(self) -> io::Result<Box<dyn BufRead + Send>> {
        let mut rest = match self {
            Self::Stream(_, stream) => stream,
            Self::File(path) => Box::new(fs::File::open(path)?),
        };
        let mut start = Vec::new();
        rest.by_ref().take(4).read_to_end(&mut start)?;
        let whole = Cursor::new(start.clone()).chain(rest);
        let compressed = |tool| {
            let why = format!("it is compressed with {tool}; decompress it, or use gzip");
            Err(io::Error::other(why))
        };
        match start[..] {
            [0xfd, b'7', b'z', b'X'] => compressed("xz"),
            [0x28, 0xb5, 0x2f, 0xfd] => compressed("zstd"),
            [b'B', b'Z', b'h', _] => compressed("bzip2"),
            [b'P', b'K', 3, 4] => compressed("zip"),
            [0x1f, 0x8b, ..] => Ok(Box::new(BufReader::new(MultiGzDecoder::new(whole)))),
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Err(io::Error::other(
                "it is UTF-16; convert it with iconv -f UTF-16 -t UTF-8",
            )),
            _ => Ok(Box::new(BufReader::new(whole))),
        }
    }
}
