//! Keeps a running node in step with the cluster-wide settings (ADR 57).
//!
//! One loop records this node's file in the control group, and adopts the values on which all files
//! agree. Another puts the stored values into effect, and never waits for a commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use magpie_admin::{SettingDefinition, SettingsCatalog};
use magpie_audit::{Audit, Change};
use magpie_broker::Node as Broker;
use magpie_cluster::{
    Cluster, ClusterSettings, Error, SettingValues, SettingsView, SharedSettings,
};
use magpie_task::Backoff;
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tracing::{info, warn};

use crate::config::cluster_wide::{self, CHECK_FILTERS};
use crate::config::{NodeConfig, risk};

const NO_CHECK: &str = "the cluster checks messages, but this node has no publish_check.url: set it, or end the checks with magpie ctl settings set publish_check.filters []";

/// The values of this node's file that can change while it runs.
pub(crate) struct FileSettings {
    /// The cluster-wide settings that it sets.
    pub(crate) votes: SettingValues,
    /// The configuration of the start, with the latest rate limits.
    pub(crate) broker: magpie_broker::Config,
}

/// Connects this node's file, the stored settings, and the parts that use them.
pub(crate) struct SettingsFollower {
    cluster: Cluster,
    broker: Broker,
    audit: Audit,
    file: watch::Receiver<FileSettings>,
    definitions: Vec<SettingDefinition>,
    at_start: Arc<ClusterSettings>,
    /// See [`magpie_admin::Config::shared_settings`].
    compared: BTreeMap<String, String>,
    /// The values in effect; `None` while they are provisional.
    installed: Mutex<Option<SettingValues>>,
}

