//! The section `acl`. It changes in one commit, so no client is checked against a part of it.

use std::collections::HashSet;
use std::sync::Arc;

use axum::http::StatusCode;
use magpie_access::{Action, Change, Effect, Error, Pattern, Rule, RuleId, Snapshot, Who};
use serde::Deserialize;
use serde_json::{Value, json};

use super::document::{parse, within};
use super::forbidden::Forbidden;
use super::plan::{Plan, Step};
use super::{Difference, DifferenceAction};
use crate::api::acl::preview::PreviewQuery;
use crate::error::ApiError;
use crate::protection;

/// The most warnings about wider rules.
const WARNINGS_MAX: usize = 5;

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

/// With `has_chats`, the cluster keeps at least the [closing rule](Rule::closing).
pub(super) async fn compare(
    plan: &mut Plan<'_>,
    entries: &[Value],
    has_chats: bool,
) -> Result<(), ApiError> {
    let rules = entries.iter().enumerate().map(|(index, entry)| {
        rule_of(entry).map_err(|error| within(&format!("acl[{index}]"), error))
    });
    let mut rules: Vec<Rule> = rules.collect::<Result<_, _>>()?;
    let policy = Arc::clone(&plan.policy);
    let tables = policy.tables();
    let mut seen: HashSet<&Rule> = tables.rules().values().collect();
    let closes = has_chats && rules.is_empty() && (policy.is_open() || plan.params.prune);
    if closes || (has_chats && seen.contains(&Rule::closing())) {
        rules.push(Rule::closing());
    }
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
        check_narrowing(plan, &rules, &add, &surplus);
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
            ..Difference::new("acl", &rule.to_string(), DifferenceAction::Add)
        });
    }
    for (_, rule) in surplus {
        let risk = if_pruned.as_ref().unwrap_or(&forbidden).risk_of(rule);
        differences.push(Difference {
            risk: risk.filter(|_| rule.effect == Effect::Allow),
            ..plan.surplus("acl", &rule.to_string())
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
    if closes && policy.is_open() {
        differences[0].risk = protection::risk_of_closing(plan.cluster)
            .await?
            .map(str::to_owned);
    }
    plan.acl_change = change;
    plan.add_all(
        differences,
        Step::Access(Change::ReplaceRules { rules, remove }),
    );
    Ok(())
}

/// Without `prune`, a rule that the configuration has narrowed would stay beside its successor.
fn check_narrowing(plan: &mut Plan<'_>, rules: &[Rule], added: &[Rule], kept: &[(&RuleId, &Rule)]) {
    let added: HashSet<&Rule> = added.iter().collect();
    let kept = Vec::from_iter(
        kept.iter()
            .map(|it| it.1)
            .filter(|it| it.effect == Effect::Allow),
    );
    let allows = rules
        .iter()
        .filter(|it| it.effect == Effect::Allow && **it != Rule::closing());
    let mut warnings = Vec::new();
    for rule in allows {
        let is_within = rule.is_within();
        let includes =
            |wide: &Rule, narrow: &Rule| wide.action.includes(Effect::Allow, narrow.action);
        let mut wider = kept.iter().filter(|it| is_within(it));
        let covering = wider.clone().find(|it| includes(it, rule));
        // The same clients and topics with fewer actions are no wider.
        let partly = || wider.find(|it| includes(rule, it) && !it.is_within()(rule));
        let Some(wide) = covering.or_else(partly) else {
            continue;
        };
        let what = format!(
            "the cluster's rule \"{wide}\" allows more than \"{rule}\", and stays without --prune (API: prune=true)"
        );
        if covering.is_some() && added.contains(rule) {
            let remedy = "Nothing is changed until you use --prune, remove that rule, or add it to the configuration";
            let error = ApiError::new(StatusCode::CONFLICT, format!("{what}. {remedy}"));
            plan.warn(error.body.error.clone());
            plan.objection = Some(error.field("acl"));
            return;
        }
        warnings.push(what);
    }
    for warning in warnings.into_iter().take(WARNINGS_MAX) {
        plan.warn(warning);
    }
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
