//! The directory with one replica's history. The names of its files are its only catalogue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::directory::{DIRECTORY, Directory};
use crate::files::Files;
use crate::filter::FilterSource;
use crate::run::{RUN, Run, Shared, remove_file};
use crate::watermark::Watermark;
use crate::{Cache, Entry, Erased, Error, ExpiryOf, Series, Span, Verdict};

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
    series: BTreeMap<u64, Arc<Files>>,
    shared: Arc<Shared>,
    names: Vec<String>,
}

/// The series of one replica. The directory is created with the first run.
pub struct Store {
    dir: PathBuf,
    series: Mutex<BTreeMap<u64, Arc<Series>>>,
    shared: Arc<Shared>,
    filter: FilterSource,
    expiry_of: Arc<OnceLock<ExpiryOf>>,
    erased: Watermark,
    discarded: Watermark,
}

const ERASED: &str = "erased-";
const DISCARDED: &str = "discarded-";

impl StoreFiles {
    /// Opens a directory, and deletes what a crash has left: unfinished files, and runs that a merge has replaced.
    ///
    /// # Errors
    /// [`Error::Io`]. A damaged file is no error; it is a hole.
    pub fn open(dir: PathBuf, cache: &Cache) -> Result<Self, Error> {
        let (files, leftovers) = Self::load(dir, cache)?;
        leftovers.iter().try_for_each(|path| remove_file(path))?;
        Ok(files)
    }

