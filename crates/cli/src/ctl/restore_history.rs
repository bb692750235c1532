//! `ctl restore-history`: sends the history that `restore --state-only` has left in a backup to the running cluster. `magpie_restore` does the
//! work; this module finds the backup, and shows the progress.

use std::io::{self, Read};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use magpie_admin::api::restore::AwaitedHistory;
use magpie_admin_client::NodeHttp;
use magpie_backup::{Name, Repository};
use magpie_repository::{Catalog, Identities, Listing, Location};
use magpie_restore::{Awaited, CallError, Refill, RefillEvent, Refilled, RunningCluster};
use parking_lot::Mutex;
use serde_json::json;

use super::question::{can_be_asked, confirm};
use super::sessions::last_seen;
use crate::progress_bar::ProgressBar;
use crate::stored_backup::{holds_backups, now, read_identities};

const PAUSE: Duration = Duration::from_millis(500);
/// Above the time for which a node waits for a partition's leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// A wait is reported once it has lasted this long, and then at this interval.
const REPORT_WAIT_EVERY: Duration = Duration::from_secs(5);

/// The backup, and how it is sent.
#[derive(Args, Debug)]
#[command(after_help = "docs/guides/recovery.md describes the whole procedure.")]
pub(super) struct RestoreHistoryArgs {
    /// The directory or s3://BUCKET/PREFIX with the backup from which the cluster was restored, or that backup itself. An earlier backup of the same
    /// cluster makes up for a damaged file
    #[arg(required_unless_present = "give_up")]
    source: Option<PathBuf>,
    /// File with the private key of an encrypted backup, as age-keygen writes it; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
    /// Wait until this many nodes are up, so that each receives only its share [default: those that are up]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    nodes: Option<u64>,
    /// The number of partitions that are sent at once, from a backup by partition
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    parallel: u8,
    /// Give up the history that is not restored yet. It becomes a gap, and cannot be restored into this cluster later
    #[arg(long, conflicts_with_all = ["source", "identity", "nodes"])]
    give_up: bool,
    /// With --give-up: do not ask
    #[arg(long, requires = "give_up")]
    yes: bool,
}

/// The backups of a directory or a prefix, with their keys.
struct Source<'a> {
    location: &'a Location,
    /// `None` without permission to list, which only the choice of a backup needs.
    listing: Option<Listing<'a>>,
    identities: Identities,
}

/// The node, and the terminal.
struct Shown {
    node: NodeHttp,
    progress: Mutex<Progress>,
}

struct Progress {
    bar: ProgressBar,
    done: u64,
    total: u64,
    /// The last progress, or the last report of a wait.
    reported_at: Instant,
}

impl RestoreHistoryArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        // This finds a wrong address or token at once, which the fill would retry.
        let status = node.awaited_history().read()?;
        let Some(source) = &self.source else {
            return self.give_up(node, &status, json);
        };
        let (identities, started) = (read_identities(&self.identity)?, Instant::now());
        let progress = Progress {
            bar: ProgressBar::new(),
            done: 0,
            total: 0,
            reported_at: started,
        };
        let shown = Shown {
            node: node.within(ANSWER_WITHIN),
            progress: Mutex::new(progress),
        };
        let refilled = match Refill::begin(&shown)? {
            Some(refill) => Some(self.fill(&refill, source, identities)?),
            None => None,
        };
        drop(shown);
        report(refilled, started.elapsed(), json)
    }

    fn fill(
        &self,
        refill: &Refill<'_>,
        path: &Path,
        identities: Identities,
    ) -> anyhow::Result<Refilled> {
        let cannot_read = || format!("{} cannot be read", path.display());
        let file = match holds_backups(path).with_context(cannot_read)? {
            true => None,
            false => path.file_name().and_then(|it| it.to_str()),
        };
        let location = Location::open(file.and_then(|_| path.parent()).unwrap_or(path))
            .with_context(cannot_read)?;
        let listing = match Listing::of(&location) {
            Err(error) if file.is_none() => return Err(error).with_context(cannot_read),
            listing => listing.ok(),
        };
        let source = Source {
            location: &location,
            listing,
            identities,
        };
        let name = match file {
            Some(file) => file.to_owned(),
            None => source.find(refill.awaited(), path)?.to_string(),
        };
        let (nodes, before) = (
            refill.wait_for_nodes(self.nodes.unwrap_or(1))?,
            refill.awaited().nodes,
        );
        if self.nodes.is_none() && nodes < before {
            eprintln!(
                "magpie: warning: the history goes to {nodes} nodes, and the backup's cluster had {before}. If more are to join, interrupt this, and repeat it with --nodes COUNT"
            );
        }
        let parallel = NonZeroUsize::new(self.parallel.into()).unwrap_or(NonZeroUsize::MIN);
        Ok(refill.run(&source, &name, parallel)?)
    }

    fn give_up(&self, node: &NodeHttp, status: &AwaitedHistory, json: bool) -> anyhow::Result<()> {
        if !self.yes && !status.partitions.is_empty() {
            if !can_be_asked() {
                bail!(
                    "nothing was changed; to give up the history that is not restored yet, pass --yes"
                );
            }
            confirm(&format!(
                "This gives up the missing history of {} for good. Continue?",
                list(&status.partitions)
            ))?;
        }
        let response = node.give_up_history().send()?;
        match response.parse()?.partitions {
            _ if json => println!("{response}"),
            none if none.is_empty() => println!("the cluster awaits no history"),
            given_up => println!("the missing history of {} becomes a gap", list(&given_up)),
        }
        Ok(())
    }
}

