//! `/acl`: the ACL rules.

pub mod preview;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_access::{Change, Changed, RULES_MAX, Rule, RuleId};
use magpie_state::Version;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Body, LIST_BYTES_MAX, Path, Query, field_of};
use crate::keywords::lower_keywords;
use crate::route::Route;
use crate::state::SharedState;

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/acl", list)
            .scopes(&[Read])
            .with_query()
            .doc("listRules", "List the ACL rules by id. Their order does not matter: a matching deny wins over any allow.")
            .response(200, "One page."),
        Route::post("/acl", add)
            .scopes(&[Admin])
            .audited("acl.add")
            .body_bytes_max(LIST_BYTES_MAX)
            .doc("addRules", "Add an ACL rule, or a list of them atomically. A list may have 10,000 rules in 2 MiB. A rule that exists already keeps its id.")
            .response(201, "The rules apply on this node, and on the others within a heartbeat.")
            .response(400, "A rule is invalid, and none was added. The error names the rule and the field.")
            .response(409, "There are too many rules.")
            .response(500, "The cluster returned no id."),
        Route::put("/acl/{id}", replace)
            .scopes(&[Admin])
            .audited("acl.replace")
            .doc("replaceRule", "Replace an ACL rule with another one atomically. The new rule has a new id, unless it exists already. Retrying is safe.")
            .parameter("id", "The id of the old rule.")
            .response(200, "The new rule applies on this node, and on the others within a heartbeat.")
            .response(404, "The rule does not exist any more, and nothing was changed.")
            .response(409, CLUSTER_REFUSES),
        Route::delete("/acl/{id}", remove)
            .scopes(&[Admin])
            .audited("acl.remove")
            .with_query()
            .doc("removeRule", "Remove an ACL rule. Removing it again succeeds too.")
            .parameter("id", "The id of the rule.")
            .response(200, "The rule is removed.")
            .response(404, "No rule ever had this id.")
            .response(409, "It is the last rule, clients must log in, and `open` is not set."),
    ]
}

/// The query of `GET /acl`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The most entries to return.
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {LIMIT_MAX}, by default {LIMIT_DEFAULT}.")))]
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<u64>,
}

/// A page of ACL rules.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RuleList {
    /// The rules, ordered by id.
    pub rules: Vec<AclRule>,
    /// The number of rules on all pages.
    pub total: usize,
    /// The `after` for the next page; null on the last page.
    pub next: Option<u64>,
}

/// An ACL rule with its id.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AclRule {
    /// The id, which the cluster assigns.
    pub id: u64,
    /// The rule.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "NewRule"))]
    pub rule: Rule,
}

/// An ACL rule.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NewRule {
    /// Whether a match allows or denies the action.
    #[cfg_attr(test, schemars(extend("enum" = ["allow", "deny"])))]
    pub effect: String,
    /// The action that the rule applies to. `all` means `publish` and `subscribe`; a deny of `subscribe` or `all` also denies `history`.
    #[cfg_attr(test, schemars(extend("enum" = ["publish", "subscribe", "all", "history"])))]
    pub action: String,
    /// `everybody`, `anonymous`, `user:NAME` or `client:ID`. In a request, `user-prefix:TEXT` and `client-prefix:TEXT` imply `prefix`.
    pub who: String,
    /// If true, the rule applies to all user names or client ids that start with the one in `who`. Responses omit it if it is false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<bool>,
    /// A topic filter, in which `%u` stands for the user name and `%c` for the client identifier.
    pub pattern: String,
}

/// One rule, or a list. The rules are parsed apart, so that an error can name the wrong one.
#[derive(Deserialize)]
#[cfg_attr(
    test,
    derive(schemars::JsonSchema),
    schemars(description = "One rule, or a list of rules.")
)]
#[serde(untagged)]
enum NewRules {
    Many(#[cfg_attr(test, schemars(with = "Vec<NewRule>"))] Vec<Value>),
    One(#[cfg_attr(test, schemars(schema_with = "crate::openapi::single_rule"))] Value),
}

/// One rule, which is parsed apart as those of [`NewRules`] are.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline, description = ""))]
struct Replacement(#[cfg_attr(test, schemars(with = "NewRule"))] Value);

/// The rule, or `rules` if the request was a list.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
enum AddedRules {
    One(AclRule),
    Many { rules: Vec<AclRule> },
}

/// The query of `DELETE /acl/{id}`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RemovalParams {
    /// Also removes the last rule while clients must log in. Every user may then use all topics.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub open: bool,
}

/// The result of removing a rule.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RemovedRule {
    /// The number of rules that remain. Without any, every client may publish and subscribe to everything except `$events/`.
    pub left: usize,
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Params>,
) -> Result<Json<RuleList>, ApiError> {
    let limit = page.limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX);
    let policy = state.policy()?;
    let rules = policy.tables().rules();
    let after = RuleId(page.after.unwrap_or(0).saturating_add(1));
    let mut rows = rules.range(after..).map(|(id, rule)| AclRule {
        id: id.0,
        rule: rule.clone(),
    });
    let shown: Vec<AclRule> = rows.by_ref().take(limit).collect();
    let next = rows.next().and_then(|_| shown.last().map(|row| row.id));
    Ok(Json(RuleList {
        rules: shown,
        total: rules.len(),
        next,
    }))
}

