//! `magpie backups`: lists the backups of a directory or a prefix, and removes those that `--keep` leaves to the operator.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use magpie_backup::Name;
use magpie_repository::{Catalog, Identities, Listing, Location, StoredChain};
use magpie_state::ClusterId;
use serde_json::json;

use crate::ctl::question::{can_be_asked, confirm};
use crate::ctl::table::Table;
use crate::stored_backup::{now, parse_cluster, warn_of_unidentified};

pub(crate) const VERSIONS_STAY: &str = "magpie: warning: the bucket has versioning, so removed backups keep their space and their erased \
    messages until a lifecycle rule expires noncurrent versions";

pub(crate) const UNFINISHED: &str = "it has only parts: its job is still running, or was killed";

#[derive(Subcommand, Debug)]
pub(crate) enum BackupsCommand {
    /// Show each chain of backups with its cluster.
    List(ListArgs),
    /// Remove all backups of a cluster, or single ones with the incremental backups that continue them.
    Remove(RemoveArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    /// A directory, or s3://BUCKET/PREFIX
    place: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct RemoveArgs {
    /// A directory, or s3://BUCKET/PREFIX
    place: PathBuf,
    /// The backups to remove, such as magpie-20261229T170000Z.backup
    #[arg(value_name = "NAME", value_parser = parse_name, required_unless_present = "cluster")]
    names: Vec<Name>,
    /// Remove all backups of this cluster
    #[arg(long, value_name = "ID", value_parser = parse_cluster, conflicts_with = "names")]
    cluster: Option<ClusterId>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

impl BackupsCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (Self::List(ListArgs { place, .. }) | Self::Remove(RemoveArgs { place, .. })) = &self;
        let cannot_list = || format!("{} cannot be listed", place.display());
        let location = Location::open(place).with_context(cannot_list)?;
        let listing = Listing::of(&location).with_context(cannot_list)?;
        let catalog = Catalog::read(&listing, &Identities::default(), now());
        match &self {
            Self::List(ListArgs { json: true, .. }) => print_json(&catalog, &listing.unfinished()),
            Self::List(_) => print_table(&catalog, &listing.unfinished()),
            Self::Remove(args) => args.run(&location, &listing, &catalog)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl RemoveArgs {
    fn run(
        &self,
        location: &Location,
        listing: &Listing<'_>,
        catalog: &Catalog,
    ) -> anyhow::Result<()> {
        let place = self.place.display();
        let mut doomed = listing.unfinished();
        doomed.retain(|it| self.names.contains(it));
        if let Some(missing) = self
            .names
            .iter()
            .find(|it| !listing.backups().contains(it) && !doomed.contains(it))
        {
            bail!(
                "{place} has no {missing}, so nothing was removed; `magpie backups list` shows its backups"
            );
        }
        for chain in chains(catalog) {
            match Some(chain.links[0].cluster) == self.cluster {
                true => doomed.extend(chain.newest_first()),
                false => doomed.extend(chain.depending_on(&self.names)),
            }
        }
        let unidentified = catalog.unidentified().iter().map(|it| it.name);
        doomed.extend(unidentified.filter(|it| self.names.contains(it)));
        if self.cluster.is_some() {
            warn_of_unidentified(catalog, &self.place, "this does not remove");
        }
        for unknown in catalog.unidentified() {
            let base = doomed
                .iter()
                .filter(|it| listing.has(**it) && unknown.may_continue(**it))
                .max();
            if let Some(base) = base.filter(|_| !doomed.contains(&unknown.name)) {
                eprintln!(
                    "magpie: warning: {} is unidentified, and stays. If it continues {base} or another of these, it can no longer be restored",
                    unknown.name
                );
            }
        }
        let Some(any) = doomed.first() else {
            bail!(
                "{place} has no backup that is known to be of that cluster; `magpie backups list` shows its backups"
            );
        };
        if !self.yes {
            doomed.iter().rev().for_each(|it| eprintln!("{it}"));
            if !can_be_asked() {
                bail!("nothing was removed; to remove these backups for good, pass --yes");
            }
            confirm("Remove these backups for good?")?;
        }
        let keeps_versions = location.keeps_versions(&any.to_string());
        for name in &doomed {
            listing
                .remove(*name)
                .context("a backup cannot be removed")?;
            println!("removed {name}");
        }
        if keeps_versions {
            eprintln!("{VERSIONS_STAY}");
        }
        Ok(())
    }
}

fn chains(catalog: &Catalog) -> impl Iterator<Item = StoredChain<'_>> {
    (catalog.clusters().into_iter()).flat_map(|it| catalog.chains(it))
}

fn print_table(catalog: &Catalog, unfinished: &[Name]) {
    let mut table = Table::new(&["CLUSTER", "FIRST", "LAST", "FILES", "SIZE", "STATE"]);
    for chain in chains(catalog) {
        let (first, last) = (chain.links[0], chain.links[chain.links.len() - 1]);
        let bytes = ByteSize(chain.links.iter().map(|it| it.bytes).sum());
        let state = if chain.is_complete() {
            "complete"
        } else {
            "incomplete"
        };
        table.row([
            &first.cluster,
            &first.name,
            &last.name,
            &chain.links.iter().filter(|it| it.bytes > 0).count(),
            &bytes,
            &state,
        ]);
    }
    for unknown in catalog.unidentified() {
        table.row([&"unknown", &unknown.name, &"-", &1, &"-", &unknown.why]);
    }
    for name in unfinished {
        table.row([&"unknown", name, &"-", &0, &"-", &UNFINISHED]);
    }
    print!("{table}");
}

fn print_json(catalog: &Catalog, unfinished: &[Name]) {
    let chain = |chain: StoredChain<'_>| {
        let backups = chain.links.iter().map(|it| json!({ "name": it.name.to_string(), "started_ms": it.started_ms, "bytes": it.bytes }));
        json!({ "cluster_id": chain.links[0].cluster.to_string(), "complete": chain.is_complete(), "backups": Vec::from_iter(backups) })
    };
    let unknown = catalog
        .unidentified()
        .iter()
        .map(|it| json!({ "name": it.name.to_string(), "reason": it.why }));
    let chains = Vec::from_iter(chains(catalog).map(chain));
    println!(
        "{:#}",
        json!({ "chains": chains, "unidentified": Vec::from_iter(unknown), "unfinished": Vec::from_iter(unfinished.iter().map(Name::to_string)) })
    );
}

fn parse_name(text: &str) -> Result<Name, &'static str> {
    Name::parse(text.trim())
        .ok_or("a backup's name looks like magpie-20261229T170000Z.backup; for a cluster id, use --cluster")
}
