//! The directory with one replica's history. The names of its files are its only catalogue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::filter::FilterSource;
use crate::run::{Run, remove_file};
use crate::series::{create_dir, sync_dir};
use crate::{Entry, Error, ExpiryOf, Series, Span};

/// An open directory. It cannot be read until it has its filter:
///
/// ```no_run
/// fn read(files: magpie_history::StoreFiles) {
///     let view = files.filtered_by(|| |entry| entry.sender == b"ann").series(1).view();
/// }
/// ```
///
/// ```compile_fail,E0599
/// fn read(files: magpie_history::StoreFiles) {
///     let view = files.series(1).view();
/// }
/// ```
pub struct StoreFiles {
    dir: PathBuf,
    runs: BTreeMap<u64, Vec<Arc<Run>>>,
    names: Vec<String>,
}

/// The series of one replica. The directory is created with the first run.
pub struct Store {
    dir: PathBuf,
    series: Mutex<BTreeMap<u64, Arc<Series>>>,
    filter: FilterSource,
    expiry_of: Arc<OnceLock<ExpiryOf>>,
    erased: Mark,
    discarded: Mark,
}

const ERASED: &str = "erased-";
const DISCARDED: &str = "discarded-";

/// A position that only rises. An empty file has it in its name.
struct Mark {
    prefix: &'static str,
    position: AtomicU64,
}

impl StoreFiles {
    /// Opens a directory, and deletes what a crash has left: unfinished files, and runs that a merge has replaced.
    ///
    /// # Errors
    /// [`Error::Io`]. A damaged file is no error; it is a hole.
    pub fn open(dir: PathBuf) -> Result<Self, Error> {
        let (runs, leftovers) = list(&dir)?;
        leftovers.iter().try_for_each(|path| remove_file(path))?;
        Self::with_runs(dir, runs)
    }

    /// Opens the directory of a stopped node for reading, and changes nothing in it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn inspect(dir: PathBuf) -> Result<Self, Error> {
        let (runs, _) = list(&dir)?;
        Self::with_runs(dir, runs)
    }

    fn with_runs(dir: PathBuf, files: Vec<RunFile>) -> Result<Self, Error> {
        let mut runs: BTreeMap<u64, Vec<Arc<Run>>> = BTreeMap::new();
        for (id, span, path) in files {
            runs.entry(id)
                .or_default()
                .push(Arc::new(Run::load(path, span)?));
        }
        let names = file_names(&dir)?;
        Ok(Self { dir, runs, names })
    }

    /// Whether the directory is known not to exist.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.names.is_empty() && matches!(self.dir.try_exists(), Ok(false))
    }

    /// Whether it has messages, but no record of any erasure that it has completed or made up for.
    #[must_use]
    pub fn has_runs_without_mark(&self) -> bool {
        let mut runs = self.runs.values().flatten();
        runs.any(|it| it.summary.messages > 0)
            && [ERASED, DISCARDED]
                .iter()
                .all(|it| Mark::find(it, &self.names).get() == 0)
    }

    /// The store, without erased entries. `current` returns a test for whether an entry is erased, by the erasures that are known when it
    /// is called. Every [view](Series::view) and every write of a run begins with that call.
    pub fn filtered_by<F>(self, current: impl Fn() -> F + Send + Sync + 'static) -> Store
    where
        F: Fn(&Entry<'_>) -> bool + Send + Sync + 'static,
    {
        let Self { dir, runs, names } = self;
        let filter: FilterSource = Arc::new(move || Arc::new(current()));
        let expiry_of = Arc::default();
        let series = |(id, runs)| (id, Series::new(id, &dir, runs, &filter, &expiry_of));
        Store {
            series: Mutex::new(runs.into_iter().map(series).collect()),
            dir,
            filter,
            expiry_of,
            erased: Mark::find(ERASED, &names),
            discarded: Mark::find(DISCARDED, &names),
        }
    }
}

impl Store {
    /// The position up to which the replica has completed all erasures; 0 if it has completed none.
    #[must_use]
    pub fn erased(&self) -> u64 {
        self.erased.get()
    }

    /// Raises [`erased`](Self::erased), durably.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn set_erased(&self, position: u64) -> Result<(), Error> {
        self.erased.raise(&self.dir, position)
    }

    /// Whether no file has a message of the erasures up to `position`: they were completed, or the files were [discarded](Self::discard).
    #[must_use]
    pub fn is_clear_of(&self, position: u64) -> bool {
        position <= self.erased.get().max(self.discarded.get())
    }

    /// Deletes all series because they have missed the erasures up to `position`, and records that durably. What is stored afterwards may
    /// become the only copy, so a restart must not delete it again.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn discard(&self, position: u64) -> Result<(), Error> {
        self.ids().into_iter().try_for_each(|id| self.remove(id))?;
        self.discarded.raise(&self.dir, position)
    }

    /// The series with this id, which is empty if it is new.
    #[must_use]
    pub fn series(&self, id: u64) -> Arc<Series> {
        let new = || Series::new(id, &self.dir, Vec::new(), &self.filter, &self.expiry_of);
        Arc::clone(self.series.lock().entry(id).or_insert_with(new))
    }

    /// Gives each new run a Bloom filter of its topics and its earliest expiry, which release 0.3.0 cannot read.
    pub fn use_fifth_format(&self, expiry_of: ExpiryOf) {
        self.expiry_of.get_or_init(|| expiry_of);
    }

    /// The ids of all series.
    #[must_use]
    pub fn ids(&self) -> Vec<u64> {
        self.series.lock().keys().copied().collect()
    }

    /// Deletes a series with its files.
    ///
    /// # Errors
    /// [`Error::Io`]. The series stays listed, so that the caller tries again.
    pub fn remove(&self, id: u64) -> Result<(), Error> {
        self.series(id).close();
        let prefix = format!("{id:x}-");
        let files = file_names(&self.dir)?;
        let mut own = files.iter().filter(|name| name.starts_with(&prefix));
        own.try_for_each(|name| remove_file(&self.dir.join(name)))?;
        self.series.lock().remove(&id);
        Ok(())
    }

    /// Ends the running writes of all series. The files stay.
    pub fn close(&self) {
        self.series
            .lock()
            .values()
            .for_each(|series| series.close());
    }

    /// Deletes the directory of a store that is closed.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn destroy(dir: &Path) -> Result<(), Error> {
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io(dir)(error)),
            _ => Ok(()),
        }
    }
}

