//! What is known about each backup of a location. The evidence is its sidecar, or else its own header and manifest. A backup without
//! either is *unidentified*, and nothing is concluded from it.

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};

use jiff::Timestamp;
use magpie_backup::{Group, Manifest, Name, Reader};
use magpie_state::{ClusterId, PartitionId};

use crate::sidecar::sidecar_of;
use crate::{Identities, Listing, Sidecar, is_misdated};

/// The files that are read at once. Two weeks of hourly backups have 336 sidecars.
const READERS: usize = 8;

/// The backups of a location, by cluster.
pub struct Catalog {
    /// Each cluster has at least one backup. They are in [order](Entry::order).
    pub(crate) clusters: BTreeMap<ClusterId, Vec<Entry>>,
    unidentified: Vec<Unidentified>,
}

/// A backup whose cluster is known.
#[derive(Debug)]
pub struct Entry {
    /// Its name in the location.
    pub name: Name,
    /// The cluster that it is from.
    pub cluster: ClusterId,
    /// When it began, by the cluster's clock, in Unix milliseconds.
    pub started_ms: u64,
    /// The size of its file with its parts; 0 if they are missing.
    pub bytes: u64,
    /// Whether its files are known to be there to their ends. Only a restore or `inspect` finds other damage.
    pub is_complete: bool,
    /// Whether message history was left out.
    pub omits_history: bool,
    /// The backup that it continues.
    pub(crate) base: Option<Name>,
    /// For each partition, the log index at which it ends.
    pub(crate) indexes: Vec<u64>,
    pub(crate) sidecar: Option<Sidecar>,
    is_misdated: bool,
}

/// A file that has the name of a backup.
#[derive(Debug)]
pub struct Unidentified {
    /// That name.
    pub name: Name,
    /// Why neither its sidecar nor its header can be used.
    pub why: String,
    /// Whether a read has failed that may succeed later, or with other permissions. The backup may then be intact.
    pub is_unreadable: bool,
}

impl Catalog {
    /// Reads the evidence for each backup. A failed read makes that backup unidentified.
    pub fn read(listing: &Listing<'_>, identities: &Identities, now: Timestamp) -> Self {
        let identify = |&name: &Name| {
            from_sidecar(listing, name).or_else(|of_sidecar| {
                from_header(listing, name, identities).map_err(|of_header| Unidentified {
                    name,
                    why: format!("{of_sidecar}, and {of_header}"),
                    is_unreadable: [of_sidecar, of_header]
                        .iter()
                        .any(|it| !matches!(it.kind(), NotFound | InvalidData | UnexpectedEof)),
                })
            })
        };
        let names = listing.backups();
        let found: Vec<_> = std::thread::scope(|scope| {
            let readers: Vec<_> = names
                .chunks(names.len().div_ceil(READERS).max(1))
                .map(|names| scope.spawn(move || Vec::from_iter(names.iter().map(identify))))
                .collect();
            let results = readers.into_iter().map(|it| it.join());
            results
                .flat_map(|it| it.expect("a reader does not panic"))
                .collect()
        });
        let (mut clusters, mut unidentified) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for found in found {
            match found {
                Ok(mut entry) => {
                    entry.is_misdated = is_misdated(entry.started(), now);
                    clusters.entry(entry.cluster).or_default().push(entry);
                }
                Err(unknown) => unidentified.push(unknown),
            }
        }
        for entries in clusters.values_mut() {
            entries.sort_by_key(Entry::order);
        }
        Self {
            clusters,
            unidentified,
        }
    }

    /// The backups of a cluster, oldest first.
    pub fn of(&self, cluster: ClusterId) -> &[Entry] {
        self.clusters.get(&cluster).map_or(&[], Vec::as_slice)
    }

    /// The backups whose cluster is known.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.clusters.values().flatten()
    }

    /// The others, in the order of their names.
    pub fn unidentified(&self) -> &[Unidentified] {
        &self.unidentified
    }

    /// Two backups of a cluster, of which the second began later, but ends earlier in a log. The cluster's data was then rolled back between
    /// them, or its clock was wrong.
    pub fn disorder(&self, cluster: ClusterId) -> Option<[&Entry; 2]> {
        let mut dated = Vec::from_iter(self.of(cluster).iter().filter(|it| !it.is_misdated));
        dated.sort_by_key(|it| it.recency());
        let mut pairs = dated.windows(2).map(|it| [it[0], it[1]]);
        pairs.rfind(|[earlier, later]| earlier.is_ahead_of(later))
    }
}

impl Unidentified {
    /// Whether `backup` may be in its chain. No job continues a chain that is dated in the future.
    #[must_use]
    pub fn may_continue(&self, backup: Name) -> bool {
        self.name.is_incremental && !is_misdated(backup.time, self.name.time)
    }
}

impl Entry {
    /// When it began, by the cluster's clock.
    pub fn started(&self) -> Timestamp {
        let started_ms = i64::try_from(self.started_ms).unwrap_or(i64::MAX);
        Timestamp::from_millisecond(started_ms).unwrap_or(Timestamp::MAX)
    }

