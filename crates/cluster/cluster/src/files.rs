//! Watches the files that this node holds open. If another program deletes one, writes to it still
//! succeed, and would be lost when the process ends. So the node writes it again, and raises an
//! alarm. The same holds for the files of memberships, whose content is in memory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use magpie_control::Disk;
use magpie_control::identity_file::IdentityFile;
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_state::Version;
use magpie_storage::{DataDir, Error, Log, SledStore};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{Fatal, membership_files};

const LOG: &str = "magpie_cluster::files";

const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct OpenFiles {
    pub(crate) dir: Arc<DataDir>,
    pub(crate) identity_file: IdentityFile,
    pub(crate) log: Log,
    pub(crate) store: Arc<SledStore>,
    pub(crate) groups: Groups,
    pub(crate) disk: Disk,
    pub(crate) fatal: FatalSwitch,
    /// While this is true, the process has the only copy of a file and must not end.
    pub(crate) is_saving: watch::Sender<bool>,
}

impl OpenFiles {
    /// Checks periodically, and once more after `stop`.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut pause = CHECK_EVERY;
        let mut is_last = false;
        while !is_last {
            stop.run_until_cancelled(magpie_task::tick(pause)).await;
            is_last = stop.is_cancelled();
            pause = CHECK_EVERY;
            let files = self.clone();
            let checked = magpie_task::spawn_blocking(move || files.check()).await;
            let mut failure = checked.ok().and_then(Result::err);
            if !matches!(
                failure,
                Some(Error::Moved { .. } | Error::Replaced { .. } | Error::InUse { .. })
            ) {
                let saved = self.save_memberships().await;
                failure = failure.or_else(|| saved.err());
            }
            let has_found_any = *self.is_saving.borrow();
            // A moved directory or a failed inspection loses nothing.
            let is_loss = |error: &Error| has_found_any || error.is_damage();
            self.disk
                .set_unsaved_files(failure.as_ref().is_some_and(is_loss));
            match failure {
                Some(error @ Error::Replaced { .. }) => {
                    self.fatal.trip(Fatal::Disk(error.to_string()));
                }
                Some(error) => {
                    magpie_metrics::FILES_UNSAVED_TOTAL.increment(1);
                    tracing::error!(target: LOG, %error, "cannot save a missing file; a restart would lose it");
                    pause = RETRY_AFTER;
                }
                None if has_found_any => {
                    tracing::info!(target: LOG, "the deleted files are saved");
                }
                None => {}
            }
            self.is_saving.send_replace(false);
        }
    }

    async fn save_memberships(&self) -> Result<(), Error> {
        let groups = self.groups.partitions().into_iter();
        let lost = groups.map(|(_, group)| (group.shards().find_lost(), group));
        let lost = magpie_task::spawn_blocking(move || Vec::from_iter(lost)).await;
        for (files, group) in lost.unwrap_or_default() {
            for (shard, path) in files {
                magpie_failpoint::case!("a file of memberships is lost");
                self.report_found(&path);
                let saved = membership_files::rewrite(&group, shard).await;
                saved.map_err(|source| Error::Io {
                    what: "save",
                    path,
                    source: Arc::new(source),
                })?;
            }
        }
        Ok(())
    }

    fn report_found(&self, path: &Path) {
        self.is_saving.send_replace(true);
        magpie_metrics::FILES_DELETED_TOTAL.increment(1);
        tracing::error!(target: LOG, file = %path.display(), "another program has deleted or replaced an open file; saving it");
    }

    fn check(&self) -> Result<(), Error> {
        let found = |path: &Path| self.report_found(path);
        self.dir
            .keep_lock(|| self.identity_file.is_foreign(), &found)?;
        if self.identity_file.format() >= Version::LOG_END {
            self.dir.record_log_end(self.log.end());
        }
        let small_files = self.dir.save_deleted(&found);
        let log = self.log.save_deleted(&found);
        let store = self.store.save_deleted(&found);
        small_files.and(log).and(store)
    }
}
