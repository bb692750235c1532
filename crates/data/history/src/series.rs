//! A series: the runs and the memtable of one history rule.
//!
//! Two callers may write at the same time. One follows the log: it appends, flushes and moves the floor. The other does the
//! maintenance. Neither touches a run that the other may replace.

mod absent;
mod deleted;
mod directories;
mod erasure;
mod expiry;
mod maintenance;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::files::Files;
use crate::filter::FilterSource;
use crate::memtable::Memtable;
use crate::run::{RUN, Run, RunWriter};
use crate::{Entry, Error, ExpiryOf, Selection, Span, Verdict, View};
pub use erasure::{SuspectRun, Suspects};
pub use expiry::Rewrites;
pub use maintenance::{Fill, MergeLimits};

/// The history of one rule on one replica.
pub struct Series {
    id: u64,
    dir: PathBuf,
    contents: Mutex<Contents>,
    filter: FilterSource,
    /// Numbers the temporary files.
    writers: AtomicU64,
    /// Held while a fill ends, because two may overlap.
    filling: Mutex<()>,
    is_closed: AtomicBool,
    /// Set once new runs are written in data format 5. The store's series share it.
    expiry_of: Arc<OnceLock<ExpiryOf>>,
}

struct Contents {
    /// Its filter is a placeholder that hides everything.
    view: View,
    /// Damaged runs that overlap a hole. If no replica can fill it, their intact blocks are salvaged.
    damaged: Vec<Arc<Run>>,
}

impl Series {
    pub(crate) fn new(
        id: u64,
        dir: &Path,
        files: Arc<Files>,
        filter: &FilterSource,
        expiry_of: &Arc<OnceLock<ExpiryOf>>,
    ) -> Arc<Self> {
        let end = files.runs.last().map_or(0, |run| run.summary.span.upto);
        let view = View {
            filter: Arc::new(|_| Verdict::Erased),
            floor: 0,
            files,
            memtable: Arc::new(Memtable::after(end)),
        };
        Arc::new(Self {
            id,
            dir: dir.to_owned(),
            filter: Arc::clone(filter),
            contents: Mutex::new(Contents {
                view,
                damaged: Vec::new(),
            }),
            writers: AtomicU64::new(0),
            filling: Mutex::new(()),
            is_closed: AtomicBool::new(false),
            expiry_of: Arc::clone(expiry_of),
        })
    }

    /// The series as it is now. Do not hold a lock that the [filter](crate::StoreFiles::filtered_by) takes.
    pub fn view(&self) -> View {
        // The filter comes first. An erasure is forgotten once no new view has its entries, but an older view may still have them.
        let filter = (self.filter)();
        View {
            filter,
            ..self.contents.lock().view.clone()
        }
    }

    /// The positions that are only in memory. The log must keep them, and the next append continues behind them.
    pub fn buffered(&self) -> Span {
        self.contents.lock().view.memtable.span
    }