impl Mark {
    fn find(prefix: &'static str, file_names: &[String]) -> Self {
        let marks = file_names.iter().filter_map(|it| it.strip_prefix(prefix));
        let positions = marks.filter_map(|mark| u64::from_str_radix(mark, 16).ok());
        let position = AtomicU64::new(positions.max().unwrap_or(0));
        Self { prefix, position }
    }

    fn get(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    fn raise(&self, dir: &Path, position: u64) -> Result<(), Error> {
        if position <= self.get() {
            return Ok(());
        }
        create_dir(dir)?;
        // The deletion of the runs with erased messages must be durable first.
        sync_dir(dir)?;
        let older = file_names(dir)?;
        let path = dir.join(format!("{}{position:x}", self.prefix));
        // A rename keeps the directory at one such file.
        match older.iter().find(|name| name.starts_with(self.prefix)) {
            Some(older) => std::fs::rename(dir.join(older), &path),
            None => std::fs::write(&path, []),
        }
        .map_err(Error::io(&path))?;
        sync_dir(dir)?;
        self.position.store(position, Ordering::Release);
        Ok(())
    }
}

/// The series, the span and the path of a run.
type RunFile = (u64, Span, PathBuf);

/// Returns the runs, ascending and disjoint within each series, and the files that are not needed.
fn list(dir: &Path) -> Result<(Vec<RunFile>, Vec<PathBuf>), Error> {
    let (mut found, mut leftovers) = (Vec::new(), Vec::new());
    for name in file_names(dir)? {
        match Run::parse_name(&name) {
            Some((id, span)) => found.push((id, span, dir.join(name))),
            None if name.ends_with(".tmp") => leftovers.push(dir.join(name)),
            None => {}
        }
    }
    // A merged run comes before those that it covers.
    found.sort_by_key(|(id, span, _)| (*id, span.above, Reverse(span.upto)));
    let mut runs: Vec<RunFile> = Vec::new();
    for (id, span, path) in found {
        match runs.last() {
            Some((last_id, last, _)) if *last_id == id && span.above < last.upto => {
                leftovers.push(path)
            }
            _ => runs.push((id, span, path)),
        }
    }
    Ok((runs, leftovers))
}

fn file_names(dir: &Path) -> Result<Vec<String>, Error> {
    let listed = std::fs::read_dir(dir).and_then(|files| {
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(Error::io(dir)),
    }
}
