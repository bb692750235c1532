//! A backup with its chain as a source. Each file is read twice: once to verify it for the plan, and once for its contents.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use magpie_backup::{
    Chain, FileReader, Group, Header, Link, Name, Parts, Piece, Reader, Repository, Section,
    open_file, open_part,
};
use magpie_history::Entry;
use magpie_raft::StoredRow;
use magpie_state::control::ControlState;
use magpie_state::partition::PartitionState;
use magpie_state::{PartitionId, Position, Row, StateMachine as _};
use tempfile::TempPath;

use crate::erasures::LaterErasures;
use crate::memory::Gauge;
use crate::{ErasureList, Error, MemoryNeed};

/// The backup to restore.
pub enum BackupSource {
    /// A file that can be read repeatedly. The rest of its chain, and any newer backups, are in the same repository.
    Stored(Box<dyn Repository>, String),
    /// A full backup that can be read once, and its name for messages.
    Stream(Box<dyn Read + Send>, PathBuf),
}

/// A backup whose checksums are verified, as are those of its chain.
pub(crate) struct BackupFile {
    pub(crate) path: PathBuf,
    pub(crate) header: Header,
    repository: Box<dyn Repository>,
    /// Newest first.
    links: Vec<Link>,
    /// The second reading, which only moves forward: through the newest link, and then through the pieces of the older ones.
    reader: FileReader,
    /// The link that `reader` is in, the number of its parts that were opened, and the name of the file.
    reading: usize,
    parts_opened: usize,
    file: String,
    /// For each link and partition, the newest erasure that its record has dropped.
    unrecorded: Vec<Vec<Position>>,
    /// The memory of each partition that has rows.
    pub(crate) memory: BTreeMap<PartitionId, MemoryNeed>,
}

impl BackupFile {
    /// Verifies a backup, and returns it with its erasures. A stream is first copied to a temporary file in `scratch`.
    pub(crate) fn open(
        source: BackupSource,
        scratch: &Path,
        parts: Parts,
    ) -> Result<(Self, ErasureList), Error> {
        let (repository, name): (Box<dyn Repository>, _) = match source {
            BackupSource::Stored(repository, name) => (repository, name),
            BackupSource::Stream(stream, path) => {
                let copy = copy_of(stream, scratch).map_err(Error::io(&path))?;
                let name = path.display().to_string();
                (Box::new(Copied(copy)), name)
            }
        };
        let (path, mut erasures, mut unrecorded) =
            (repository.path(&name), None::<ErasureList>, Vec::new());
        let mut memory = BTreeMap::new();
        let mut measured = PartitionId(0);
        let mut gauge = Gauge::default();
        let chain = Chain::verify(&*repository, &name, parts, &mut |reader| {
            if reader.header().part.is_some() {
                return Ok(());
            }
            // The newest link has all rows.
            let is_newest = erasures.is_none();
            let measure = |partition: PartitionId, key: &[u8], value: &[u8]| {
                if !is_newest {
                    return;
                }
                if partition != measured {
                    memory.insert(measured, std::mem::take(&mut gauge).need());
                    measured = partition;
                }
                gauge.row(key, value);
                if PartitionState::message_of_row(key).is_some() {
                    gauge.record(value);
                }
            };
            let mut list = ErasureList::of_backup(path.clone(), reader, measure)?;
            unrecorded.push(list.unrecorded.clone());
            match (&mut erasures, &reader.header().base) {
                (None, _) => erasures = Some(list),
                // The record need only reach back to the base. So the older links have the erasures that apply to the links before them.
                (Some(newest), Some(base)) => {
                    list.keep_needed(&newest.unrecorded, &base.indexes, false);
                    newest.erasures.append(&mut list.erasures);
                }
                (Some(_), None) => {}
            }
            Ok(())
        });
        let links = chain.map_err(Error::Chain)?.links;
        memory.insert(measured, gauge.need());
        let this = Self {
            reader: read(&*repository, &name)?,
            reading: 0,
            parts_opened: 0,
            file: name,
            unrecorded,
            memory,
            header: links[0].header.clone(),
            path,
            repository,
            links,
        };
        Ok((this, erasures.expect("the newest link was visited")))
    }

