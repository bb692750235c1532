//! `--per-partition`: stores each partition's history as a file of its own, several at a time.
//!
//! The parts are stored before their backup, so a backup that is there has had all of them.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context as _;
use magpie_admin::api::backup::NewBackupPart;
use magpie_backup::{Header, Manifest, Name};
use magpie_repository::Location;
use magpie_state::PartitionId;
use parking_lot::Mutex;

use super::download::Download;
use super::{Job, is_collision, transfer};
use crate::progress_bar::ProgressBar;

/// How often a part is tried. A full backup may take hours, which one restart of a node must not waste.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The parts that are stored. Dropping this removes them, unless they are [kept](Self::keep).
pub(super) struct Parts<'a> {
    location: &'a Location,
    name: Name,
    /// Each with its size.
    stored: Vec<(PartitionId, u64)>,
}

impl<'a> Parts<'a> {
    pub(super) fn take(
        job: &Job<'_>,
        location: &'a Location,
        name: Name,
        (header, manifest): (&Header, &Manifest),
    ) -> anyhow::Result<Self> {
        let progress = Mutex::new((
            Self {
                location,
                name,
                stored: Vec::new(),
            },
            ProgressBar::new(),
        ));
        let (next, has_failed, indexes) = (
            AtomicU16::new(0),
            AtomicBool::new(false),
            manifest.indexes(),
        );
        let work = || {
            while let Some(partition) = header
                .parts()
                .nth(next.fetch_add(1, Relaxed).into())
                .filter(|_| !has_failed.load(Relaxed))
            {
                let index = indexes[usize::from(partition.0)];
                let taken = take_with_retries(
                    job,
                    location,
                    &name.part(partition),
                    header,
                    (partition, index),
                );
                let bytes = taken.inspect_err(|_| has_failed.store(true, Relaxed))?;
                let (parts, bar) = &mut *progress.lock();
                parts.stored.push((partition, bytes));
                bar.draw(
                    "partitions ",
                    parts.stored.len() as u64,
                    header.partitions.into(),
                    parts.stored.iter().map(|it| it.1).sum(),
                );
            }
            anyhow::Ok(())
        };
        std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..job.args.parallel).map(|_| scope.spawn(work)));
            workers
                .into_iter()
                .try_for_each(|it| it.join().expect("a transfer does not panic"))
        })?;
        Ok(progress.into_inner().0)
    }

    /// Call it once the backup is stored. Returns the size of each part.
    pub(super) fn keep(mut self) -> Vec<u64> {
        self.stored.sort_unstable();
        self.stored.drain(..).map(|(_, bytes)| bytes).collect()
    }
}

impl Drop for Parts<'_> {
    fn drop(&mut self) {
        for (partition, _) in &self.stored {
            // `magpie backups list` shows what stays.
            let _ = self.location.remove(&self.name.part(*partition));
        }
    }
}

fn take_with_retries(
    job: &Job<'_>,
    location: &Location,
    file: &str,
    header: &Header,
    (partition, index): (PartitionId, u64),
) -> anyhow::Result<u64> {
    let mut attempts = 0;
    loop {
        let request = NewBackupPart {
            cluster_id: header.cluster.to_string(),
            started_ms: header.started_ms,
            omits_history: header.omits_history,
            partition: partition.0,
            base_index: header
                .base
                .as_ref()
                .and_then(|it| it.indexes.get(usize::from(partition.0)).copied()),
            index,
        };
        let download = Download::start(job.node.backup_part(&request), job.interrupt.clone());
        let open =
            |_: &Header, bytes| job.output(location.create(file, bytes), location.path(file));
        attempts += 1;
        match transfer::copy(download, ProgressBar::hidden(), open, |_, _| Ok(())) {
            Err(error)
                if attempts < ATTEMPTS_MAX
                    && !is_collision(&error)
                    && !job.interrupt.is_asked() =>
            {
                eprintln!("magpie: the history of partition {partition} starts again: {error:#}");
                std::thread::sleep(RETRY_AFTER * attempts);
            }
            result => {
                return result.map(|it| it.bytes).with_context(|| {
                    format!("the history of partition {partition} cannot be stored")
                });
            }
        }
    }
}