    /// Orders the backups of one cluster. Log indexes grow unless its data is rolled back, so times decide only while it is idle.
    pub(crate) fn order(&self) -> (u128, Option<u64>, Name) {
        let position = self.indexes.iter().map(|it| u128::from(*it)).sum();
        let started_ms = (!self.is_misdated).then_some(self.started_ms);
        (position, started_ms, self.name)
    }

    /// Orders them by time instead, with those first that are dated in the future.
    pub(crate) fn recency(&self) -> (Option<u64>, u128, Name) {
        let (position, started_ms, name) = self.order();
        (started_ms, position, name)
    }

    /// Whether it is older by both its log indexes and its time, unless that time is evidently wrong.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.order() < other.order()
            && (self.is_misdated || self.started_ms <= other.started_ms)
            && !self.is_ahead_of(other)
    }

    /// Whether it ends later than `other` in any partition's log.
    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        (self.indexes.iter().zip(&other.indexes)).any(|(own, other)| own > other)
    }
}

fn from_sidecar(listing: &Listing<'_>, name: Name) -> io::Result<Entry> {
    let file = sidecar_of(name);
    let unusable = |kind, why: &str| io::Error::new(kind, format!("{file} {why}"));
    let size = listing.size(&file);
    let size = size.ok_or_else(|| unusable(NotFound, "is missing"))?;
    let sidecar = Sidecar::read(listing.location, &file, size)
        .map_err(|error| unusable(error.kind(), &format!("cannot be read ({error})")))?;
    let bytes = listing.size(&name.to_string());
    // The file may have been replaced by that of another cluster.
    if bytes.is_some_and(|it| it != sidecar.bytes) {
        return Err(unusable(InvalidData, "has another size for it"));
    }
    let cluster = ClusterId::parse(&sidecar.cluster_id);
    let (part_bytes, has_parts) =
        parts(listing, name, sidecar.part_bytes.iter().copied().map(Some));
    Ok(Entry {
        name,
        cluster: cluster.ok_or_else(|| unusable(InvalidData, "has no valid cluster_id"))?,
        started_ms: sidecar.started_ms,
        bytes: bytes.unwrap_or(0) + part_bytes,
        is_complete: bytes.is_some() && has_parts,
        omits_history: sidecar.omits_history,
        base: sidecar.base.as_deref().and_then(Name::parse),
        indexes: sidecar.indexes.clone(),
        sidecar: Some(sidecar),
        is_misdated: false,
    })
}

fn from_header(listing: &Listing<'_>, name: Name, keys: &Identities) -> io::Result<Entry> {
    if name.is_encrypted && keys.is_empty() {
        return Err(io::Error::new(InvalidData, "the backup is encrypted"));
    }
    let invalid = |error: magpie_backup::Error| match error.is_damage() {
        true => io::Error::new(InvalidData, error),
        false => io::Error::other(error),
    };
    let read = || {
        let file = name.to_string();
        let (input, bytes) = listing.location.read(&file)?;
        let mut reader = Reader::open(keys.decrypt(input)?).map_err(invalid)?;
        let manifest = manifest_of(listing, &file, bytes)?;
        let mut indexes = manifest.as_ref().map_or_else(Vec::new, Manifest::indexes);
        while manifest.is_none()
            && let Some(section) = reader.next_section().map_err(invalid)?
        {
            indexes.extend((section.group != Group::Control).then_some(section.index));
            if indexes.len() == usize::from(reader.header().partitions) {
                break;
            }
        }
        let header = reader.header();
        let (part_bytes, mut is_complete) = parts(listing, name, header.parts().map(|_| None));
        is_complete &= manifest.is_some();
        for file in header.parts().map(|it| name.part(it)) {
            is_complete = match listing.size(&file).filter(|_| is_complete) {
                Some(bytes) => manifest_of(listing, &file, bytes)?.is_some(),
                None => false,
            };
        }
        Ok(Entry {
            name,
            cluster: header.cluster,
            started_ms: header.started_ms,
            bytes: bytes + part_bytes,
            is_complete,
            omits_history: header.omits_history,
            base: header.base.as_ref().and_then(|it| Name::parse(&it.name)),
            indexes,
            sidecar: None,
            is_misdated: false,
        })
    };
    read().map_err(|error: io::Error| {
        io::Error::new(error.kind(), format!("the backup cannot be read ({error})"))
    })
}

/// `None` if the file is cut short, or encrypted.
fn manifest_of(listing: &Listing<'_>, file: &str, bytes: u64) -> io::Result<Option<Manifest>> {
    let end = bytes.saturating_sub(Manifest::FRAME_BYTES_MAX)..bytes;
    Ok(Manifest::at_end_of(
        &listing.location.read_range(file, end)?,
    ))
}

/// The total size of a backup's parts, and whether each is there. `expected` has an item for each: its size, if that is known.
fn parts(
    listing: &Listing<'_>,
    name: Name,
    expected: impl Iterator<Item = Option<u64>>,
) -> (u64, bool) {
    let (mut total, mut are_there) = (0, true);
    for (partition, expected) in (0..=u16::MAX).map(PartitionId).zip(expected) {
        let found = listing.part_size(name, partition);
        total += found.map_or(0, |it| it.0);
        are_there &= found.is_some_and(|(bytes, is_as_written)| {
            !is_as_written || expected.is_none_or(|it| it == bytes)
        });
    }
    (total, are_there)
}