async fn add(
    State(state): State<SharedState>,
    Body(body): Body<NewRules>,
) -> Result<(StatusCode, Extension<Details>, Json<AddedRules>), ApiError> {
    let added = match body {
        NewRules::Many(rules) => AddedRules::Many {
            rules: add_all(&state, rules).await?,
        },
        NewRules::One(rule) => AddedRules::One(add_one(&state, rule_of(rule)?).await?),
    };
    let details = Extension(Details(json!(added)));
    Ok((StatusCode::CREATED, details, Json(added)))
}

async fn add_one(state: &SharedState, rule: Rule) -> Result<AclRule, ApiError> {
    match state
        .change_access(Change::AddRule { rule: rule.clone() })
        .await?
    {
        Some(Changed::Rule(id)) => Ok(AclRule { id: id.0, rule }),
        _ => Err(without_id()),
    }
}

async fn add_all(state: &SharedState, rules: Vec<Value>) -> Result<Vec<AclRule>, ApiError> {
    let rules = rules_of(rules)?;
    match &rules[..] {
        [] => return Ok(Vec::new()),
        [rule] => return Ok(vec![add_one(state, rule.clone()).await?]),
        _ => {}
    }
    let change = Change::AddRules {
        rules: rules.clone(),
    };
    match state.change_access(change).await? {
        Some(Changed::Rules(ids)) => {
            let rows = ids.into_iter().zip(rules);
            Ok(rows.map(|(id, rule)| AclRule { id: id.0, rule }).collect())
        }
        _ => Err(without_id()),
    }
}

fn without_id() -> ApiError {
    ApiError::internal("the rule has no id")
}

fn rules_of(list: Vec<Value>) -> Result<Vec<Rule>, ApiError> {
    let count = list.len();
    if count > RULES_MAX {
        let what = format!("{count} rules exceed the limit of {RULES_MAX} per cluster");
        return Err(ApiError::bad_request(&what));
    }
    let rules = (1..).zip(list).map(|(number, rule)| {
        rule_of(rule).map_err(|error| error.context(&format!("rule {number} of the list")))
    });
    rules.collect()
}

/// Unlike other bodies, a rule holds no secret, so the error may quote it.
fn rule_of(mut body: Value) -> Result<Rule, ApiError> {
    lower_keywords::<Rule>(&mut body);
    serde_path_to_error::deserialize(body)
        .map_err(|error| ApiError::bad_request(error.inner()).field_if_known(field_of(&error)))
}

async fn replace(
    State(state): State<SharedState>,
    Path(id): Path<u64>,
    Body(Replacement(body)): Body<Replacement>,
) -> Result<(Extension<Details>, Json<AclRule>), ApiError> {
    let rule = rule_of(body)?;
    let cluster = state.current_cluster().await?;
    let old = state.policy()?.tables().rules().get(&RuleId(id)).cloned();
    if old.as_ref().is_some_and(|old| *old != rule) {
        let (id, rule) = (RuleId(id), rule.clone());
        // Only the first of two simultaneous edits may take effect.
        let change = match cluster.allows(Version::RULE_REPLACEMENT) {
            true => Change::ReplaceRule { id, rule },
            false => Change::ReplaceRules {
                rules: vec![rule],
                remove: vec![id],
            },
        };
        state.change_access(change).await?;
    }
    // A retry finds only the new rule. If both are absent, another request has changed the old one.
    let policy = state.policy()?;
    let found = policy.tables().rules().iter().find(|it| *it.1 == rule);
    let absent = || ApiError::not_found(format!("there is no rule {id}: list the rules again"));
    let new = AclRule {
        id: found.ok_or_else(absent)?.0.0,
        rule,
    };
    let details = Details(json!({ "old": old, "new": new }));
    Ok((Extension(details), Json(new)))
}

async fn remove(
    State(state): State<SharedState>,
    Path(id): Path<u64>,
    Query(params): Query<RemovalParams>,
) -> Result<(Extension<Details>, Json<RemovedRule>), ApiError> {
    let id = RuleId(id);
    state.current_cluster().await?;
    let policy = state.policy()?;
    let rules = policy.tables().rules();
    let rule = rules.get(&id).cloned();
    let keeps_last = !params.open && state.node()?.requires_login(&policy);
    if keeps_last && rule.is_some() && rules.len() == 1 {
        let what = format!(
            "rule {id} is the last one, and without it every user could read and write all topics and groups. Add another rule first, or confirm with --open (API: open=true)"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, what).field("open"));
    }
    // Another request may remove the other rules meanwhile.
    let change = if keeps_last {
        Change::RemoveRuleUnlessLast { id }
    } else {
        Change::RemoveRule { id }
    };
    let changed = state.change_access(change).await?;
    changed.ok_or_else(|| ApiError::not_found(format!("there is no rule {id}")))?;
    let left = state.policy()?.tables().rules().len();
    Ok((Extension(Details(json!(rule))), Json(RemovedRule { left })))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_invalid_rule_is_named_with_its_field() {
        let good =
            json!({ "effect": "allow", "action": "all", "who": "everybody", "pattern": "a" });
        for field in ["effect", "action", "who", "pattern"] {
            let (mut mistyped, mut incomplete) = (good.clone(), good.clone());
            mistyped[field] = json!("#x");
            incomplete.as_object_mut().unwrap().remove(field);
            for wrong in [mistyped, incomplete] {
                let error = rules_of(vec![good.clone(), wrong]).unwrap_err();
                assert_eq!(error.body.field.as_deref(), Some(field), "{error:?}");
                assert!(error.body.error.starts_with("rule 2 "), "{error:?}");
            }
        }
    }
}
