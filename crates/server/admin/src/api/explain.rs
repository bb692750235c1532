//! `/explain`: whether a user may publish, subscribe or read history, and which ACL rules or memberships decide it.

mod message;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Backend, Read};
use magpie_access::{Action, Effect, Policy, Subject, check_name, needs_a_rule};
use magpie_broker::{Login, queue_group};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{HistoryRule, TopicMembership, VisibleHistory, any_covering};
use serde::{Deserialize, Serialize};

pub use self::message::{MessageExplanation, MessageParams};
use super::acl;
use super::memberships::Membership;
use crate::error::ApiError;
use crate::extract::Query;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/explain", explain)
            .scopes(&[Read, Backend])
            .with_query()
            .doc(
                "explainAccess",
                "Check whether a user may publish, subscribe or read history, and by which rules or memberships. A user who is banned or cannot connect to this node may not. Rules \
                 that come from a token or from the HTTP authenticator are not considered.",
            )
            .response(200, "The decision."),
        message::route(),
    ]
}

/// The query of `GET /explain`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The action to check.
    pub action: CheckedAction,
    /// The topic to publish to, or the topic filter to subscribe to or to read.
    pub topic: String,
    /// The user name. By default, an anonymous client.
    pub user: Option<String>,
    /// The client identifier, for rules that depend on it.
    pub client: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would make the schema a oneOf")]
pub enum CheckedAction {
    Publish,
    Subscribe,
    History,
}

/// An access decision with its reason.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explanation {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The reason, for people to read.
    pub why: String,
    /// The rules that deny the action, or else those that allow it.
    pub rules: Vec<acl::AclRule>,
    /// The user's memberships that allow the action. A rule that denies it wins over them.
    pub memberships: Vec<Membership>,
}

async fn explain(
    State(state): State<SharedState>,
    Query(params): Query<Params>,
) -> Result<Json<Explanation>, ApiError> {
    let policy = state.policy()?;
    let (action, filter) = params.request()?;
    let mut subject = params.subject(&policy)?;
    let login = state.node()?.login(&policy, params.user.as_deref());
    if login == Login::Nameless {
        subject.username = None;
    }
    let mut answer = by_rules(&policy, &subject, action, &filter);
    let cluster = state.cluster()?;
    if let (Some(user), true) = (&subject.username, cluster.memberships.are_used()) {
        let (_, all) = cluster.memberships.of_user(user, "", u32::MAX).await?;
        // The topic as it was given, because no membership covers a shared subscription.
        any_covering(
            &all,
            |it| it.filter.as_str(),
            &params.topic,
            |it: &TopicMembership| {
                let grants = match action {
                    Action::Publish => it.options.may_publish,
                    Action::Subscribe | Action::All => true,
                    Action::History => it.options.history != VisibleHistory::None,
                };
                answer
                    .memberships
                    .extend(grants.then(|| Membership::new(cluster, it)));
                false
            },
        );
        if !answer.allowed && answer.rules.is_empty() && !answer.memberships.is_empty() {
            (answer.allowed, answer.why) = (true, String::from("a membership allows it"));
        }
    }
    if let Some(group) = params.queue_group() {
        let topics = group.filter();
        answer = answer.with_group(by_rules(&policy, &subject, action, topics), topics);
    }
    if action == Action::History {
        let asked = TopicFilter::try_from(filter.as_str());
        let is_kept =
            |it: &HistoryRule| asked.as_ref().is_ok_and(|asked| asked.overlaps(&it.filter));
        if !cluster.history.rules().iter().any(is_kept) {
            answer.why += ", but no history rule keeps its messages: see `magpie ctl history set`";
        }
    }
    let ban = policy.name_ban(
        &subject.client_id,
        subject.username.as_deref(),
        state.clock().earlier().ms(),
    );
    let obstacle = match login {
        _ if ban.is_some() => Some("the user or the client id is banned"),
        Login::UnknownUser => Some("there is no such user"),
        Login::NoPassword => Some("the user has no password, and auth.certificate_name is not set"),
        Login::NeedsCredentials => {
            Some("a client without credentials cannot connect unless allow_anonymous is set")
        }
        Login::Nameless | Login::Possible => None,
    };
    if let Some(obstacle) = obstacle {
        answer.allowed = false;
        answer.why = format!("{obstacle}; apart from that, {}", answer.why);
    } else if login == Login::Nameless && !policy.is_open() {
        answer.why +=
            "; while there are no users, a client counts as anonymous whatever name it gives";
    }
    Ok(Json(answer))
}

