//! `/explain`: whether a user may publish to a topic or subscribe to a filter, and what settles it.

use axum::Json;
use axum::extract::State;
use magpie_access::{Action, Effect, Subject, check_name, needs_a_rule};
use magpie_codec::{Text, TopicFilter, TopicName};
use serde::{Deserialize, Serialize};

use super::query::Asked;
use super::{ApiError, acl, policy};
use crate::state::SharedState;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Question {
    action: Asks,
    /// A topic, or a filter to subscribe to.
    topic: String,
    /// None: an anonymous client.
    user: Option<String>,
    /// Client id, for rules that are about one.
    client: Option<String>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Asks {
    Publish,
    Subscribe,
}

#[derive(Serialize)]
pub(crate) struct Answer {
    allowed: bool,
    /// The reason for the verdict, for people to read.
    why: &'static str,
    /// Rules that settle it.
    rules: Vec<acl::Row>,
}

pub(crate) async fn answer(
    State(state): State<SharedState>,
    Asked(question): Asked<Question>,
) -> Result<Json<Answer>, ApiError> {
    let policy = policy(&state)?;
    let subject = Subject {
        username: question
            .user
            .as_deref()
            .map(|user| name("user", user))
            .transpose()?,
        client_id: question
            .client
            .as_deref()
            .map_or(Ok(Text::default()), |client| name("client", client))?,
        is_superuser: question
            .user
            .as_deref()
            .and_then(|name| policy.user(name))
            .is_some_and(|user| user.is_superuser),
        own_rules: None,
    };
    let wrong = |error: &dyn ToString| ApiError::bad(&error.to_string()).field("topic");
    let topic = Text::try_from(question.topic).map_err(|error| wrong(&error))?;
    let (action, filter) = match question.action {
        Asks::Publish => {
            let topic = TopicName::try_from(topic).map_err(|error| wrong(&error))?;
            (Action::Publish, topic.as_str().to_owned())
        }
        Asks::Subscribe => {
            let filter = TopicFilter::try_from(topic).map_err(|error| wrong(&error))?;
            (Action::Subscribe, filter.filter().to_owned())
        }
    };
    let settled = |allowed, why| Answer {
        allowed,
        why,
        rules: Vec::new(),
    };
    if action == Action::Publish && filter.starts_with("$SYS/") {
        return Ok(Json(settled(
            false,
            "only nodes and bridges publish below $SYS/",
        )));
    }
    if action == Action::Publish && filter.starts_with("$events/") {
        return Ok(Json(settled(false, "only nodes publish below $events/")));
    }
    if subject.is_superuser {
        return Ok(Json(settled(true, "no rule applies to a superuser")));
    }
    if policy.is_open() && needs_a_rule(&filter) {
        return Ok(Json(settled(
            false,
            "events are for those whom a rule names",
        )));
    }
    if policy.is_open() {
        return Ok(Json(settled(true, "there is no rule")));
    }
    let rules = policy.settling(&subject, action, &filter);
    let effect = rules.first().map(|(_, rule)| rule.effect);
    let rows = rules.into_iter().map(|(id, rule)| acl::Row {
        id,
        rule: rule.clone(),
    });
    Ok(Json(Answer {
        allowed: effect == Some(Effect::Allow),
        why: match effect {
            Some(Effect::Allow) => "a rule allows it",
            Some(Effect::Deny) => "a rule forbids it",
            None => "no rule allows it",
        },
        rules: rows.collect(),
    }))
}

fn name(field: &str, name: &str) -> Result<Text, ApiError> {
    check_name(name).map_err(|error| ApiError::bad(&error).field(field))?;
    Text::try_from(name).map_err(|error| ApiError::bad(&error).field(field))
}