    /// The erasures in the later backups beside this one: of this cluster, and of each that descends from it and has replaced it. It reads
    /// each cluster's from the newest back, until a record reaches this backup.
    pub(crate) fn later_erasures(&self, has_newer_sources: bool) -> LaterErasures {
        let mut found = LaterErasures::default();
        let later = self.repository.later().unwrap_or_else(|error| {
            found.failure = Some(Error::io(self.repository.path(""))(error));
            Vec::new()
        });
        let indexes = self.links[0].manifest.indexes();
        for names in later {
            let mut lists: Vec<ErasureList> = Vec::new();
            let is_enough = |lists: &[ErasureList]| lists.last().map(|it| it.reaches(&indexes));
            for name in names {
                match self.erasures_in(&name.to_string()) {
                    Ok(None) => break,
                    Ok(Some(mut list)) => {
                        if let Some(newer) = lists.last() {
                            found.has_hole |= !newer.reaches(&list.indexes);
                            list.keep_needed(&newer.unrecorded, &indexes, has_newer_sources);
                        }
                        lists.push(list);
                    }
                    Err(error) => found.failure = found.failure.or(Some(error)),
                }
                if is_enough(&lists) == Some(true) {
                    break;
                }
            }
            found.has_hole |= is_enough(&lists) == Some(false);
            found.lists.append(&mut lists);
        }
        found
    }

    /// Returns `None` if the backup is of a cluster that does not descend from this one, such as another restore of the same ancestor.
    fn erasures_in(&self, name: &str) -> Result<Option<ErasureList>, Error> {
        let (path, own) = (self.repository.path(name), self.header.cluster);
        let mut reader = read(&*self.repository, name)?;
        let mut list = || {
            reader.next_section()?;
            if reader.header().cluster != own
                && !reader.load::<ControlState>()?.replaced().contains(&own)
            {
                return Ok(None);
            }
            ErasureList::of_backup(path.clone(), &mut reader, |_, _, _| ()).map(Some)
        };
        list().map_err(|error| invalid(&path, error))
    }

    /// The backups of the chain whose parts are not all there.
    pub(crate) fn incomplete(&self) -> Vec<PathBuf> {
        let links = self.links.iter();
        links
            .filter(|it| it.header.per_partition && self.repository.lacks_parts(&it.name))
            .map(|it| self.repository.path(&it.name))
            .collect()
    }

    /// The number of files in the chain.
    pub(crate) const fn files(&self) -> usize {
        self.links.len()
    }

    /// Whether the erasures that apply to the current link's history are known, given all of them after the position `known_after`.
    pub(crate) fn are_erasures_known(&self, partition: PartitionId, known_after: Position) -> bool {
        let (at, mut known_after) = (usize::from(partition.0), known_after.index());
        for (link, unrecorded) in self
            .links
            .iter()
            .zip(&self.unrecorded)
            .take(self.reading + 1)
        {
            if link.manifest.sections[at + 1].section.index < known_after {
                return false;
            }
            known_after = known_after.min(unrecorded[at].index());
        }
        true
    }

    /// A group's section in the file that is being read.
    pub(crate) fn section(&self, group: Group) -> Option<Section> {
        let sections = self.links[self.reading].manifest.sections.iter();
        sections.map(|it| it.section).find(|it| it.group == group)
    }

    /// Loads the control group. Call it before [`partition`](Self::partition).
    pub(crate) fn control(&mut self) -> Result<ControlState, Error> {
        self.skip_to(Group::Control)?;
        let loaded = self.reader.load();
        loaded.map_err(|error| invalid(&self.path, error))
    }

    /// Loads a partition after all earlier ones, and passes each of its message rows to `message`.
    pub(crate) fn partition(
        &mut self,
        group: Group,
        message: &mut dyn FnMut(StoredRow) -> Result<(), Error>,
    ) -> Result<PartitionState, Error> {
        self.skip_to(group)?;
        let invalid = |error| invalid(&self.path, error);
        PartitionState::load_with(|state| {
            while let Some((key, value)) = self.reader.next_row().map_err(invalid)? {
                if PartitionState::message_of_row(&key).is_some() {
                    message((key.clone(), value.clone()))?;
                }
                let value = Some(value.to_vec().into());
                state
                    .load(Row { key, value })
                    .map_err(|error| Error::Replica {
                        path: self.path.clone(),
                        group,
                        error: io::Error::other(error),
                    })?;
            }
            Ok(())
        })
    }