impl SettingsFollower {
    pub(crate) fn new(
        config: &NodeConfig,
        broker: &Broker,
        audit: &Audit,
        file: watch::Receiver<FileSettings>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: broker.cluster().clone(),
            broker: broker.clone(),
            audit: audit.clone(),
            file,
            definitions: cluster_wide::definitions(),
            at_start: config.cluster.settings.get(),
            compared: config.http.shared_settings.clone(),
            installed: Mutex::default(),
        })
    }

    /// Runs until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.after_each_change(|| self.record_file()),
            self.after_each_change(|| self.install())
        );
    }

    async fn after_each_change<F: Future<Output = ()>>(&self, step: impl Fn() -> F) {
        let mut file = self.file.clone();
        loop {
            let seen = self.cluster.settings.view();
            step().await;
            tokio::select! {
                () = self.cluster.settings.changed(&seen) => {}
                Ok(()) = file.changed() => {}
            }
        }
    }

    /// Resolves when the local replica has this node's file, and all that follows from it.
    pub(crate) async fn record_file(&self) {
        loop {
            let view = self.cluster.settings.view();
            let next = self.settled(&view);
            if !view.is_current || next == *view.stored {
                return;
            }
            match self.cluster.settings.replace(next.clone()).await {
                Ok(_) => self.audit_changes(&view.stored, &next),
                Err(Error::Refused(_)) => {}
                Err(_) => {
                    Backoff::Prompt.pause().await;
                    continue;
                }
            }
            self.cluster.settings.changed(&view).await;
        }
    }

    fn settled(&self, view: &SettingsView) -> SharedSettings {
        let mut next = SharedSettings::clone(&view.stored);
        next.record_file(self.cluster.node_id(), self.votes());
        next.settle(&view.members, risk::safest);
        next
    }

    fn votes(&self) -> SettingValues {
        let file = self.file.borrow();
        let mut votes = file.votes.clone();
        // If this node abstained, the first node to restart with a check would take it out of service.
        if file.broker.publish_check.url.is_none() {
            votes.insert(CHECK_FILTERS.to_owned(), Value::Null);
        }
        votes
    }

    fn audit_changes(&self, before: &SharedSettings, after: &SharedSettings) {
        // The first agreement is no change by an operator.
        if before.agreed.is_none() {
            return;
        }
        let before = self.values(before);
        for (name, to) in self.values(after).iter().filter(|it| before[it.0] != *it.1) {
            self.audit.change(&Change {
                action: "settings.adopt",
                target: name,
                remote: None,
                key: None,
                outcome: "done",
                details: json!({ "from": before[name], "to": to }),
            });
        }
    }

    /// Puts the current values into effect, once they reflect this start.
    pub(crate) async fn install(&self) {
        let mut installed = self.installed.lock().await;
        let view = self.cluster.settings.view();
        let is_recorded = || view.stored.agreed.is_some() && self.settled(&view) == *view.stored;
        if installed.is_none() && !(view.is_current && is_recorded()) {
            return;
        }
        let values = self.values(&view.stored);
        let mut cluster = ClusterSettings::clone(&self.at_start);
        let mut broker = self.file.borrow().broker.clone();
        let health = &self.cluster.health;
        let applied = self.check_each(&values, installed.as_ref()).and_then(|()| {
            cluster_wide::apply(&values, &mut cluster, &mut broker).map_err(|it| it.to_string())
        });
        if let Err(error) = applied {
            let why = format!("this release cannot use a setting of the cluster: {error}");
            return health.object_to_settings(Some(why));
        }
        let check = &broker.publish_check;
        let lacks_check = check.url.is_none() && !check.filters.is_empty();
        health.object_to_settings(lacks_check.then(|| NO_CHECK.to_owned()));
        if lacks_check {
            warn!("{NO_CHECK}");
        }
        self.broker.reconfigure(&broker);
        self.cluster.settings.install(cluster, view.stored.revision);
        self.export_digest(&view.stored, &values);
        if let Some(before) = &*installed {
            for (setting, to) in values.iter().filter(|it| before[it.0] != *it.1) {
                info!(setting, from = %before[setting], %to, "a cluster-wide setting has changed");
            }
        } else {
            for (setting, why) in self.unused_votes() {
                warn!("{setting} {why}");
            }
        }
        *installed = Some(values);
    }

    /// Checks the values that are new to this node. They may come from a backup or another release.
    fn check_each(
        &self,
        values: &SettingValues,
        known: Option<&SettingValues>,
    ) -> Result<(), String> {
        for SettingDefinition { name, default, .. } in &self.definitions {
            let value = &values[name];
            if value != known.map_or(default, |it| &it[name]) {
                cluster_wide::check_alone(name, value).map_err(|why| {
                    format!("{name}: {why}; correct it with magpie ctl settings set")
                })?;
            }
        }
        Ok(())
    }

    /// The settings of this node's file that are not in effect, each with the reason.
    pub(crate) fn unused_votes(&self) -> Vec<(String, String)> {
        let stored = self.cluster.settings.view().stored;
        let values = self.values(&stored);
        let mut votes = self.file.borrow().votes.clone();
        votes.retain(|name, vote| values[name] != *vote);
        let explain = |(name, vote): (String, Value)| {
            let until = if stored.overrides.contains_key(&name) {
                "magpie ctl settings unset removes that value"
            } else {
                "the files of all nodes agree"
            };
            let value = &values[&name];
            (
                name,
                format!("is {vote} in this node's file, but stays {value} until {until}"),
            )
        };
        votes.into_iter().map(explain).collect()
    }

    /// Makes the digests of two nodes differ only if their files disagree.
    fn export_digest(&self, stored: &SharedSettings, values: &SettingValues) {
        if stored.agreed.is_none() {
            return;
        }
        let mut compared = self.compared.clone();
        for layer in [values, &self.file.borrow().votes, &stored.overrides] {
            compared.extend(
                layer
                    .iter()
                    .map(|(name, value)| (name.clone(), value.to_string())),
            );
        }
        magpie_admin::export_digest(&compared);
    }
}

impl SettingsCatalog for SettingsFollower {
    fn definitions(&self) -> &[SettingDefinition] {
        &self.definitions
    }

    fn values(&self, stored: &SharedSettings) -> SettingValues {
        let set = stored.effective(&self.votes());
        let value = |it: &SettingDefinition| match set.get(&it.name) {
            Some(value) => cluster_wide::safe(&it.name, value),
            None => it.default.clone(),
        };
        self.definitions
            .iter()
            .map(|it| (it.name.clone(), value(it)))
            .collect()
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        cluster_wide::find(name).map(drop)
    }

    fn parse(&self, name: &str, value: &Value) -> Result<Value, String> {
        cluster_wide::parse(name, value)
    }

    fn problems(&self, values: &SettingValues) -> Vec<(String, String)> {
        let problems =
            cluster_wide::problems(values, self.broker.config().session.publish_deadline);
        problems.into_iter().map(|it| (it.key, it.what)).collect()
    }

    fn loss(&self, name: &str, from: &Value, to: &Value) -> Option<&'static str> {
        risk::loss(name, from, to)
    }
}
