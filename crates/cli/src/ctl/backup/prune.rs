//! `--keep`: removes this cluster's obsolete chains, and names everything else that stays.

use std::io;
use std::num::NonZeroUsize;
use std::path::Path;

use magpie_backup::Name;
use magpie_repository::{Catalog, Identities, Listing, Location, StoredChain};
use magpie_state::ClusterId;

use crate::stored_backup::{describe, now, quoted, warn_of_disorder, warn_of_unidentified};

/// Prunes `location`, which the operator calls `place`, after the backup `written`.
pub(super) fn run(
    location: &Location,
    place: &Path,
    cluster: ClusterId,
    keep: NonZeroUsize,
    written: Name,
) -> io::Result<()> {
    // The backup may have taken hours, so the earlier listing is no evidence.
    let listing = Listing::of(location)?;
    let catalog = Catalog::read(&listing, &Identities::default(), now());
    let obsolete = catalog.obsolete(cluster, keep, written);
    let remove = format!("magpie backups remove {}", quoted(place));
    for other in catalog.clusters().into_iter().filter(|it| *it != cluster) {
        let relation = match other.is_related_to(cluster) {
            true => "It is related to this one by a restore",
            false => "It is unrelated to this one",
        };
        eprintln!(
            "magpie: warning: --keep does not remove the backups of {}. {relation}. Once they are not needed, run `{remove} --cluster {other}`",
            describe(&catalog, other)
        );
    }
    let (own, unknown) = (catalog.of(cluster), catalog.unidentified());
    let lacks_history = own.iter().any(|it| it.name == written && it.omits_history);
    for chain in catalog.chains(cluster) {
        let first = chain.links[0].name;
        let why = if obsolete.iter().any(|it| it.has(first)) {
            continue;
        } else if let Some(later) = unknown.iter().find(|it| it.may_continue(first)) {
            format!(
                "does not remove the chain of {first}, because {} may continue it",
                later.name
            )
        } else if !chain.is_complete() {
            format!(
                "does not count the chain of {first}, because one of its files is missing, truncated or unreadable. It stays until enough newer ones are complete"
            )
        } else if lacks_history && !chain.links[0].omits_history {
            format!(
                "does not remove the chain of {first} for backups without history. If it is not needed, run `{remove} {first}`"
            )
        } else {
            continue;
        };
        eprintln!("magpie: warning: --keep {why}");
    }
    warn_of_disorder(
        &catalog,
        cluster,
        &format!(
            "--keep removes a chain only for others that are newer by both; `{remove} NAME` removes any"
        ),
    );
    warn_of_unidentified(&catalog, place, "--keep does not remove");
    for name in listing.unfinished() {
        eprintln!(
            "magpie: warning: --keep does not remove {name}, because {}. If no job is running, run `{remove} {name}`",
            crate::backups::UNFINISHED
        );
    }
    for name in obsolete.iter().flat_map(StoredChain::newest_first) {
        listing.remove(name)?;
    }
    if !obsolete.is_empty() && location.keeps_versions(&written.to_string()) {
        eprintln!("{}", crate::backups::VERSIONS_STAY);
    }
    Ok(())
}
