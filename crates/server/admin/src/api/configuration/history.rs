//! The section `history`.

use magpie_cluster::Cluster;
use magpie_state::{HISTORY_RULES_MAX, HistoryRule};
use serde_json::Value;

use super::document::{exported, parse, within};
use super::plan::{Plan, Step};
use super::{Difference, Section};
use crate::api::history_rules::{HistoryLimits, find, limits_of, stored_filter};
use crate::error::ApiError;

pub(super) fn export(cluster: &Cluster) -> Section {
    let entry = |it: &HistoryRule| (it.filter.as_str().to_owned(), exported(&limits_of(it)));
    cluster.history.rules().iter().map(entry).collect()
}

pub(super) async fn compare(plan: &mut Plan<'_>, wanted: &Section) -> Result<(), ApiError> {
    for (filter, entry) in wanted {
        compare_one(plan, filter, entry)
            .map_err(|error| within(&format!("history.{filter}"), error))?;
    }
    let mut rules = plan.cluster.history.rules();
    plan.check_capacity("history", rules.len(), HISTORY_RULES_MAX)?;
    rules.retain(|it| !wanted.contains_key(it.filter.as_str()));
    if rules.is_empty() {
        return Ok(());
    }
    let usage = plan.cluster.history.usage().await.unwrap_or_default();
    for rule in rules {
        let filter = rule.filter.as_str();
        let is_empty = usage
            .iter()
            .any(|it| it.rule.id == rule.id && it.bytes == 0);
        let risk = "removing the rule deletes its history";
        let difference = plan.surplus("history", filter).risky_if(!is_empty, risk);
        plan.add(difference, Step::RemoveHistory(filter.to_owned()));
    }
    Ok(())
}

fn compare_one(plan: &mut Plan<'_>, filter: &str, entry: &Value) -> Result<(), ApiError> {
    let limits = parse::<HistoryLimits>(entry)?.checked()?;
    let rule = limits.applied_to(None, stored_filter(filter)?);
    let known = find(plan.cluster, filter);
    let before = known.as_ref().map(limits_of).unwrap_or_default();
    if let Some(difference) = Difference::between("history", filter, &before, &limits_of(&rule)) {
        let is_lower = known
            .is_some_and(|it| rule.retention_s < it.retention_s || rule.bytes_max < it.bytes_max);
        let risk = "the lower limits delete the history beyond them";
        plan.add(difference.risky_if(is_lower, risk), Step::SetHistory(rule));
    }
    Ok(())
}
