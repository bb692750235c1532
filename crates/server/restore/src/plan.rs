//! Chooses the newest source for each Raft group, and works out what that source may lack.

use std::collections::BTreeSet;
use std::path::PathBuf;

use magpie_backup::Group;
use magpie_state::{ClusterId, NodeId};

use crate::backup_file::BackupFile;
use crate::directory::Directory;
use crate::{Error, MemoryNeed};

/// The sources that a restore is going to use.
#[derive(Debug)]
pub struct Plan {
    /// The cluster that the sources are from.
    pub cluster: ClusterId,
    /// The control group and then each partition. One without a choice has no source, and starts empty.
    pub groups: Vec<(Group, Option<Choice>)>,
    /// The number of partitions in the new cluster.
    pub partitions: u16,
    /// The number of replicas of each partition in the new cluster.
    pub replication_factor: u8,
    /// The memory that the restore and the first node need.
    pub memory: MemoryNeed,
    /// Whether the only source is a backup without message history.
    pub omits_history: bool,
    /// Whether the source is the result of `magpie import`.
    pub is_import: bool,
    /// The directories whose nodes stopped at a fork. They are preferred to newer sources.
    pub forked: Vec<PathBuf>,
    /// The other directories on which no node may start again, each with the reason. They still count as sources.
    pub fenced: Vec<(PathBuf, String)>,
    /// The number of files in the backup's chain.
    pub backup_files: usize,
    /// The backups of that chain that lack parts, which only a restore of the state accepts.
    pub incomplete_backups: Vec<PathBuf>,
    /// The exports and later backups whose erasures are applied.
    pub erasure_sources: Vec<PathBuf>,
    /// Why the newest backup's erasures are not among them.
    pub erasure_failure: Option<Error>,
    /// Whether the later backups show that there were erasures which none of them has.
    pub lacks_erasures: bool,
}

/// The source of one group.
#[derive(Debug)]
pub struct Choice {
    /// The data directory or the backup file.
    pub source: PathBuf,
    /// The index of its last log entry.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// When its newest message was published, in milliseconds since 1970, if that is near the end of a directory's log.
    pub last_message_ms: Option<u64>,
    /// Which acknowledged writes it has.
    pub coverage: Coverage,
}

/// Which of the writes that a group has acknowledged are in its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// All of them up to the time when the first directory was stopped or copied: every majority includes one of the directories.
    Complete,
    /// The other replicas were a majority, and may have acknowledged writes on their own.
    Minority {
        /// The voters among the directories.
        found: usize,
        /// All voters of the group.
        voters: usize,
    },
    /// All of them up to the start of the backup.
    Backup {
        /// Milliseconds since 1970.
        started_ms: u64,
    },
}

/// The cluster that all sources are from.
pub(crate) fn common_cluster(
    directories: &[Directory],
    backup: Option<&BackupFile>,
) -> Result<ClusterId, Error> {
    let mut sources = Vec::new();
    for Directory { path, identity, .. } in directories {
        let cluster = identity
            .cluster
            .ok_or_else(|| Error::NoCluster(path.clone()))?;
        sources.push((path.clone(), cluster));
    }
    sources.extend(backup.map(|it| (it.path.clone(), it.header.cluster)));
    let first = sources.first().cloned().ok_or(Error::NoControlGroup)?;
    match sources.into_iter().find(|other| other.1 != first.1) {
        Some(other) => Err(Error::DifferentClusters { first, other }),
        None => Ok(first.1),
    }
}

/// Chooses as a Raft election does: by the term of the last entry, and then by its index.
pub(crate) fn choose(
    group: Group,
    directories: &[Directory],
    backup: Option<&BackupFile>,
) -> Result<Option<Choice>, Error> {
    let replicas = directories.iter().map(|it| it.replica(group).transpose());
    let replicas: Vec<_> = replicas.flatten().collect::<Result<_, _>>()?;
    // A fenced replica may have diverged, so another one wins a tie.
    let newest =
        (replicas.iter()).max_by_key(|it| (it.last(), it.directory.identity.fenced.is_none()));
    if let Some(backup) = backup
        && let Some(section) = backup.section(group)
        && newest.is_none_or(|it| !it.directory.identity.is_forked())
        && newest.is_none_or(|it| it.last() < (section.term, section.index))
    {
        return Ok(Some(Choice {
            source: backup.path.clone(),
            index: section.index,
            term: section.term,
            last_message_ms: None,
            coverage: Coverage::Backup {
                started_ms: backup.header.started_ms,
            },
        }));
    }
    let Some(newest) = newest else {
        return Ok(None);
    };
    let complete = replicas
        .iter()
        .filter(|it| it.directory.missing_end.is_none());
    let nodes = complete.map(|it| it.directory.identity.node);
    Ok(Some(Choice {
        source: newest.directory.path.clone(),
        index: newest.last().1,
        term: newest.last().0,
        last_message_ms: newest.last_message_ms()?,
        coverage: coverage(&newest.voters()?, &nodes.collect()),
    }))
}

/// While a membership changes there are two sets of voters. Earlier writes needed only one of them, so both must be covered.
fn coverage(voter_sets: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> Coverage {
    let mut counts = voter_sets
        .iter()
        .map(|it| (it.intersection(nodes).count(), it.len()));
    match counts.find(|(found, voters)| found * 2 < *voters) {
        Some((found, voters)) => Coverage::Minority { found, voters },
        None => Coverage::Complete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(voter_sets: &[&[u64]], nodes: &[u64], minority: Option<(usize, usize)>) {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let voter_sets: Vec<_> = voter_sets.iter().map(|it| set(it)).collect();
        let expected = minority.map_or(Coverage::Complete, |(found, voters)| Coverage::Minority {
            found,
            voters,
        });
        assert_eq!(coverage(&voter_sets, &set(nodes)), expected);
    }

    #[test]
    fn directories_are_complete_if_every_majority_includes_one() {
        check(&[&[1]], &[1], None);
        check(&[&[1, 2]], &[2], None);
        check(&[&[1, 2, 3]], &[1, 3], None);
        check(&[&[1, 2, 3]], &[1, 4], Some((1, 3)));
        check(&[&[1, 2, 3, 4, 5]], &[1, 2], Some((2, 5)));
        check(&[&[1, 2, 3], &[2, 3, 4]], &[1, 2], Some((1, 3)));
    }
}
