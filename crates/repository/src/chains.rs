//! The chains in a location. By their names, each is a full backup and the incremental ones up to the next full backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::num::NonZeroUsize;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use magpie_backup::Name;
use magpie_state::ClusterId;

use crate::sidecar::SUFFIX;
use crate::{Location, Sidecar};

/// The files of a location at one moment.
pub struct Listing<'a> {
    location: &'a Location,
    sizes: BTreeMap<String, u64>,
    /// Oldest first. A backup of which only the sidecar is left is among them, so that its loss is noticed.
    backups: Vec<Name>,
}

/// The next backup, as far as it decides whether it can continue a chain.
pub struct Wanted<'a> {
    /// The time of the request.
    pub now: Timestamp,
    /// The age of a full backup at which its chain ends.
    pub full_every: Duration,
    /// As in [`Sidecar`].
    pub recipients: &'a [String],
    /// As in [`Sidecar`].
    pub omits_history: bool,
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
            if !backups.contains(&Name {
                is_encrypted: !name.is_encrypted,
                ..name
            }) {
                backups.insert(name);
            }
        }
        Ok(Self {
            location,
            sizes,
            backups: backups.into_iter().collect(),
        })
    }

    /// The backups, oldest first.
    #[must_use]
    pub fn backups(&self) -> &[Name] {
        &self.backups
    }

    /// Whether any backup has a sidecar.
    #[must_use]
    pub fn has_sidecars(&self) -> bool {
        self.backups
            .iter()
            .any(|it| self.sizes.contains_key(&format!("{it}{SUFFIX}")))
    }

    /// The time in the name of a new backup. It follows the newest one, unless that is further ahead than `ahead_max`.
    #[must_use]
    pub fn next_time(&self, now: Timestamp, ahead_max: SignedDuration) -> Timestamp {
        let after_newest = self
            .backups
            .last()
            .and_then(|it| it.time.checked_add(SignedDuration::from_secs(1)).ok());
        after_newest
            .filter(|it| *it > now && it.duration_since(now) <= ahead_max)
            .unwrap_or(now)
    }

    /// The backup that an incremental one can continue, which is always the newest.
    ///
    /// # Errors
    /// The reason why a full backup is needed.
    pub fn base(&self, wanted: &Wanted<'_>) -> Result<Sidecar, String> {
        let chain = self
            .chains()
            .next_back()
            .ok_or("there is no earlier backup")?;
        let (full, newest) = (chain[0], chain[chain.len() - 1].to_string());
        let sidecar = Sidecar::read(self.location, &newest);
        let sidecar =
            sidecar.map_err(|error| format!("{newest}{SUFFIX} cannot be read: {error}"))?;
        if full.is_incremental
            || chain.len() != sidecar.increments + 1
            || chain
                .iter()
                .any(|it| !self.sizes.contains_key(&it.to_string()))
            || self.sizes.get(&sidecar.name) != Some(&sidecar.bytes)
        {
            return Err(format!("the chain of {newest} is incomplete"));
        }
        // A full backup from the future would never become old.
        if wanted.now.duration_since(full.time).unsigned_abs() >= wanted.full_every {
            return Err(format!("{full} is older than --full-every"));
        }
        if (&sidecar.recipients[..], sidecar.omits_history)
            != (wanted.recipients, wanted.omits_history)
        {
            return Err("--encrypt-to or --no-history has changed".to_owned());
        }
        Ok(sidecar)
    }

    /// Removes the oldest chains, so that `keep` remain. The chain of `newest` stays even if the clock has gone back.
    ///
    /// A chain whose sidecar names a cluster that is unrelated to `cluster` stays too, and does not count: a new, empty cluster must not remove
    /// the backups from which the old one could be restored. Returns the first backup of each.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn prune(
        &self,
        newest: Name,
        cluster: ClusterId,
        keep: NonZeroUsize,
    ) -> io::Result<Vec<Name>> {
        let is_foreign = |chain: &&[Name]| {
            let sidecar = Sidecar::read(self.location, &chain[0].to_string()).ok();
            sidecar
                .and_then(|it| ClusterId::parse(&it.cluster_id))
                .is_some_and(|it| !it.is_related_to(cluster))
        };
        let (foreign, own): (Vec<_>, Vec<_>) = self
            .chains()
            .filter(|it| !it.contains(&newest))
            .partition(is_foreign);
        // From the end of each chain, so that an interruption leaves one that can be restored.
        for name in own
            .iter()
            .rev()
            .skip(keep.get() - 1)
            .flat_map(|it| it.iter().rev())
        {
            for file in [format!("{name}{SUFFIX}"), name.to_string()]
                .iter()
                .filter(|it| self.sizes.contains_key(*it))
            {
                let removed = self.location.remove(file);
                removed.map_err(|error| {
                    io::Error::other(format!("{}: {error}", self.location.path(file).display()))
                })?;
            }
        }
        Ok(foreign.iter().map(|it| it[0]).collect())
    }

    fn chains(&self) -> impl DoubleEndedIterator<Item = &[Name]> {
        self.backups.chunk_by(|_, next| next.is_incremental)
    }
}