    /// Opens the directory of a stopped node for reading, and changes nothing in it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn inspect(dir: PathBuf, cache: &Cache) -> Result<Self, Error> {
        Self::load(dir, cache).map(|(files, _)| files)
    }

    /// Also returns the files that are not needed.
    fn load(dir: PathBuf, cache: &Cache) -> Result<(Self, Vec<PathBuf>), Error> {
        let shared = Arc::new(Shared {
            cache: cache.clone(),
            damages: AtomicU64::new(0),
        });
        let (names, mut series) = (file_names(&dir)?, BTreeMap::<_, Files>::new());
        let unfinished = names.iter().filter(|it| it.ends_with(".tmp"));
        let mut leftovers = Vec::from_iter(unfinished.map(|it| dir.join(it)));
        for (id, span, path) in list(&dir, &names, DIRECTORY, &mut leftovers) {
            match Directory::load(Run::load(path.clone(), span, &shared)?)? {
                Some(it) => series
                    .entry(id)
                    .or_insert_with(|| Files::new(&shared))
                    .directories
                    .push(Arc::new(it)),
                None => leftovers.push(path),
            }
        }
        for (id, span, path) in list(&dir, &names, RUN, &mut leftovers) {
            let files = series.entry(id).or_insert_with(|| Files::new(&shared));
            // A rewrite changes the size. If that is as listed, the file need not be opened.
            let listed = files
                .directories_in(span)
                .iter()
                .find_map(|it| it.listed_at(span.upto));
            let run = match listed.filter(|it| {
                it.span == span && path.metadata().is_ok_and(|file| file.len() == it.bytes)
            }) {
                Some(summary) => Run::new(path, *summary, &shared),
                None => Run::load(path, span, &shared)?,
            };
            files.runs.push(Arc::new(run));
        }
        let series = series.into_iter().map(|(id, files)| {
            let mut files = Arc::new(files);
            files.edit(|_| ());
            (id, files)
        });
        Ok((
            Self {
                dir,
                series: series.collect(),
                shared,
                names,
            },
            leftovers,
        ))
    }

    /// Whether the directory is known not to exist.
    pub fn is_missing(&self) -> bool {
        self.names.is_empty() && matches!(self.dir.try_exists(), Ok(false))
    }

    /// Whether the directory has no file.
    pub const fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Whether it has messages, but no record of any erasure that it has completed or made up for.
    pub fn has_runs_without_mark(&self) -> bool {
        let mut runs = self.series.values().flat_map(|it| &it.runs);
        runs.any(|it| it.summary.messages > 0)
            && [ERASED, DISCARDED]
                .iter()
                .all(|it| Watermark::find(it, &self.names).get().recent == 0)
    }

    /// The store, without erased entries. `current` returns a test for whether an entry is erased, by the erasures that are known when it
    /// is called. Every [view](Series::view) and every write of a run begins with that call.
    pub fn filtered_by<F, V>(self, current: impl Fn() -> F + Send + Sync + 'static) -> Store
    where
        F: Fn(&Entry<'_>) -> V + Send + Sync + 'static,
        V: Into<Verdict>,
    {
        let Self {
            dir,
            series: files,
            shared,
            names,
        } = self;
        let filter: FilterSource = Arc::new(move || {
            let judge = current();
            Arc::new(move |entry| judge(entry).into())
        });
        let expiry_of = Arc::default();
        let series = |(id, files)| (id, Series::new(id, &dir, files, &filter, &expiry_of));
        Store {
            series: Mutex::new(files.into_iter().map(series).collect()),
            dir,
            shared,
            filter,
            expiry_of,
            erased: Watermark::find(ERASED, &names),
            discarded: Watermark::find(DISCARDED, &names),
        }
    }
}

impl Store {
    /// The positions up to which the replica has completed erasures; 0 if it has completed none.
    pub fn erased(&self) -> Erased {
        let Erased { recent, old } = self.erased.get();
        Erased {
            recent,
            old: old.max(self.discarded.get().old).min(recent),
        }
    }

    /// The free space of its file system; 0 if that is unknown.
    pub fn free_bytes(&self) -> u64 {
        let space = self
            .dir
            .ancestors()
            .find_map(|it| rustix::fs::statvfs(it).ok());
        space.map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize))
    }

    /// The cache that it shares with the node's other stores.
    pub fn cache(&self) -> &Cache {
        &self.shared.cache
    }

    /// Raises [`erased`](Self::erased), durably.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn set_erased(&self, erased: Erased) -> Result<(), Error> {
        self.erased.raise(&self.dir, erased)
    }

    /// Writes the watermarks of erasures again if another program has deleted them. Returns their number.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn save_deleted_watermarks(&self) -> Result<usize, Error> {
        let save = |watermark: &Watermark| watermark.save_deleted(&self.dir).map(usize::from);
        Ok(save(&self.erased)? + save(&self.discarded)?)
    }

    /// Whether these erasures were completed, or the files were [discarded](Self::discard) after them.
    pub fn is_clear_of(&self, erasures: Erased) -> bool {
        let clear = self.erased.get().max(self.discarded.get());
        clear.max(erasures) == clear
    }

    /// Deletes all series because they have missed some of these erasures, and records that durably. What is stored afterwards may
    /// become the only copy, so a restart must not delete it again.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn discard(&self, erasures: Erased) -> Result<(), Error> {
        self.ids().into_iter().try_for_each(|id| self.remove(id))?;
        self.discarded.raise(&self.dir, erasures)
    }

    /// The series with this id, which is empty if it is new.
    pub fn series(&self, id: u64) -> Arc<Series> {
        let new = || {
            Series::new(
                id,
                &self.dir,
                Arc::new(Files::new(&self.shared)),
                &self.filter,
                &self.expiry_of,
            )
        };
        Arc::clone(self.series.lock().entry(id).or_insert_with(new))
    }

    /// Gives each new run a Bloom filter of its topics and its earliest expiry, which release 0.3.0 cannot read.
    pub fn use_fifth_format(&self, expiry_of: ExpiryOf) {
        self.expiry_of.get_or_init(|| expiry_of);
    }

    /// The ids of all series.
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

/// The series, the span and the path of each file of one kind, ascending and disjoint within each series. Those that a newer one has replaced
/// are added to `leftovers`.
fn list(
    dir: &Path,
    names: &[String],
    suffix: &str,
    leftovers: &mut Vec<PathBuf>,
) -> Vec<(u64, Span, PathBuf)> {
    let parsed = names.iter().filter_map(|name| {
        Run::parse_name(name, suffix).map(|(id, span)| (id, span, dir.join(name)))
    });
    let mut found = Vec::from_iter(parsed);
    // A merged file comes before those that it covers.
    found.sort_by_key(|(id, span, _)| (*id, span.above, Reverse(span.upto)));
    let mut files: Vec<(u64, Span, PathBuf)> = Vec::new();
    for (id, span, path) in found {
        match files.last() {
            Some((last_id, last, _)) if *last_id == id && span.above < last.upto => {
                leftovers.push(path)
            }
            _ => files.push((id, span, path)),
        }
    }
    files
}

pub(crate) fn file_names(dir: &Path) -> Result<Vec<String>, Error> {
    let listed = std::fs::read_dir(dir).and_then(|files| {
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(Error::io(dir)),
    }
}
