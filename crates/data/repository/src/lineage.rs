//! Tells a cluster's successors from its copies, in a location that has the backups of several clusters. See ADR 36.
//!
//! A restore makes a related cluster. If the old one took no backup afterwards, the new one has *succeeded* it. Otherwise the two ran side by
//! side, as after a rehearsal, and only the operator knows which one counts.

use std::cmp::Reverse;

use jiff::Timestamp;
use magpie_backup::{Name, restored_at_ms};
use magpie_state::ClusterId;

use crate::{Catalog, Entry};

/// The tolerance for correct clocks, and for the whole seconds of names.
const CLOCKS_DIFFER_MS: u64 = 2000;

/// Why no backup can be chosen.
#[derive(Debug, PartialEq, Eq)]
pub enum NoChoice {
    /// No identified backup fits.
    None,
    /// There are backups of unrelated clusters, or of clusters that ran side by side. The operator must name one of these.
    Ambiguous(Vec<ClusterId>),
    /// The first of these is the newest by its log indexes, and the second by its time. See [`Catalog::disorder`].
    Disordered([Name; 2]),
}

impl Catalog {
    /// The clusters that have backups, in the order in which restores have made them.
    pub fn clusters(&self) -> Vec<ClusterId> {
        let mut clusters = Vec::from_iter(self.clusters.keys().copied());
        clusters.sort_by_cached_key(|it| self.began_ms(*it));
        clusters
    }

    /// The newest backup that was requested up to `at`, of `cluster` or else of the only cluster that can be meant.
    ///
    /// # Errors
    /// See [`NoChoice`].
    pub fn choose<'a>(
        &'a self,
        cluster: Option<ClusterId>,
        at: Option<Timestamp>,
    ) -> Result<&'a Entry, NoChoice> {
        let in_time =
            |of| (self.of(of).iter()).filter(move |it| at.is_none_or(|at| it.name.time <= at));
        let newest = |of| in_time(of).next_back();
        let checked =
            |chosen: &'a Entry| match in_time(chosen.cluster).max_by_key(|it| it.recency()) {
                Some(latest) if latest.name != chosen.name && !latest.precedes(chosen) => {
                    Err(NoChoice::Disordered([chosen.name, latest.name]))
                }
                _ => Ok(chosen),
            };
        if let Some(cluster) = cluster {
            return checked(newest(cluster).ok_or(NoChoice::None)?);
        }
        let mut clusters = self.clusters();
        let chosen = clusters.iter().rev().find_map(|it| newest(*it));
        let chosen = chosen.ok_or(NoChoice::None)?;
        clusters.retain(|&other| match other.is_related_to(chosen.cluster) {
            true => !self.succeeds(other, chosen.cluster) && !self.succeeds(chosen.cluster, other),
            false => newest(other).is_some(),
        });
        match clusters.iter().any(|it| *it != chosen.cluster) {
            true => Err(NoChoice::Ambiguous(clusters)),
            false => checked(chosen),
        }
    }

    /// A cluster, and then those that have succeeded it one after the other.
    pub fn line(&self, first: ClusterId) -> Vec<ClusterId> {
        let mut line = vec![first];
        for next in self.clusters() {
            if self.succeeds(next, line[line.len() - 1]) {
                line.push(next);
            }
        }
        line
    }

    /// The related clusters that were made after `own`, and whose erasures do not apply if the operator means the cluster `meant`.
    pub fn copies(&self, own: ClusterId, meant: ClusterId) -> Vec<ClusterId> {
        let (line, mut copies) = (self.line(meant), self.clusters());
        copies.retain(|it| {
            it.is_related_to(own) && !line.contains(it) && self.began_ms(*it) > self.began_ms(own)
        });
        copies
    }

    /// The backups after `chosen` of its own cluster, and those of each cluster in the [line](Self::line) of `meant`. Each list has the newest
    /// first. After a rollback, a cluster has two lists, since the backups on either side of it have different erasures.
    pub fn later(&self, chosen: &Entry, meant: ClusterId) -> Vec<Vec<Name>> {
        let (mut others, mut lists) = (self.line(meant), Vec::new());
        others.retain(|it| *it != chosen.cluster);
        for cluster in std::iter::once(chosen.cluster).chain(others) {
            // An erasure has log positions, which mean other messages on the other side of a rollback.
            let entries = self.of(cluster).iter().rev();
            let mut later = Vec::from_iter(
                entries.filter(|it| cluster != chosen.cluster || chosen.precedes(it)),
            );
            lists.push(later.iter().map(|it| it.name).collect());
            if self.disorder(cluster).is_some() {
                later.sort_by_key(|it| Reverse(it.recency()));
                lists.push(later.iter().map(|it| it.name).collect());
            }
        }
        lists
    }

    fn succeeds(&self, new: ClusterId, old: ClusterId) -> bool {
        let began_ms = self.began_ms(new);
        // A backup from before the restore shows that a clock was wrong, so the time of the restore is unknown.
        let is_plausible = |it: &Entry| {
            let named_ms = it.name.time.as_millisecond().unsigned_abs();
            began_ms <= it.started_ms.min(named_ms) + CLOCKS_DIFFER_MS
        };
        new != old
            && new.is_related_to(old)
            && self.of(old).iter().all(|it| it.started_ms <= began_ms)
            && self.of(new).iter().all(is_plausible)
    }

    /// About when a restore made the cluster, by the clock of the machine that ran it. It is long ago if none did.
    fn began_ms(&self, cluster: ClusterId) -> u64 {
        let indexes = self.of(cluster).iter().flat_map(|it| &it.indexes);
        restored_at_ms(indexes.copied().min().unwrap_or(0))
    }
}
