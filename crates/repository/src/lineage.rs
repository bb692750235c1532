//! Tells a cluster's successors from its copies, in a location that has the backups of several clusters. See ADR 42.
//!
//! A restore makes a related cluster. If the old one took no backup afterwards, the new one has *succeeded* it. Otherwise the two ran side by
//! side, as after a rehearsal, and only the operator knows which one counts.

use jiff::Timestamp;
use magpie_backup::{Name, restored_at_ms};
use magpie_state::ClusterId;

use crate::{Catalog, Entry};

/// Why no backup can be chosen.
#[derive(Debug, PartialEq, Eq)]
pub enum NoChoice {
    /// No identified backup fits.
    None,
    /// There are backups of unrelated clusters, or of clusters that ran side by side. The operator must name one of these.
    Ambiguous(Vec<ClusterId>),
}

impl Catalog {
    /// The clusters that have backups, in the order in which restores have made them.
    #[must_use]
    pub fn clusters(&self) -> Vec<ClusterId> {
        let mut clusters = Vec::from_iter(self.clusters.keys().copied());
        clusters.sort_by_cached_key(|it| self.began_ms(*it));
        clusters
    }

    /// The newest backup that was requested up to `at`, of `cluster` or else of the only cluster that can be meant.
    ///
    /// # Errors
    /// See [`NoChoice`].
    pub fn choose(
        &self,
        cluster: Option<ClusterId>,
        at: Option<Timestamp>,
    ) -> Result<&Entry, NoChoice> {
        let newest = |of| (self.of(of).iter()).rfind(|it| at.is_none_or(|at| it.name.time <= at));
        if let Some(cluster) = cluster {
            return newest(cluster).ok_or(NoChoice::None);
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
            false => Ok(chosen),
        }
    }

    /// A cluster, and then those that have succeeded it one after the other.
    #[must_use]
    pub fn line(&self, first: ClusterId) -> Vec<ClusterId> {
        let mut line = vec![first];
        for next in self.clusters() {
            if self.succeeds(next, line[line.len() - 1]) {
                line.push(next);
            }
        }
        line
    }

    /// The related clusters that were made after `first`, and are not in its [line](Self::line).
    #[must_use]
    pub fn copies(&self, first: ClusterId) -> Vec<ClusterId> {
        let (line, mut copies) = (self.line(first), self.clusters());
        copies.retain(|it| {
            it.is_related_to(first)
                && !line.contains(it)
                && self.began_ms(*it) > self.began_ms(first)
        });
        copies
    }

    /// For each cluster in the [line](Self::line) of `meant`, its backups after `chosen`, newest first.
    #[must_use]
    pub fn later(&self, chosen: &Entry, meant: ClusterId) -> Vec<Vec<Name>> {
        let after = |cluster| {
            let entries = self.of(cluster).iter().rev();
            let later = entries.take_while(|it| it.name != chosen.name);
            later.map(|it| it.name).collect()
        };
        self.line(meant).into_iter().map(after).collect()
    }

    fn succeeds(&self, new: ClusterId, old: ClusterId) -> bool {
        let last_ms = self.of(old).iter().map(|it| it.started_ms).max();
        new != old && new.is_related_to(old) && last_ms.is_some_and(|it| it <= self.began_ms(new))
    }

    /// About when a restore made the cluster, or long ago if none did.
    fn began_ms(&self, cluster: ClusterId) -> u64 {
        let indexes = self.of(cluster).iter().flat_map(|it| &it.indexes);
        restored_at_ms(indexes.copied().min().unwrap_or(0))
    }
}