    /// The memory that the buffered entries take, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.contents.lock().view.memtable.memory()
    }

    /// Hides the entries up to `floor`. It never goes back.
    pub fn raise_floor(&self, floor: u64) {
        let view = &mut self.contents.lock().view;
        view.floor = view.floor.max(floor);
        if view.memtable.span.upto < floor {
            view.memtable = Arc::new(Memtable::after(floor));
        }
    }

    /// Appends all entries up to the position `upto`, in the order of their positions. Those that it has already are ignored.
    pub fn append<'a>(&self, entries: impl IntoIterator<Item = Entry<'a>>, upto: u64) {
        let view = &mut self.contents.lock().view;
        // This copies the memtable only if a reader has it right now.
        let memtable = Arc::make_mut(&mut view.memtable);
        let known = memtable.span.upto;
        for entry in entries.into_iter().filter(|entry| entry.position > known) {
            memtable.push(&entry);
        }
        memtable.span.upto = known.max(upto);
    }

    /// Writes the buffered entries into a run, durably.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Closed`]. The entries stay buffered.
    pub fn flush(&self) -> Result<(), Error> {
        let view = self.view();
        let buffered = view.memtable.span;
        let next = Memtable::after(buffered.upto);
        let Some(visible) = buffered.intersect(view.span()) else {
            self.contents.lock().view.memtable = Arc::new(next);
            return Ok(());
        };
        // An empty run only records that its span has no entries. The new one takes that over, so an idle series keeps one file.
        let is_absorbed = |run: &&Arc<Run>| {
            run.summary.messages == 0
                && run.summary.span.upto == buffered.above
                && !run.is_damaged()
        };
        let absorbed = view.files.runs.last().filter(is_absorbed);
        let above = absorbed.map_or(buffered.above, |run| run.summary.span.above);
        let mut writer = self.writer(Span { above, ..buffered })?;
        let entries = view.memtable.select(&Selection::of(visible));
        for entry in &entries {
            if let Some(stored) = (view.filter)(entry).apply(entry) {
                writer.push(&stored)?;
            }
        }
        self.install(writer, Some(next))
    }

    /// Continues behind `position`, because the log no longer has the entries up to there. They become a hole.
    ///
    /// # Errors
    /// As [`flush`](Self::flush).
    pub fn skip_to(&self, position: u64) -> Result<(), Error> {
        if self.buffered().upto < position {
            self.flush()?;
            self.contents.lock().view.memtable = Arc::new(Memtable::after(position));
        }
        Ok(())
    }

    /// Makes running and later writes fail. No run appears in the directory after this.
    pub(crate) fn close(&self) {
        let _contents = self.contents.lock();
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn check_open(&self) -> Result<(), Error> {
        if self.is_closed.load(Ordering::Relaxed) {
            Err(Error::Closed)
        } else {
            Ok(())
        }
    }

    fn writer(&self, span: Span) -> Result<RunWriter, Error> {
        self.writer_with(span, self.expiry_of.get().copied())
    }

    fn writer_with(&self, span: Span, expiry_of: Option<ExpiryOf>) -> Result<RunWriter, Error> {
        self.check_open()?;
        create_dir(&self.dir)?;
        let number = self.writers.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{:x}-{number}.tmp", self.id));
        RunWriter::create(path, span, expiry_of)
    }

    /// Makes a run durable, in place of the runs that it covers and, for a flush, of the memtable. After a crash in between, the store
    /// deletes the covered runs when it opens.
    fn install(&self, writer: RunWriter, memtable: Option<Memtable>) -> Result<(), Error> {
        let run = self.make_durable(writer, RUN)?;
        self.replace(vec![Arc::new(run)], memtable)
    }

    fn make_durable(&self, mut writer: RunWriter, suffix: &str) -> Result<Run, Error> {
        let summary = writer.finish()?;
        let path = self.dir.join(Run::file_name(self.id, summary.span, suffix));
        let run = {
            // Under the lock, so that no file appears after `close`.
            let contents = self.contents.lock();
            self.check_open()?;
            writer.rename(&path)?;
            Run::new(path, summary, &contents.view.files.shared)
        };
        sync_dir(&self.dir).map(|()| run)
    }

    /// Makes adjacent runs visible in place of those that they cover together.
    fn replace(&self, runs: Vec<Arc<Run>>, memtable: Option<Memtable>) -> Result<(), Error> {
        let span = Span {
            above: runs[0].summary.span.above,
            upto: runs[runs.len() - 1].summary.span.upto,
        };
        let is_overwritten = |old: &Arc<Run>| runs.iter().any(|run| run.path == old.path);
        let mut contents = self.contents.lock();
        contents.damaged.retain(|old| !is_overwritten(old));
        let view = &mut contents.view;
        let is_covered = |old: &mut Arc<Run>| span.covers(old.summary.span);
        let covered = view.files.edit(|files| {
            let covered: Vec<_> = files.runs.extract_if(.., is_covered).collect();
            let at = files.overlapping(span).start;
            files.runs.splice(at..at, runs.iter().cloned());
            covered
        });
        if let Some(memtable) = memtable {
            debug_assert!(
                memtable.span.above == span.upto,
                "the memtable continues behind the flushed run"
            );
            view.memtable = Arc::new(memtable);
        }
        drop(contents);
        covered
            .iter()
            .filter(|old| !is_overwritten(old))
            .try_for_each(|old| old.delete())
    }
}

/// Creates a directory and its missing parents durably.
pub(crate) fn create_dir(dir: &Path) -> Result<(), Error> {
    let Some(parent) = dir.parent().filter(|_| !dir.is_dir()) else {
        return Ok(());
    };
    create_dir(parent)?;
    std::fs::create_dir_all(dir).map_err(Error::io(dir))?;
    sync_dir(parent)
}

pub(crate) fn sync_dir(dir: &Path) -> Result<(), Error> {
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    File::open(dir)
        .and_then(|it| it.sync_all())
        .map_err(Error::io(dir))
}
