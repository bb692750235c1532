//! Opens the files of a backup: its own, and the parts that hold its history if it was taken by partition.

use std::io::{ErrorKind, Read};

use magpie_state::PartitionId;

use crate::{Error, Header, Name, Reader, Repository};

/// Reads a file of a [`Repository`].
pub type FileReader = Reader<Box<dyn Read + Send>>;

/// Opens a backup that this release can interpret.
///
/// # Errors
/// It is missing, unreadable, too new, or a part.
pub fn open_file(repository: &dyn Repository, name: &str) -> Result<FileReader, Error> {
    let reader = Reader::open(repository.open(name).map_err(Error::Open)?)?;
    reader.check_data_format()?;
    reader
        .header()
        .part
        .map_or(Ok(()), |it| Err(Error::IsPart(it)))?;
    Ok(reader)
}

/// Opens a part of the backup that has this name and header, and ends at the log index `index` in that partition. Also returns the name of
/// the file that the result is about.
pub fn open_part(
    repository: &dyn Repository,
    (backup, header): (&str, &Header),
    partition: PartitionId,
    index: u64,
) -> (String, Result<FileReader, Error>) {
    let Some(name) = Name::parse(backup) else {
        return (backup.to_owned(), Err(Error::Unnamed));
    };
    let (mut file, twin) = (name.part(partition), name.twin().part(partition));
    let mut input = repository.open(&file);
    // The operator may have decrypted or encrypted only some of the files.
    if input
        .as_ref()
        .is_err_and(|it| it.kind() == ErrorKind::NotFound)
    {
        match repository.open(&twin) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => (file, input) = (twin, other),
        }
    }
    let open = || {
        let mut reader = Reader::open(input.map_err(Error::Open)?)?;
        let own = reader.header();
        let is_of_backup = (own.cluster, own.started_ms, own.part)
            == (header.cluster, header.started_ms, Some(partition));
        match is_of_backup && reader.next_section()?.is_some_and(|it| it.index == index) {
            true => Ok(reader),
            false => Err(Error::WrongPart(backup.to_owned())),
        }
    };
    (file, open())
}
