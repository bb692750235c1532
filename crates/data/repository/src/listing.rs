//! The names and sizes of the files in a location. A name says nothing about the cluster, and its time may come from a wrong clock.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use jiff::{SignedDuration, Timestamp};
use magpie_backup::Name;
use magpie_state::PartitionId;

use crate::Location;
use crate::sidecar::{SUFFIX, sidecar_of};

/// How far a time may be ahead of this machine's clock without being taken for a mistake.
const AHEAD_MAX: SignedDuration = SignedDuration::from_mins(1);

/// The files of a location at one moment.
pub struct Listing<'a> {
    pub(crate) location: &'a Location,
    sizes: BTreeMap<String, u64>,
    /// A backup of which only the sidecar is left is among them, so that its loss is noticed.
    backups: Vec<Name>,
    /// The files of the parts, by the unencrypted name of their backup.
    parts: BTreeMap<Name, Vec<String>>,
}

impl<'a> Listing<'a> {
    /// Lists a location.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn of(location: &'a Location) -> io::Result<Self> {
        let sizes = location.list()?;
        let mut backups = BTreeSet::from_iter(sizes.keys().filter_map(|it| Name::parse(it)));
        for name in sizes
            .keys()
            .filter_map(|it| Name::parse(it.strip_suffix(SUFFIX)?))
        {
            // Unless the operator has decrypted or encrypted it.
            if !backups.contains(&name.twin()) {
                backups.insert(name);
            }
        }
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for file in sizes.keys() {
            if let Some((name, _)) = Name::parse_part(file) {
                parts.entry(plain(name)).or_default().push(file.clone());
            }
        }
        Ok(Self {
            location,
            parts,
            sizes,
            backups: backups.into_iter().collect(),
        })
    }

    /// The backups, in the order of their names.
    pub fn backups(&self) -> &[Name] {
        &self.backups
    }

    /// The backups of which there are only parts. A job is writing them, or was killed.
    pub fn unfinished(&self) -> Vec<Name> {
        let is_known = |name: &Name| {
            [*name, name.twin()]
                .iter()
                .any(|it| self.backups.binary_search(it).is_ok())
        };
        self.parts
            .keys()
            .copied()
            .filter(|it| !is_known(it))
            .collect()
    }

    /// The size of a part, and whether it is encrypted as its backup is; `None` if it is missing.
    pub(crate) fn part_size(&self, name: Name, partition: PartitionId) -> Option<(u64, bool)> {
        let size = |of: Name| Some((self.size(&of.part(partition))?, of == name));
        size(name).or_else(|| size(name.twin()))
    }

    /// Whether the file of a backup is there, encrypted or not.
    pub fn has(&self, name: Name) -> bool {
        [name, name.twin()]
            .iter()
            .any(|it| self.size(&it.to_string()).is_some())
    }

    /// Whether any backup has a sidecar.
    pub fn has_sidecars(&self) -> bool {
        (self.backups.iter()).any(|it| self.size(&sidecar_of(*it)).is_some())
    }

    /// The time in the name of a new backup: the first second from `now` on that no name has.
    pub fn next_time(&self, now: Timestamp) -> Timestamp {
        let skip = |time: Timestamp, it: &Name| match it.time == time {
            true => time + SignedDuration::from_secs(1),
            false => time,
        };
        BTreeSet::from_iter(self.backups.iter().chain(self.parts.keys()))
            .into_iter()
            .fold(now, skip)
    }

    /// Removes a backup with its parts, and then its sidecar. In the other order, an interruption would leave a file that nothing identifies.
    ///
    /// # Errors
    /// A file cannot be removed. The message names it.
    pub fn remove(&self, name: Name) -> io::Result<()> {
        let mut files = vec![name.to_string()];
        if self.size(&name.twin().to_string()).is_none() {
            files.extend(self.parts.get(&plain(name)).into_iter().flatten().cloned());
            files.push(sidecar_of(name.twin()));
        }
        files.push(sidecar_of(name));
        for file in files.iter().filter(|it| self.size(it).is_some()) {
            match self.location.remove(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let path = self.location.path(file);
                    return Err(io::Error::other(format!("{}: {error}", path.display())));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The size of a file; `None` if it is missing.
    pub fn size(&self, file: &str) -> Option<u64> {
        self.sizes.get(file).copied()
    }
}

const fn plain(name: Name) -> Name {
    Name {
        is_encrypted: false,
        ..name
    }
}

/// Whether a time lies in the future, so that the clock that gave it or this machine's is wrong.
pub fn is_misdated(time: Timestamp, now: Timestamp) -> bool {
    time.duration_since(now) > AHEAD_MAX
}