/// `refilled` is `None` if nothing was awaited.
fn report(refilled: Option<Refilled>, took: Duration, json: bool) -> anyhow::Result<()> {
    let was_awaited = refilled.is_some();
    let Refilled {
        messages,
        failures,
        gaps,
        unfinished,
    } = refilled.unwrap_or_default();
    let [gaps, unfinished] =
        [gaps, unfinished].map(|all| Vec::from_iter(all.iter().map(|it| it.0)));
    for (path, why) in &failures {
        eprintln!("magpie: {} is refused: {why}", path.display());
    }
    if !gaps.is_empty() {
        eprintln!(
            "magpie: warning: the backup lacks a part of the history of {}, which is a gap now",
            list(&gaps)
        );
    }
    let refused = Vec::from_iter(failures.iter().map(|it| it.0.display().to_string()));
    match json {
        true => println!(
            "{:#}",
            json!({ "messages": messages, "refused": refused, "gaps": gaps, "unfinished": unfinished })
        ),
        false if was_awaited => println!("sent {messages} messages in {:.1} s", took.as_secs_f64()),
        false => println!("the cluster awaits no history"),
    }
    if !unfinished.is_empty() {
        bail!(
            "history is still missing in {}; everything else is restored. Repeat the command with intact files, or name an earlier backup of that cluster. To do without it, run `magpie ctl restore-history --give-up`",
            list(&unfinished)
        );
    }
    Ok(())
}

fn list(partitions: &[u16]) -> String {
    let numbers = Vec::from_iter(partitions.iter().map(u16::to_string)).join(", ");
    match partitions {
        [_] => format!("partition {numbers}"),
        _ => format!("partitions {numbers}"),
    }
}

impl Source<'_> {
    fn find(
        &self,
        Awaited {
            cluster,
            started_ms,
            ..
        }: Awaited,
        place: &Path,
    ) -> anyhow::Result<Name> {
        let catalog = self
            .listing
            .as_ref()
            .map(|it| Catalog::read(it, &self.identities, now()));
        let found = catalog.as_ref().and_then(|all| {
            all.of(cluster)
                .iter()
                .find(|it| it.started_ms == started_ms)
        });
        found.map(|it| it.name).ok_or_else(|| {
            let unknown = catalog.as_ref().and_then(|it| it.unidentified().last());
            anyhow!(
                "{} lacks the backup from which this cluster was restored: that of cluster {cluster} from {}{}",
                place.display(),
                last_seen(Some(started_ms)),
                unknown.map(|it| format!(". It may be {}, but {}", it.name, it.why)).unwrap_or_default()
            )
        })
    }
}

impl Repository for Source<'_> {
    fn list(&self) -> io::Result<Vec<Name>> {
        Ok(self
            .listing
            .iter()
            .flat_map(Listing::backups)
            .copied()
            .collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        self.identities.decrypt(self.location.read(name)?.0)
    }

    fn size(&self, name: &str) -> u64 {
        self.listing
            .as_ref()
            .and_then(|it| it.size(name))
            .unwrap_or(0)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.location.path(name)
    }
}

impl RunningCluster for Shown {
    fn call(&self, body: &[u8]) -> Result<Vec<u8>, CallError> {
        let response = self.node.fill_history().exchange(body);
        response.map_err(|(error, is_temporary)| CallError {
            message: format!("{error:#}"),
            is_temporary,
        })
    }

    fn pause(&self) {
        std::thread::sleep(PAUSE);
    }

    fn report(&self, event: RefillEvent) {
        let progress = &mut *self.progress.lock();
        match event {
            RefillEvent::Waiting(_) if progress.reported_at.elapsed() < REPORT_WAIT_EVERY => return,
            RefillEvent::Waiting(reason) => {
                progress.bar.clear();
                eprintln!("magpie: waiting: {reason}");
            }
            RefillEvent::Pass(total) => (progress.done, progress.total) = (0, total),
            RefillEvent::Read(bytes) => {
                progress.done += bytes;
                progress
                    .bar
                    .draw("restoring", progress.done, progress.total, progress.done);
            }
        }
        progress.reported_at = Instant::now();
    }
}
