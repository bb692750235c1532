//! The section `acl`. It changes in one commit, so no client is checked against a part of it.

use std::collections::HashSet;
use std::sync::Arc;

use magpie_access::{Action, Change, Effect, Error, Pattern, Rule, Snapshot, Who};
use serde::Deserialize;
use serde_json::{Value, json};

use super::document::{parse, within};
use super::forbidden::Forbidden;
use super::plan::{Plan, Step};
use super::{Difference, DifferenceAction};
use crate::api::acl::preview::PreviewQuery;
use crate::error::ApiError;

/// An ACL rule in a configuration.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredRule {
    /// `allow` or `deny`.
    #[cfg_attr(test, schemars(with = "String"))]
    effect: Effect,
    /// `publish`, `subscribe`, `all` or `history`.
    #[cfg_attr(test, schemars(with = "String"))]
    action: Action,
    /// `everybody`, `anonymous`, `user:NAME`, `client:ID`, `user-prefix:TEXT` or
    /// `client-prefix:TEXT`.
    #[cfg_attr(test, schemars(with = "String"))]
    who: Who,
    /// A topic filter, in which `%u` stands for the user name and `%c` for the client identifier.
    #[cfg_attr(test, schemars(with = "String"))]
    pattern: Pattern,
}

pub(super) fn export(tables: &Snapshot) -> Vec<Value> {
    let entry = |it: &Rule| json!({ "effect": it.effect, "action": it.action, "who": it.who, "pattern": it.pattern });
    tables.rules().values().map(entry).collect()
}

pub(super) async fn compare(plan: &mut Plan<'_>, entries: &[Value]) -> Result<(), ApiError> {
    let rules = entries.iter().enumerate().map(|(index, entry)| {
        rule_of(entry).map_err(|error| within(&format!("acl[{index}]"), error))
    });
    let rules: Vec<Rule> = rules.collect::<Result<_, _>>()?;
    let policy = Arc::clone(&plan.policy);
    let tables = policy.tables();
    let mut seen: HashSet<&Rule> = tables.rules().values().collect();
    let add = Vec::from_iter(rules.iter().filter(|rule| seen.insert(rule)).cloned());
    let wanted: HashSet<&Rule> = rules.iter().collect();
    let surplus = Vec::from_iter(tables.rules().iter().filter(|it| !wanted.contains(it.1)));
    let pruning = PreviewQuery {
        add: add.clone(),
        remove: surplus.iter().map(|it| *it.0).collect(),
    };
    let mut change = pruning.clone();
    if !plan.params.prune {
        change.remove.clear();
    }
    let remove = change.remove.clone();
    let refusal = |error: Error| ApiError::bad_request(&error).field("acl");
    if rules.is_empty() && !remove.is_empty() {
        return Err(refusal(Error::NoRules));
    }
    tables.with_rules(rules.clone(), &remove).map_err(refusal)?;
    if tables.rules().is_empty() && !rules.is_empty() {
        let what = "once there is an ACL rule, everything that no rule allows is denied";
        plan.comparison.warnings.push(what.to_owned());
    }

    let forbidden = Forbidden::by_rules(plan, change.clone()).await?;
    // As in the other sections, an entry that stays shows the risk of pruning it.
    let mut if_pruned = None;
    if remove.len() < surplus.len() {
        if_pruned = Some(Forbidden::by_rules(plan, pruning).await?);
    }
    let mut differences = Vec::new();
    for rule in &add {
        differences.push(Difference {
            risk: forbidden
                .risk_of(rule)
                .filter(|_| rule.effect == Effect::Deny),
            ..Difference::new("acl", &text(rule), DifferenceAction::Add)
        });
    }
    for (_, rule) in surplus {
        let risk = if_pruned.as_ref().unwrap_or(&forbidden).risk_of(rule);
        differences.push(Difference {
            risk: risk.filter(|_| rule.effect == Effect::Allow),
            ..plan.surplus("acl", &text(rule))
        });
    }
    // The first rules of a cluster forbid subscriptions that none of them mentions.
    let is_marked = |it: &Difference| it.action != DifferenceAction::Keep && it.risk.is_some();
    if !differences.iter().any(is_marked)
        && let Some(first) = differences.first_mut()
        && first.risk.is_none()
    {
        first.risk = forbidden.risk();
    }
    plan.acl_change = change;
    plan.add_all(
        differences,
        Step::Access(Change::ReplaceRules { rules, remove }),
    );
    Ok(())
}

fn rule_of(entry: &Value) -> Result<Rule, ApiError> {
    let declared: DeclaredRule = parse(entry)?;
    Ok(Rule {
        effect: declared.effect,
        action: declared.action,
        who: declared.who,
        pattern: declared.pattern,
    })
}

fn text(rule: &Rule) -> String {
    format!(
        "{} {} {} {}",
        rule.effect, rule.action, rule.who, rule.pattern
    )
}
