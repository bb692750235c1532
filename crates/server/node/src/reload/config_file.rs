//! Reloads the configuration file: applies the settings that can change, and names the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magpie_admin::api::reload::{FileProblem, Reloaded};
use magpie_config::Scope;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::Started;
use crate::config::{NodeConfig, Problem, StartValues};
use crate::settings::FileSettings;

/// How long a reload waits for the control group. The node keeps trying afterwards.
const RECORDED_WITHIN: Duration = Duration::from_secs(5);

/// The owner of the values that a reload can change.
pub(crate) struct ConfigFile {
    at_start: Arc<StartValues>,
    /// The file at the last reload that has applied anything.
    applied: Arc<StartValues>,
    pub(crate) settings: watch::Sender<FileSettings>,
    pub(crate) log_level: watch::Sender<String>,
}

impl ConfigFile {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self {
            at_start: Arc::clone(&config.start_values),
            applied: Arc::clone(&config.start_values),
            settings: watch::Sender::new(FileSettings {
                votes: config.start_values.votes.clone(),
                broker: config.broker.clone(),
            }),
            log_level: watch::Sender::new(config.log_level.clone()),
        }
    }

    /// A file with a problem changes nothing.
    pub(super) async fn reload(&mut self, started: &Started, report: &mut Reloaded) {
        for problem in self.read(report).await.err().unwrap_or_default() {
            let message =
                format!("no setting is reloaded, and the next start will fail: {problem}");
            add_warning(report, "config".to_owned(), message);
        }
        let Some(follower) = &started.settings else {
            return;
        };
        let recorded = tokio::time::timeout(RECORDED_WITHIN, follower.record_file()).await;
        follower.install().await;
        if recorded.is_err() {
            let message = "cluster-wide settings wait until the control group has a leader";
            return add_warning(report, "config".to_owned(), message.to_owned());
        }
        for (setting, message) in follower.unused_votes() {
            add_warning(report, setting, message);
        }
    }

    async fn read(&mut self, report: &mut Reloaded) -> Result<(), Vec<Problem>> {
        let at_start = Arc::clone(&self.at_start);
        // A blocking task fails only when the runtime is shutting down.
        let read = spawn_blocking(move || at_start.read_again()).await;
        let Some(file) = read.unwrap_or(Ok(None))? else {
            return Ok(());
        };
        self.report_restarts(&file, report);
        let changed = self.changes(&file);
        if changed.is_empty() {
            return Ok(());
        }
        let Ok(loaded) = spawn_blocking(move || NodeConfig::load(&file.layers)).await else {
            return Ok(());
        };
        let config = loaded.map_err(|it| it.0)?;
        info!(settings = ?changed, "reloaded the configuration file");
        report.reloaded.extend(changed);
        self.settings.send_modify(|it| {
            it.broker.copy_scope(&config.broker, Scope::Reloaded);
            it.votes.clone_from(&config.start_values.votes);
        });
        self.log_level.send_replace(config.log_level);
        self.applied = config.start_values;
        Ok(())
    }

    /// The settings that a reload of this file applies.
    fn changes(&self, file: &StartValues) -> BTreeSet<String> {
        let own = self.applied.differences(file).into_iter();
        let own = own.filter(|(_, key)| key.scope == Scope::Reloaded);
        let votes = &self.settings.borrow().votes;
        let voted = votes.keys().chain(file.votes.keys());
        let voted = voted.filter(|it| votes.get(*it) != file.votes.get(*it));
        own.map(|(path, _)| path).chain(voted.cloned()).collect()
    }

    fn report_restarts(&self, file: &StartValues, report: &mut Reloaded) {
        for (path, key) in self.at_start.differences(file) {
            let is_applied = key.scope == Scope::Reloaded || key.is_cluster_wide();
            if key.scope == Scope::Fixed {
                let message =
                    "is fixed when the cluster forms, so not even a restart applies the change";
                add_warning(report, path, message.to_owned());
            } else if !is_applied {
                report.needs_restart.push(path);
            }
        }
        report.needs_restart.sort();
        if !report.needs_restart.is_empty() {
            let settings = report.needs_restart.join(", ");
            warn!(
                settings,
                "changed settings take effect only after a restart"
            );
        }
    }
}

fn add_warning(report: &mut Reloaded, setting: String, message: String) {
    warn!("{setting}: {message}");
    report.warnings.push(FileProblem { setting, message });
}
