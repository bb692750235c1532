//! The section `acl`. It changes in one commit, so no client is checked against a part of it.

use std::collections::HashSet;

use magpie_access::{Action, Change, Effect, Error, Pattern, Rule, Snapshot, Who};
use serde::Deserialize;
use serde_json::{Value, json};

use super::document::{parse, within};
use super::plan::{Plan, Step};
use super::{Difference, DifferenceAction};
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

pub(super) fn compare(plan: &mut Plan<'_>, entries: &[Value]) -> Result<(), ApiError> {
    let rules = entries.iter().enumerate().map(|(index, entry)| {
        rule_of(entry).map_err(|error| within(&format!("acl[{index}]"), error))
    });
    let rules: Vec<Rule> = rules.collect::<Result<_, _>>()?;
    let tables = plan.policy.tables();
    let mut seen: HashSet<&Rule> = tables.rules().values().collect();
    let added = rules.iter().filter(|rule| seen.insert(rule));
    let mut differences: Vec<_> = added
        .map(|rule| Difference::new("acl", &text(rule), DifferenceAction::Add))
        .collect();

    let wanted: HashSet<&Rule> = rules.iter().collect();
    let mut remove = Vec::new();
    for (id, rule) in tables.rules() {
        if !wanted.contains(rule) {
            differences.push(plan.surplus("acl", &text(rule)));
            remove.extend(plan.params.prune.then_some(*id));
        }
    }
    let refusal = |error: Error| ApiError::bad_request(&error).field("acl");
    if rules.is_empty() && !remove.is_empty() {
        return Err(refusal(Error::NoRules));
    }
    tables.with_rules(rules.clone(), &remove).map_err(refusal)?;
    if tables.rules().is_empty() && !rules.is_empty() {
        let what = "once there is an ACL rule, everything that no rule allows is denied";
        plan.comparison.warnings.push(what.to_owned());
    }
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
