//! The section `history`.

use magpie_cluster::Cluster;
use magpie_state::{HISTORY_RULES_MAX, HistoryRule};
use serde_json::Value;

use super::document::{exported, parse, within};
use super::plan::{Plan, Step};
use super::{Difference, Section};
use crate::api::history_rules::{HistoryLimits, find, limits_of, stored_filter};
use crate::error::ApiError;
use crate::protection;

pub(super) fn export(cluster: &Cluster) -> Section {
    let entry = |rule: &HistoryRule| {
        let limits = limits_of(rule);
        // The options of chats are on by default, so those that are off must be named.
        let limits = if rule.has_chats {
            limits
        } else {
            exported(&limits)
        };
        (rule.filter.as_str().to_owned(), limits)
    };
    cluster.history.rules().iter().map(entry).collect()
}

/// Whether a rule with the flag `chats` stays, although the configuration does not name it.
pub(super) fn keeps_chats(plan: &Plan<'_>, wanted: Option<&Section>) -> bool {
    let stays = |filter| wanted.is_none_or(|it| !plan.params.prune && !it.contains_key(filter));
    let rules = plan.cluster.history.rules();
    rules
        .iter()
        .any(|it| it.has_chats && stays(it.filter.as_str()))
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
        let risk = protection::risk_of_ending_chats(plan.cluster, &rule)
            .or_else(|| (!is_empty).then_some("removing the rule deletes its history"));
        let difference = Difference {
            risk: risk.map(str::to_owned),
            ..plan.surplus("history", filter)
        };
        plan.add(difference, Step::RemoveHistory(filter.to_owned()));
    }
    Ok(())
}

fn compare_one(plan: &mut Plan<'_>, filter: &str, entry: &Value) -> Result<(), ApiError> {
    let mut limits = parse::<HistoryLimits>(entry)?.checked()?;
    let known = find(plan.cluster, filter);
    if limits.chats == Some(true) {
        // The default quota is computed once, so that a new budget does not change it.
        let quota = known.as_ref().map(|it| it.user_bytes_per_day);
        limits.user_bytes_per_day = limits
            .user_bytes_per_day
            .or_else(|| quota.filter(|it| *it > 0));
    }
    let rule = limits.applied_to(plan.cluster, None, stored_filter(filter)?)?;
    let before = known.as_ref().map(limits_of).unwrap_or_default();
    if let Some(difference) = Difference::between("history", filter, &before, &limits_of(&rule)) {
        let risk = known.and_then(|known| {
            if rule.retention_s < known.retention_s || rule.bytes_max < known.bytes_max {
                return Some("the lower limits delete the history beyond them");
            }
            protection::risk_of_ending_chats(plan.cluster, &known).filter(|_| !rule.has_chats)
        });
        let risk = risk.map(str::to_owned);
        plan.add(Difference { risk, ..difference }, Step::SetHistory(rule));
    }
    Ok(())
}
