//! The files of the backup. They get their names only when all are complete and on disk.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use magpie_backup::{Group, Header, Name, Section, Writer, preamble};
use magpie_platform::disk::sync_on_any_volume;
use magpie_state::control::ControlState;
use magpie_state::partition::{HistoryCommand, PartitionCommand, PartitionState};
use magpie_state::{HistoryRules, PartitionId, Row, RowValue, StateMachine as _};

use crate::Error;
use crate::rules::FLOOR;

/// The name of the file that maps the old ids to the new ones.
pub const ID_MAP: &str = "ids.jsonl";

type Stream = BufWriter<Box<dyn Write>>;

/// The directory of the backup. Dropping it removes all that is not committed.
pub(crate) struct Destination {
    directory: PathBuf,
    partial: PathBuf,
    was_missing: bool,
}

pub(crate) struct Output<'a> {
    /// `None` discards all that is written.
    pub(crate) destination: Option<&'a Destination>,
    pub(crate) header: &'a Header,
    /// The rules that are in force for the imported messages.
    pub(crate) first_rules: &'a HistoryRules,
    /// The log index at which all groups end.
    pub(crate) index: u64,
}

impl Destination {
    pub(crate) fn create(directory: &Path) -> Result<Self, Error> {
        if fs::read_dir(directory).is_ok_and(|mut it| it.next().is_some()) {
            return Err(Error::NotEmpty(directory.to_owned()));
        }
        let was_missing = !directory.exists();
        let partial = directory.join("partial");
        // Of two imports at once, one fails here.
        let created = fs::create_dir_all(directory).and_then(|()| fs::create_dir(&partial));
        created.map_err(|error| cannot_write(directory, &error))?;
        Ok(Self {
            directory: directory.to_owned(),
            partial,
            was_missing,
        })
    }

    fn publish(&self, files: impl IntoIterator<Item = String>) -> io::Result<()> {
        for name in files {
            let partial = self.partial.join(&name);
            sync_on_any_volume(&File::open(&partial)?)?;
            fs::rename(partial, self.directory.join(name))?;
        }
        sync_on_any_volume(&File::open(&self.directory)?)
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        // The next import reports a leftover. The second call spares a directory with a backup.
        let _ = fs::remove_dir_all(&self.partial);
        if self.was_missing {
            let _ = fs::remove_dir(&self.directory);
        }
    }
}

impl Output<'_> {
    pub(crate) fn create(&self, name: &str) -> io::Result<Stream> {
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let file: Box<dyn Write> = match self.destination {
            Some(it) => Box::new(options.open(it.partial.join(name))?),
            None => Box::new(io::sink()),
        };
        Ok(BufWriter::with_capacity(256 << 10, file))
    }

    pub(crate) fn begin_backup(&self, control: &ControlState) -> io::Result<Writer<Stream>> {
        let mut backup = self.begin(&self.name().to_string(), self.header, Group::Control)?;
        write_rows(&mut backup, control.rows())?;
        Ok(backup)
    }

    /// Begins a partition's section with all rows but those of memberships.
    pub(crate) fn begin_partition(
        &self,
        backup: &mut Writer<Stream>,
        partition: PartitionId,
        control: &ControlState,
    ) -> io::Result<()> {
        let mut state = PartitionState::default();
        for (index, rules) in [(FLOOR, self.first_rules), (self.index, control.history())] {
            let rules = PartitionCommand::History(HistoryCommand::Rules(rules.clone()));
            state.apply(index, &rules.encode());
        }
        // Push events begin above the trimmed index, so the imported messages cause none.
        let trim = PartitionCommand::Trim {
            upto: self.index,
            keep: Vec::new(),
        };
        state.apply(self.index, &trim.encode());
        backup.section(self.section(Group::Partition(partition)))?;
        write_rows(backup, state.rows())
    }

    pub(crate) fn begin_part(&self, partition: PartitionId) -> io::Result<Writer<Stream>> {
        let header = Header {
            per_partition: false,
            part: Some(partition),
            ..self.header.clone()
        };
        self.begin(
            &self.name().part(partition),
            &header,
            Group::Partition(partition),
        )
    }

    /// Returns the path of the backup's own file, which appears last.
    pub(crate) fn commit(&self) -> io::Result<Option<PathBuf>> {
        let Some(destination) = self.destination else {
            return Ok(None);
        };
        let name = self.name();
        let parts = self.header.parts().map(|it| name.part(it));
        destination.publish(parts.chain([ID_MAP.to_owned()]))?;
        destination.publish([name.to_string()])?;
        Ok(Some(destination.directory.join(name.to_string())))
    }

    /// Adds the directory to an error.
    pub(crate) fn failed(&self, error: io::Error) -> io::Error {
        match self.destination {
            Some(it) => cannot_write(&it.directory, &error),
            None => error,
        }
    }

    fn begin(&self, name: &str, header: &Header, first: Group) -> io::Result<Writer<Stream>> {
        let mut file = self.create(name)?;
        file.write_all(&preamble())?;
        let mut writer = Writer::new(file, header)?;
        writer.section(self.section(first))?;
        Ok(writer)
    }

    const fn section(&self, group: Group) -> Section {
        Section {
            group,
            index: self.index,
            term: 1,
        }
    }

    fn name(&self) -> Name {
        let time = Timestamp::from_second((self.header.started_ms / 1000).cast_signed());
        Name {
            time: time.unwrap_or_default(),
            is_incremental: false,
            is_encrypted: false,
        }
    }
}

pub(crate) fn write_rows(backup: &mut Writer<Stream>, rows: Vec<Row>) -> io::Result<()> {
    for Row { key, value } in rows {
        if let Some(RowValue::Bytes(value)) = value {
            backup.row(&key, &value)?;
        }
    }
    Ok(())
}

fn cannot_write(directory: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot write to {}: {error}", directory.display()))
}
