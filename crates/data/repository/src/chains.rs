//! The chains of a cluster: each is a full backup with those that continue it, as their `base` says. See ADR 36.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroUsize;
use std::time::Duration;

use jiff::Timestamp;
use magpie_backup::Name;
use magpie_state::ClusterId;

use crate::{Catalog, Entry, Sidecar, is_misdated};

/// Backups of one cluster that depend on each other.
pub struct StoredChain<'a> {
    /// Each follows its base. The first is a full backup, unless its base is missing or unidentified.
    pub links: Vec<&'a Entry>,
}

/// The next backup, as far as it decides which chain it can continue.
pub struct Wanted<'a> {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The time of the request.
    pub now: Timestamp,
    /// The age of a full backup at which its chain ends.
    pub full_every: Duration,
    /// As in [`Sidecar`].
    pub recipients: &'a [String],
    /// As in [`Sidecar`].
    pub omits_history: bool,
}

impl Catalog {
    /// The chains of a cluster, oldest first.
    pub fn chains(&self, cluster: ClusterId) -> Vec<StoredChain<'_>> {
        let entries = self.of(cluster);
        let names: BTreeSet<_> = entries.iter().map(|it| it.name).collect();
        let mut continuing = HashMap::<_, Vec<_>>::new();
        for entry in entries {
            let bases = entry.base.into_iter().flat_map(|it| [it, it.twin()]);
            let base = bases.into_iter().find(|it| names.contains(it));
            continuing.entry(base).or_default().push(entry);
        }
        let firsts = continuing.remove(&None).unwrap_or_default();
        let follow = |first| {
            let (mut links, mut next): (Vec<&Entry>, _) = (vec![first], 0);
            while let Some(link) = links.get(next) {
                links.extend(continuing.remove(&Some(link.name)).unwrap_or_default());
                next += 1;
            }
            StoredChain { links }
        };
        firsts.into_iter().map(follow).collect()
    }

    /// The backup that an incremental one continues: the cluster's newest one with the same keys and the same choice of history. Time decides,
    /// because a backup from before a rollback has higher log indexes.
    ///
    /// # Errors
    /// The reason why a full backup is needed.
    pub fn base(&self, wanted: &Wanted<'_>) -> Result<Sidecar, String> {
        let own = self.of(wanted.cluster);
        let same_job = own.iter().filter_map(|entry| {
            let sidecar = entry.sidecar.as_ref()?;
            (sidecar.recipients == wanted.recipients
                && sidecar.omits_history == wanted.omits_history)
                .then_some((entry, sidecar))
        });
        let Some((newest, sidecar)) = same_job.max_by_key(|it| it.0.recency()) else {
            return Err(match (own.last(), self.unidentified().last()) {
                (
                    Some(Entry {
                        sidecar: None,
                        name,
                        ..
                    }),
                    _,
                ) => {
                    format!("{name} has no usable {name}.json")
                }
                (Some(_), _) => "--encrypt-to or --no-history has changed".to_owned(),
                (None, Some(unknown)) => unknown.why.clone(),
                (None, None) if self.entries().next().is_some() => {
                    "the earlier ones are of another cluster, or from before a restore".to_owned()
                }
                (None, None) => "there is no earlier backup".to_owned(),
            });
        };
        let chains = self.chains(newest.cluster);
        let chain = chains.iter().find(|it| it.has(newest.name));
        let Some(chain) = chain.filter(|it| it.is_complete()) else {
            return Err(format!("the chain of {} is incomplete", newest.name));
        };
        let full = chain.links[0].name;
        // Such a chain would not become old in time.
        if is_misdated(full.time, wanted.now) {
            return Err(format!("{full} is dated after this machine's clock"));
        }
        if wanted.now.duration_since(full.time).unsigned_abs() >= wanted.full_every {
            return Err(format!("{full} is older than --full-every"));
        }
        Ok(Sidecar {
            name: newest.name.to_string(),
            ..sidecar.clone()
        })
    }

    /// The chains of `cluster` after whose end `keep` complete chains of that cluster have begun, which have history if they have. The chain of
    /// `written` is never among them, and neither is one that an unidentified backup may continue.
    pub fn obsolete(
        &self,
        cluster: ClusterId,
        keep: NonZeroUsize,
        written: Name,
    ) -> Vec<StoredChain<'_>> {
        let newest = self.of(cluster).iter().find(|it| it.name == written);
        let mut chains = self.chains(cluster);
        let complete = chains.iter().filter(|it| it.is_complete());
        // A backup that is ahead of the newest one may be from before a rollback.
        let fulls = complete
            .map(|it| it.links[0])
            .filter(|it| newest.is_some_and(|newest| !it.is_ahead_of(newest)));
        let fulls = Vec::from_iter(fulls);
        chains.retain(|chain| {
            let replacing = fulls.iter().filter(|full| {
                chain.links.iter().all(|it| {
                    it.precedes(full)
                        && it.name != full.name.twin()
                        && (it.omits_history || !full.omits_history)
                })
            });
            // A decrypted copy beside a backup does not count twice.
            let replacing = BTreeSet::from_iter(replacing.map(|it| (it.started_ms, &it.indexes)));
            let first = chain.links[0].name;
            replacing.len() >= keep.get()
                && !chain.has(written)
                && !self.unidentified().iter().any(|it| it.may_continue(first))
        });
        chains
    }
}

impl StoredChain<'_> {
    /// Whether it begins with a full backup, and all its files are known to be complete.
    pub fn is_complete(&self) -> bool {
        let first = self.links[0];
        first.base.is_none()
            && !first.name.is_incremental
            && self.links.iter().all(|it| it.is_complete)
    }

    /// Whether a backup is one of its links.
    pub fn has(&self, name: Name) -> bool {
        self.links.iter().any(|it| it.name == name)
    }

    /// Its links that are among `names` or continue one of them, newest first.
    pub fn depending_on(&self, names: &[Name]) -> Vec<Name> {
        let (mut gone, mut found) = (BTreeSet::from_iter(names.iter().copied()), Vec::new());
        for link in &self.links {
            // The base may have been decrypted or encrypted since.
            let base = link
                .base
                .map(|it| if self.has(it.twin()) { it.twin() } else { it });
            if gone.contains(&link.name) || base.is_some_and(|it| gone.contains(&it)) {
                gone.insert(link.name);
                found.push(link.name);
            }
        }
        found.reverse();
        found
    }

    /// The order in which to remove it, so that an interruption leaves a chain that can be restored.
    pub fn newest_first(&self) -> impl Iterator<Item = Name> {
        self.links.iter().rev().map(|it| it.name)
    }
}
