//! The differences between a configuration and the cluster, and the commits that remove them.

use std::sync::Arc;

use magpie_access::{Change, Policy};
use magpie_broker::AnonymousAccess;
use magpie_cluster::{Cluster, NewSink, SinkUpdate};
use magpie_state::{HistoryChange, HistoryRule, SinkStart};
use serde_json::Value;

use super::document::{changed_fields, within};
use super::{Comparison, Difference, DifferenceAction as Action, Params};
use crate::api::acl::preview::PreviewQuery;
use crate::api::settings::SettingsChange;
use crate::api::{history_rules, settings, sinks};
use crate::error::ApiError;
use crate::state::SharedState;

pub(super) struct Plan<'a> {
    pub(super) state: &'a SharedState,
    pub(super) cluster: &'a Cluster,
    pub(super) policy: Arc<Policy>,
    pub(super) params: Params,
    pub(super) comparison: Comparison,
    /// The sinks whose destinations are tried before the first commit.
    pub(super) probes: Vec<NewSink>,
    /// The change of the ACL rules, which is committed before those of the users.
    pub(super) acl_change: PreviewQuery,
    /// Why the configuration is not applied, even with a confirmation.
    pub(super) objection: Option<ApiError>,
    /// Each has the path of its entry.
    steps: Vec<(String, Step)>,
    /// These come last, so that an interrupted plan has removed nothing without its replacement.
    removals: Vec<(String, Step)>,
}

/// One commit of the control group.
pub(super) enum Step {
    Settings(SettingsChange),
    Access(Change),
    SetHistory(HistoryRule),
    RemoveHistory(String),
    AddSink(Box<NewSink>),
    UpdateSink(String, Box<SinkUpdate>),
    RemoveSink(String),
}

impl<'a> Plan<'a> {
    /// Waits until this node is current, because the previous request may have gone to another.
    pub(super) async fn new(state: &'a SharedState, params: Params) -> Result<Self, ApiError> {
        let cluster = state.current_cluster().await?;
        Ok(Self {
            state,
            cluster,
            policy: state.policy()?,
            params,
            comparison: Comparison::default(),
            probes: Vec::new(),
            acl_change: PreviewQuery::default(),
            objection: None,
            steps: Vec::new(),
            removals: Vec::new(),
        })
    }

    /// The difference for an entry that only the cluster has.
    pub(super) fn surplus(&self, section: &str, name: &str) -> Difference {
        let action = if self.params.prune {
            Action::Remove
        } else {
            Action::Keep
        };
        Difference::new(section, name, action)
    }

    /// Adds a difference that has a commit of its own.
    pub(super) fn add(&mut self, difference: Difference, step: Step) {
        match difference.action {
            Action::Add | Action::Change => self.steps.push((difference.path(), step)),
            Action::Remove => self.removals.push((difference.path(), step)),
            Action::Keep => {}
        }
        self.comparison.differences.push(difference);
    }

    /// Adds the differences of a section that changes in one commit.
    pub(super) fn add_all(&mut self, differences: Vec<Difference>, step: Step) {
        if let Some(changed) = differences.iter().find(|it| it.action != Action::Keep) {
            self.steps.push((changed.section.clone(), step));
        }
        self.comparison.differences.extend(differences);
    }

    pub(super) fn planned(
        &self,
        section: &str,
        action: Action,
    ) -> impl Iterator<Item = &Difference> {
        let all = self.comparison.differences.iter();
        all.filter(move |it| it.section == section && it.action == action)
    }

    /// Checks that the added entries fit beside the `known` ones, which are only removed later.
    pub(super) fn check_capacity(
        &self,
        section: &str,
        known: usize,
        max: usize,
    ) -> Result<(), ApiError> {
        let added = self.planned(section, Action::Add).count();
        if added <= max.saturating_sub(known) {
            return Ok(());
        }
        let what = format!(
            "this adds {added} entries to the cluster's {known}, and the limit is {max}: add fewer, or remove others first"
        );
        Err(ApiError::bad_request(&what).field(section))
    }

    /// Adds a warning, unless it is known.
    pub(super) fn warn(&mut self, warning: String) {
        if !self.comparison.warnings.contains(&warning) {
            self.comparison.warnings.push(warning);
        }
    }