    /// Begins the next piece of history, after all partitions.
    pub(crate) fn next_piece(&mut self) -> Result<Option<Piece>, Error> {
        loop {
            match self
                .reader
                .next_piece()
                .map_err(|error| self.invalid(error))?
            {
                // The newest file has what an older one says about dropped and lost ranges.
                Some(piece)
                    if self.reading > 0 && piece.dropped_ms.or(piece.lost_until_ms).is_some() => {}
                None if let Some(partition) = self.links[self.reading]
                    .header
                    .parts()
                    .nth(self.parts_opened) =>
                {
                    let Link {
                        name,
                        header,
                        manifest,
                        ..
                    } = &self.links[self.reading];
                    let (file, reader) = open_part(
                        &*self.repository,
                        (name, header),
                        partition,
                        manifest.indexes()[self.parts_opened],
                    );
                    (self.file, self.parts_opened) = (file, self.parts_opened + 1);
                    self.reader = reader.map_err(|error| self.invalid(error))?;
                }
                None if self.reading + 1 < self.links.len() => {
                    (self.reading, self.parts_opened) = (self.reading + 1, 0);
                    self.file.clone_from(&self.links[self.reading].name);
                    self.reader = read(&*self.repository, &self.file)?;
                }
                piece => {
                    magpie_failpoint::case!(
                        "history is restored from an earlier backup",
                        piece.is_some() && self.reading > 0
                    );
                    return Ok(piece);
                }
            }
        }
    }

    fn invalid(&self, error: magpie_backup::Error) -> Error {
        invalid(&self.repository.path(&self.file), error)
    }

    /// Passes the entries of the current piece to `each`.
    pub(crate) fn for_each_entry(
        &mut self,
        mut each: impl FnMut(&Entry<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        loop {
            match self
                .reader
                .next_entries(|entries| entries.iter().try_for_each(&mut each))
            {
                Ok(Some(result)) => result?,
                Ok(None) => return Ok(()),
                Err(error) => return Err(self.invalid(error)),
            }
        }
    }

    fn skip_to(&mut self, group: Group) -> Result<(), Error> {
        loop {
            match self.reader.next_section() {
                Ok(Some(section)) if section.group == group => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => {
                    let changed = io::Error::other("the file has changed during the restore");
                    return Err(Error::io(&self.path)(changed));
                }
                Err(error) => return Err(invalid(&self.path, error)),
            }
        }
    }
}

fn invalid(path: &Path, error: magpie_backup::Error) -> Error {
    let path = path.to_owned();
    Error::Backup { path, error }
}

fn read(repository: &dyn Repository, name: &str) -> Result<FileReader, Error> {
    open_file(repository, name).map_err(|error| invalid(&repository.path(name), error))
}

fn copy_of(mut stream: impl Read, scratch: &Path) -> io::Result<TempPath> {
    let (mut copy, path) = tempfile::NamedTempFile::new_in(scratch)?.into_parts();
    // Reading the header first refuses an endless stream of something else before it fills the disk.
    if Reader::open(Tee(&mut stream, &copy)).is_ok() {
        io::copy(&mut stream, &mut copy)?;
    }
    Ok(path)
}

/// The copy of a stream, which has nothing beside it.
struct Copied(TempPath);

impl Repository for Copied {
    fn list(&self) -> io::Result<Vec<Name>> {
        Ok(Vec::new())
    }

    fn open(&self, _: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(BufReader::new(File::open(&self.0)?)))
    }

    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }
}

/// Writes what it reads to a file.
struct Tee<'a>(&'a mut dyn Read, &'a File);

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        io::Write::write_all(&mut self.1, &buffer[..read])?;
        Ok(read)
    }
}
