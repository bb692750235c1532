//! A backup as a source. It is read twice: once to verify it for the plan, and once for its rows.

use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::path::{Path, PathBuf};

use magpie_backup::{Group, Header, Piece, Reader, Section};
use magpie_history::Entry;
use magpie_raft::StoredRow;
use magpie_state::control::ControlState;
use magpie_state::partition::PartitionState;
use magpie_state::{Row, StateMachine as _};

use crate::Error;

/// A backup whose checksums are verified.
pub(crate) struct BackupFile {
    pub(crate) path: PathBuf,
    pub(crate) header: Header,
    sections: Vec<Section>,
    /// The second reading, which only moves forward.
    reader: Reader<BufReader<File>>,
}

impl BackupFile {
    /// Opens a file, or standard input for `-`. A stream is first copied to a temporary file in `scratch`.
    pub(crate) fn open(path: &Path, scratch: &Path) -> Result<Self, Error> {
        let mut file = seekable(path, scratch).map_err(Error::io(path))?;
        let invalid = |error| invalid(path, error);
        let reader = Reader::open(BufReader::new(&file)).map_err(invalid)?;
        reader.check_data_format().map_err(invalid)?;
        let header = reader.header().clone();
        let manifest = reader.finish().map_err(invalid)?;
        file.rewind().map_err(Error::io(path))?;
        Ok(Self {
            path: path.to_owned(),
            header,
            sections: manifest.sections.iter().map(|it| it.section).collect(),
            reader: Reader::open(BufReader::new(file)).map_err(invalid)?,
        })
    }

    pub(crate) fn section(&self, group: Group) -> Option<Section> {
        self.sections.iter().copied().find(|it| it.group == group)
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
        let mut state = PartitionState::default();
        let invalid = |error| invalid(&self.path, error);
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
        Ok(state)
    }

    /// Begins the next piece of history, after all partitions.
    pub(crate) fn next_piece(&mut self) -> Result<Option<Piece>, Error> {
        let piece = self.reader.next_piece();
        piece.map_err(|error| invalid(&self.path, error))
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
                Err(error) => return Err(invalid(&self.path, error)),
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

fn seekable(path: &Path, scratch: &Path) -> io::Result<File> {
    let mut stream: Box<dyn io::Read> = match path == Path::new("-") {
        true => Box::new(io::stdin()),
        false if path.metadata()?.is_file() => return File::open(path),
        false => Box::new(File::open(path)?),
    };
    // Reading the header first refuses an endless stream of something else before it fills the disk.
    let mut copy = tempfile::tempfile_in(scratch)?;
    let mut tee = Tee(&mut stream, &copy);
    if Reader::open(&mut tee).is_ok() {
        io::copy(&mut stream, &mut copy)?;
    }
    copy.rewind()?;
    Ok(copy)
}

/// Writes what it reads to a file.
struct Tee<'a>(&'a mut dyn io::Read, &'a File);

impl io::Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        io::Write::write_all(&mut self.1, &buffer[..read])?;
        Ok(read)
    }
}