    pub(super) fn warn_of_lockout(&mut self) -> Result<(), ApiError> {
        let adds = |section| self.planned(section, Action::Add).next().is_some();
        let access = self.state.node()?.anonymous_access(&self.policy);
        if matches!(access, AnonymousAccess::UntilSetUp) && (adds("acl") || adds("users")) {
            let what = "once there is a user or an ACL rule, clients without credentials cannot connect, unless the nodes have --allow-anonymous";
            self.comparison.warnings.push(what.to_owned());
        }
        Ok(())
    }

    pub(super) async fn commit(mut self) -> Result<Comparison, ApiError> {
        self.steps.append(&mut self.removals);
        self.check().await?;
        let mut done: Vec<String> = Vec::new();
        for (path, step) in std::mem::take(&mut self.steps) {
            // The error is also the audit log's only record of the earlier steps.
            let warnings = step.commit(self.state).await.map_err(|mut error| {
                if !done.is_empty() {
                    error.body.error += &format!(
                        ". Already changed: {}. Apply the configuration again for the rest",
                        done.join(", ")
                    );
                }
                within(&path, error)
            })?;
            for what in warnings {
                self.warn(format!("{path}: {what}"));
            }
            done.push(path);
        }
        Ok(self.comparison)
    }

    /// The conditions that a preview does not have.
    async fn check(&mut self) -> Result<(), ApiError> {
        self.objection.take().map_or(Ok(()), Err)?;
        for difference in &self.comparison.differences {
            if let Some(risk) = &difference.risk
                && difference.action != Action::Keep
                && !self.params.confirm
            {
                let risk = format!("{}: {risk}", difference.name);
                return Err(ApiError::unconfirmed(&risk).field(difference.path()));
            }
        }
        for sink in &self.probes {
            let probed = sinks::probe(self.cluster, &sink.name, &sink.destination, &sink.filters);
            let place = format!("sinks.{}", sink.name);
            let doubt = probed.await.map_err(|error| within(&place, error))?;
            let warning = doubt.map(|it| format!("{place}: {it}"));
            self.comparison.warnings.extend(warning);
        }
        Ok(())
    }
}

impl Step {
    /// Returns the warnings about the result.
    async fn commit(self, state: &SharedState) -> Result<Vec<String>, ApiError> {
        let cluster = state.formed_cluster()?;
        let mut warnings = Vec::new();
        match self {
            Self::Settings(change) => warnings = settings::change(state, change).await?.warnings,
            Self::Access(change) => drop(state.change_access(change).await?),
            Self::SetHistory(rule) => {
                cluster
                    .history
                    .change(history_rules::change_to(cluster, &rule))
                    .await?;
                if let Some(rule) = history_rules::find(cluster, rule.filter.as_str()) {
                    warnings = history_rules::describe_new(cluster, &rule).warnings;
                }
            }
            Self::RemoveHistory(filter) => {
                cluster
                    .history
                    .change(HistoryChange::Remove { filter })
                    .await?;
            }
            Self::AddSink(sink) => {
                let added = cluster.sinks.add(NewSink::clone(&sink)).await;
                added.map_err(|error| sinks::refusal(&sink.name, error))?;
                warnings = sinks::describe_one(cluster, &sink.name).await?.warnings;
                if let SinkStart::History { from_ms } = sink.start {
                    warnings
                        .extend(history_rules::gap_warnings(cluster, &sink.filters, from_ms).await);
                }
            }
            Self::UpdateSink(name, update) => {
                let updated = cluster.sinks.update(&name, *update).await;
                updated.map_err(|error| sinks::refusal(&name, error))?;
            }
            Self::RemoveSink(name) => {
                let removed = cluster.sinks.remove(&name).await;
                removed.map_err(|error| sinks::refusal(&name, error))?;
            }
        }
        Ok(warnings)
    }
}

impl Difference {
    pub(super) fn new(section: &str, name: &str, action: Action) -> Self {
        Self {
            section: section.to_owned(),
            name: name.to_owned(),
            action,
            fields: Vec::new(),
            risk: None,
        }
    }

    /// Compares two entries with their secrets. `known` is null if the cluster has none.
    pub(super) fn between(
        section: &str,
        name: &str,
        known: &Value,
        wanted: &Value,
    ) -> Option<Self> {
        let action = if known.is_null() {
            Action::Add
        } else {
            Action::Change
        };
        let fields = changed_fields(known, wanted);
        (!fields.is_empty()).then(|| Self {
            fields,
            ..Self::new(section, name, action)
        })
    }

    pub(super) fn risky_if(self, is_risky: bool, risk: &str) -> Self {
        Self {
            risk: is_risky.then(|| risk.to_owned()),
            ..self
        }
    }

    fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }
}