impl Params {
    fn subject(&self, policy: &Policy) -> Result<Subject, ApiError> {
        let (user, client) = (self.user.as_deref(), self.client.as_deref());
        let known = user.and_then(|name| policy.user(name));
        let client_id = client.map(|client| name("client", client)).transpose()?;
        Ok(Subject {
            username: user.map(|user| name("user", user)).transpose()?,
            client_id: client_id.unwrap_or_default(),
            is_superuser: known.is_some_and(|user| user.is_superuser),
            own_rules: None,
        })
    }

    /// The share group that a subscription to `$queue/` also joins.
    fn queue_group(&self) -> Option<TopicFilter> {
        let filter = TopicFilter::try_from(self.topic.as_str()).ok()?;
        queue_group(&filter).filter(|_| self.action == CheckedAction::Subscribe)
    }

    /// The action, and the topic or filter as rules see it.
    fn request(&self) -> Result<(Action, String), ApiError> {
        let topic = self.topic.as_str();
        let request = match self.action {
            CheckedAction::Publish => {
                TopicName::try_from(topic).map(|it| (Action::Publish, it.as_str().to_owned()))
            }
            CheckedAction::Subscribe => {
                TopicFilter::try_from(topic).map(|it| (Action::Subscribe, it.filter().to_owned()))
            }
            CheckedAction::History => {
                TopicFilter::try_from(topic).map(|it| (Action::History, it.filter().to_owned()))
            }
        };
        request.map_err(|error| ApiError::bad_request(&error).field("topic"))
    }
}

impl Explanation {
    /// Adds the decision about the share group of `topics` to that about a literal `$queue/`
    /// filter. As in SUBACK, the share group decides.
    fn with_group(mut self, mut group: Self, topics: &str) -> Self {
        if !group.allowed {
            group.why = format!(
                "$queue/{topics} needs the permission for {topics}, and {}",
                group.why
            );
            return group;
        }
        let clause = |it: &Self, source: &str| match it.allowed {
            true => format!("messages from {source} arrive, because {}", it.why),
            false => format!("nothing from {source} arrives, because {}", it.why),
        };
        self.why = format!(
            "{}; {}",
            clause(&group, topics),
            clause(&self, &format!("the literal topics $queue/{topics}"))
        );
        self.allowed = true;
        self.rules.extend(group.rules);
        self.rules.sort_by_key(|it| it.id);
        self.rules.dedup_by_key(|it| it.id);
        self
    }

    fn without_rules(allowed: bool, why: &str) -> Self {
        Self {
            allowed,
            why: why.to_owned(),
            rules: Vec::new(),
            memberships: Vec::new(),
        }
    }
}

/// The decision for a client that is connected.
fn by_rules(policy: &Policy, subject: &Subject, action: Action, filter: &str) -> Explanation {
    let decided = Explanation::without_rules;
    if action == Action::Publish && filter.starts_with("$SYS/") {
        return decided(false, "only nodes and bridges publish below $SYS/");
    }
    if action == Action::Publish && filter.starts_with("$events/") {
        return decided(false, "only nodes publish below $events/");
    }
    if action == Action::Publish && filter.starts_with("$from/") {
        return decided(false, "only nodes publish below $from/");
    }
    if subject.is_superuser {
        return decided(true, "no rule applies to a superuser");
    }
    if policy.is_open() && needs_a_rule(filter) {
        return decided(false, "subscribing to events needs a rule that allows it");
    }
    if policy.is_open() {
        return decided(true, "there is no rule");
    }
    let rules = policy.settling(subject, action, filter);
    let verdict = match rules.first().map(|(_, rule)| rule.effect) {
        Some(Effect::Allow) => decided(true, "a rule allows it"),
        Some(Effect::Deny) => decided(false, "a rule forbids it"),
        None => decided(false, "no rule allows it"),
    };
    let rows = rules.into_iter().map(|(id, rule)| acl::AclRule {
        id: id.0,
        rule: rule.clone(),
    });
    Explanation {
        rules: rows.collect(),
        ..verdict
    }
}

fn name(field: &str, name: &str) -> Result<Text, ApiError> {
    check_name(name).map_err(|error| ApiError::bad_request(&error).field(field))?;
    Text::try_from(name).map_err(|error| ApiError::bad_request(&error).field(field))
}
