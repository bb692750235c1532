//! Follows a chain by the headers of its backups, without reading their history.

use std::path::PathBuf;

use magpie_backup::{Error, Group, Header, Name, Repository, open_file};
use magpie_history::Span;
use magpie_state::{PartitionId, Position};

/// One backup of a chain.
pub(super) struct Link {
    pub(super) name: String,
    pub(super) header: Header,
    /// For each partition, the log index at which it ends.
    pub(super) indexes: Vec<u64>,
}

impl Link {
    /// Reads the header, and the rows up to the last partition.
    pub(super) fn read(repository: &dyn Repository, name: &str) -> Result<Self, Error> {
        let (mut reader, mut indexes) = (open_file(repository, name)?, Vec::new());
        while indexes.len() < usize::from(reader.header().partitions)
            && let Some(section) = reader.next_section()?
        {
            indexes.extend((section.group != Group::Control).then_some(section.index));
        }
        Ok(Self {
            name: name.to_owned(),
            header: reader.header().clone(),
            indexes,
        })
    }

    /// The backup that it continues. A part shows whether its own indexes are these, so for a backup by partition the header is enough.
    pub(super) fn base(
        &self,
        repository: &dyn Repository,
    ) -> Option<Result<Self, (PathBuf, Error)>> {
        let base = self.header.base.as_ref()?;
        let read = |name: &str| {
            let header = open_file(repository, name)?.header().clone();
            let link = match header.per_partition {
                true => Self {
                    name: name.to_owned(),
                    header,
                    indexes: base.indexes.clone(),
                },
                false => Self::read(repository, name)?,
            };
            let is_base = (link.header.cluster, link.header.partitions)
                == (self.header.cluster, self.header.partitions)
                && link.indexes == base.indexes
                && link.indexes.len() == self.indexes.len()
                && link
                    .header
                    .base
                    .as_ref()
                    .is_none_or(|it| it.indexes.len() == link.indexes.len());
            is_base
                .then_some(link)
                .ok_or_else(|| Error::WrongBase(self.name.clone()))
        };
        // The operator may have decrypted or encrypted the file since.
        let twin = Name::parse(&base.name).map(|it| it.twin().to_string());
        let link =
            read(&base.name).or_else(|error| twin.and_then(|it| read(&it).ok()).ok_or(error));
        Some(link.map_err(|error| (repository.path(&base.name), error)))
    }

    /// The positions of a partition whose history it has.
    pub(super) fn span(&self, PartitionId(partition): PartitionId) -> Span {
        let end = |indexes: &[u64]| {
            indexes
                .get(usize::from(partition))
                .map_or(0, |it| Position::end_of(*it).0)
        };
        Span {
            above: self.header.base.as_ref().map_or(0, |it| end(&it.indexes)),
            upto: end(&self.indexes),
        }
    }
}
