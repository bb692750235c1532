//! Finds and verifies the backups that a restore needs: an incremental one, its base, and so on back to a full one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read};
use std::path::PathBuf;

use crate::{Error, FileReader, Header, Manifest, Name, open_file, open_part};

/// The place where a backup is, with any others of its chain.
pub trait Repository: Send + Sync {
    /// The backups that have dated names, oldest first, except those that are known to be of another cluster.
    ///
    /// # Errors
    /// The place cannot be listed.
    fn list(&self) -> io::Result<Vec<Name>>;

    /// The later backups whose erasures apply to a restore of the chosen one: for its cluster and for each successor, the newest first.
    ///
    /// # Errors
    /// The place cannot be listed.
    fn later(&self) -> io::Result<Vec<Vec<Name>>> {
        Ok(Vec::new())
    }

    /// Opens a file, and decrypts it.
    ///
    /// # Errors
    /// It is missing, unreadable, or encrypted to another key.
    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>>;

    /// The size of a file, for a progress bar; 0 if it is unknown.
    fn size(&self, _name: &str) -> u64 {
        0
    }

    /// Whether the listing shows that a part of this backup is missing or has the wrong size.
    fn lacks_parts(&self, _name: &str) -> bool {
        false
    }

    /// A file's path or URL, for messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// One verified backup.
#[derive(Debug, Clone)]
pub struct Link {
    /// Its name in the repository.
    pub name: String,
    /// Its header.
    pub header: Header,
    /// Its manifest.
    pub manifest: Manifest,
    /// Its size with that of its verified parts, without encryption.
    pub bytes: u64,
}

/// A backup with all those that it continues.
#[derive(Debug)]
pub struct Chain {
    /// Newest first. The last is a full backup.
    pub links: Vec<Link>,
}

/// A backup of a chain is unusable. The message continues a sentence that names the file.
#[derive(Debug)]
pub struct ChainError {
    /// That file.
    pub path: PathBuf,
    /// The cause.
    pub error: Error,
    /// The newest backup before the requested one whose chain is intact, or else after it.
    pub restorable: Option<Name>,
}

/// Whether the parts of backups by partition are read too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parts {
    /// They are verified.
    Verify,
    /// They may be missing.
    Skip,
}

/// Reads as much of a backup or a part as it wants.
type Visit<'a> = &'a mut dyn FnMut(&mut FileReader) -> Result<(), Error>;

/// The links that are verified so far, so that none is read twice.
struct Search<'a> {
    repository: &'a dyn Repository,
    parts: Parts,
    intact: BTreeMap<String, Link>,
    damaged: BTreeSet<String>,
}

impl Chain {
    /// Verifies the backup `name` and those that it continues, and passes each to `visit`, the newest first.
    ///
    /// # Errors
    /// The newest of them that is missing, damaged or unreadable.
    pub fn verify(
        repository: &dyn Repository,
        name: &str,
        parts: Parts,
        visit: Visit<'_>,
    ) -> Result<Self, Box<ChainError>> {
        let mut search = Search {
            repository,
            parts,
            intact: BTreeMap::new(),
            damaged: BTreeSet::new(),
        };
        search.chain(name, visit).map_err(|(broken, error)| {
            // It may be intact, but stand in the place of another backup.
            search.intact.remove(&broken);
            search.damaged.insert(broken.clone());
            Box::new(ChainError {
                path: repository.path(&broken),
                restorable: Name::parse(name)
                    .filter(|_| error.is_damage())
                    .and_then(|it| search.intact_beside(it)),
                error,
            })
        })
    }
}

impl Search<'_> {
    fn chain(&mut self, name: &str, visit: Visit<'_>) -> Result<Chain, (String, Error)> {
        let mut links = vec![self.link(name, visit)?];
        let mut listed = None;
        while let Some(Link {
            name: later,
            header,
            ..
        }) = links.last()
            && let Some(base) = &header.base
        {
            let names = match &listed {
                Some(names) => names,
                None => listed.insert(
                    self.repository
                        .list()
                        .map_err(|error| (base.name.clone(), Error::Open(error)))?,
                ),
            };
            // The operator may have decrypted or encrypted the file since.
            let mut wanted = Name::parse(&base.name)
                .into_iter()
                .flat_map(|it| [it, it.twin()]);
            let found = wanted.find(|it| names.contains(it));
            let name = found
                .ok_or_else(|| (base.name.clone(), Error::MissingBase(later.clone())))?
                .to_string();
            let link = self.link(&name, visit)?;
            let is_base = (link.header.cluster, link.header.omits_history)
                == (header.cluster, header.omits_history)
                && link.manifest.indexes() == base.indexes;
            if !is_base || links.iter().any(|it| it.name == name) {
                return Err((name, Error::WrongBase(later.clone())));
            }
            links.push(link);
        }
        Ok(Chain { links })
    }

    fn link(&mut self, name: &str, visit: Visit<'_>) -> Result<Link, (String, Error)> {
        if let Some(link) = self.intact.get(name) {
            return Ok(link.clone());
        }
        // It stays in the set unless it is read to its end. The caller has the real error from the first attempt.
        if !self.damaged.insert(name.to_owned()) {
            return Err((name.to_owned(), Error::NotABackup));
        }
        let mut read = |reader: Result<FileReader, Error>| {
            let mut reader = reader?;
            visit(&mut reader)?;
            Ok((reader.finish()?, reader))
        };
        let (manifest, reader) =
            read(open_file(self.repository, name)).map_err(|error| (name.to_owned(), error))?;
        let (header, mut bytes) = (reader.header().clone(), reader.offset());
        for (partition, index) in header
            .parts()
            .zip(manifest.indexes())
            .filter(|_| self.parts == Parts::Verify)
        {
            let (part, reader) = open_part(self.repository, (name, &header), partition, index);
            bytes += read(reader).map_err(|error| (part, error))?.1.offset();
        }
        let link = Link {
            name: name.to_owned(),
            header,
            manifest,
            bytes,
        };
        self.damaged.remove(name);
        self.intact.insert(link.name.clone(), link.clone());
        Ok(link)
    }

    fn intact_beside(&mut self, requested: Name) -> Option<Name> {
        let mut names = self.repository.list().ok()?;
        let at = names.iter().position(|it| *it == requested);
        let at = at.unwrap_or_else(|| names.iter().take_while(|it| **it < requested).count());
        names.rotate_left(at);
        for name in names.into_iter().rev() {
            match self.chain(&name.to_string(), &mut |_| Ok(())) {
                Ok(_) => return Some(name),
                Err((_, error)) if error.is_damage() => {}
                Err(_) => return None,
            }
        }
        None
    }
}

impl fmt::Display for ChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)?;
        let file = self
            .path
            .file_name()
            .and_then(|it| Name::parse_part(it.to_str()?));
        if let Some((_, partition)) = file.filter(|_| self.error.is_damage()) {
            write!(
                f,
                ". It has only history of partition {partition}: `magpie restore --state-only` and `magpie ctl restore-history` restore everything else"
            )?;
        }
        match self.restorable {
            Some(name) => write!(
                f,
                ". The newest backup that can be restored is {name}: name that file, or its directory with --at {}",
                name.time
            ),
            None => Ok(()),
        }
    }
}

impl std::error::Error for ChainError {}
