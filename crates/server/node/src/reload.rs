//! Reloads settings, certificates and secrets while a node runs: all of them on request, and some when their files change.
//!
//! One task does all reloads, in turn. Each [`Part`] is reloaded as a whole or keeps its previous value. A failure sets `magpie_reload_failed`, and
//! so raises an alarm, until a later reload succeeds.

mod config_file;
mod part;
mod watch;

use std::time::Duration;

use magpie_admin::api::reload::{FileProblem, ReloadRequest, Reloaded};
use magpie_audit::Audit;
use magpie_config::Problem;
use magpie_transport::Https;
use tokio::sync::mpsc;
use tracing::{error, warn};

use crate::config::NodeConfig;
use config_file::ConfigFile;
pub(crate) use part::Started;
use part::{Outcome, Part};
use watch::{Change, Watch};

/// The pause between two reads of the watched files.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Everything that a node can reload.
pub(crate) struct Reloader {
    entries: Vec<Entry>,
    pub(crate) file: ConfigFile,
}

struct Entry {
    part: Part,
    /// `None` if only a request reloads the part.
    watch: Option<Watch>,
    /// A reload is due as soon as the cluster or the broker has started.
    is_pending: bool,
}

impl Reloader {
    /// Notes the present content of the watched files. Call it before the cluster and the broker read them, so that no change is missed.
    pub(crate) async fn new(config: &NodeConfig, audit: &Audit, https: Option<&Https>) -> Self {
        let mut entries = Vec::new();
        for part in Part::all(config, audit, https) {
            for setting in &part.settings {
                magpie_metrics::RELOAD_FAILED.with(setting.clone()).set(0);
                for outcome in ["loaded", "failed"] {
                    magpie_metrics::RELOADS_TOTAL
                        .with(setting.clone(), outcome)
                        .increment(0);
                }
            }
            let watch = match part.watched.is_empty() {
                true => None,
                false => Some(Watch::new(watch::read(&part.watched).await)),
            };
            entries.push(Entry {
                part,
                watch,
                is_pending: false,
            });
        }
        Self {
            entries,
            file: ConfigFile::new(config),
        }
    }

    /// Runs until the task is aborted.
    pub(crate) async fn run(
        mut self,
        mut requests: mpsc::Receiver<ReloadRequest>,
        mut started: tokio::sync::watch::Receiver<Started>,
    ) {
        let mut check = Box::pin(tokio::time::sleep(CHECK_EVERY));
        loop {
            tokio::select! {
                Some(first) = requests.recv() => {
                    // One reload answers all requests that were made before it began.
                    let others = std::iter::from_fn(|| requests.try_recv().ok());
                    let callers: Vec<_> = std::iter::once(first).chain(others).collect();
                    let started = started.borrow().clone();
                    let report = self.reload_all(&started).await;
                    for caller in callers {
                        // A signal does not wait for the result.
                        let _ = caller.send(report.clone());
                    }
                }
                Ok(()) = started.changed() => {
                    let started = started.borrow_and_update().clone();
                    for entry in self.entries.iter_mut().filter(|it| it.is_pending) {
                        entry.reload(&started).await;
                    }
                }
                () = &mut check => {
                    let started = started.borrow().clone();
                    for entry in &mut self.entries {
                        entry.reload_if_changed(&started).await;
                    }
                    check.set(tokio::time::sleep(CHECK_EVERY));
                }
            }
        }
    }

    async fn reload_all(&mut self, started: &Started) -> Reloaded {
        let mut report = Reloaded::default();
        let listed = |problems: Vec<Problem>| {
            problems.into_iter().map(|it| FileProblem {
                setting: it.key,
                message: it.what,
            })
        };
        for entry in &mut self.entries {
            let outcome = entry.reload(started).await;
            let settings = entry.part.settings.iter().cloned();
            match outcome {
                Outcome::Loaded(warnings) => {
                    report.reloaded.extend(settings);
                    report.warnings.extend(listed(warnings));
                }
                Outcome::Failed(problems) => report.failed.extend(listed(problems)),
                Outcome::NotStarted => report.pending.extend(settings),
            }
        }
        self.file.reload(started, &mut report).await;
        report
    }
}

impl Entry {
    async fn reload(&mut self, started: &Started) -> Outcome {
        // This is read first, so that a change during the reload causes another one.
        let contents = watch::read(&self.part.watched).await;
        let outcome = self.part.reload(started).await;
        if let Some(watch) = &mut self.watch {
            watch.note_reload(contents, matches!(outcome, Outcome::Failed(_)));
        }
        self.record(&outcome);
        outcome
    }

    async fn reload_if_changed(&mut self, started: &Started) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        match watch.check(watch::read(&self.part.watched).await) {
            None => {}
            Some(Change::Settled) => drop(self.reload(started).await),
            Some(Change::LostIntermediates(setting)) => {
                let what = "the new file lacks the intermediate CA certificates that the previous one had: add them, or run magpie ctl reload if that is intended";
                error!("{setting}: {what}; the previous certificate stays in use");
                self.record(&Outcome::Failed(vec![Problem::new(setting, what)]));
            }
        }
    }

    fn record(&mut self, outcome: &Outcome) {
        self.is_pending = matches!(outcome, Outcome::NotStarted);
        let problems = match outcome {
            Outcome::Loaded(warnings) => {
                for warning in warnings {
                    warn!("{warning}");
                }
                &[][..]
            }
            Outcome::Failed(problems) => problems,
            Outcome::NotStarted => return,
        };
        for setting in &self.part.settings {
            let has_failed = problems.iter().any(|it| it.key == *setting);
            magpie_metrics::RELOAD_FAILED
                .with(setting.clone())
                .set(u8::from(has_failed));
            let outcome = match (has_failed, problems.is_empty()) {
                (true, _) => "failed",
                (false, true) => "loaded",
                (false, false) => continue,
            };
            magpie_metrics::RELOADS_TOTAL
                .with(setting.clone(), outcome)
                .increment(1);
        }
    }
}

pub(crate) fn in_one_line(problems: &[Problem]) -> String {
    let lines = problems.iter().map(Problem::to_string);
    lines.collect::<Vec<_>>().join("; ")
}
