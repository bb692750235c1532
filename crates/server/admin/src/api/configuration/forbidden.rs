//! Finds the stored subscriptions that a configuration would forbid. A client that connects without
//! the permission for one loses its queued messages, even if the change is reverted a moment later.

use magpie_access::{Action, Change, Rule};
use magpie_codec::TopicFilter;

use super::plan::Plan;
use crate::api::acl::preview::offline::{self, AffectedSession, affected};
use crate::api::acl::preview::{self, PreviewQuery};
use crate::api::clients::client_id;
use crate::api::devices::SessionPage;
use crate::error::ApiError;

/// The most sessions of one user that are read.
const USER_SESSIONS_MAX: usize = 200;

const INCOMPLETE: &str = "not all sessions could be checked for subscriptions that the change forbids, which would delete their queued messages";

/// The sessions that would lose a subscription.
#[derive(Default)]
pub(super) struct Forbidden {
    sessions: usize,
    examples: Vec<AffectedSession>,
}

impl Forbidden {
    /// Checks a change of the ACL rules against all sessions, connected or offline.
    pub(super) async fn by_rules(
        plan: &mut Plan<'_>,
        change: PreviewQuery,
    ) -> Result<Self, ApiError> {
        if change.only_allows(&plan.policy) || (change.add.is_empty() && change.remove.is_empty()) {
            return Ok(Self::default());
        }
        let preview = preview::of_cluster(plan.state, change.clone()).await?;
        let connected = preview.clients.into_iter();
        let connected = connected.filter(|it| it.persistent && it.loses == "subscription");
        let examples = connected.filter_map(|it| {
            Some(AffectedSession {
                id: it.id,
                user: it.user,
                filter: it.filter?,
            })
        });
        let mut found = Self {
            sessions: preview.losing_stored,
            examples: examples.collect(),
        };
        let uncounted = Vec::from_iter(preview.missing.into_iter().flatten().map(|it| it.node));
        let mut is_complete = uncounted.is_empty();
        // The partitions know the persistent sessions of the nodes that have not counted them.
        let mut nodes = Vec::new();
        if !uncounted.is_empty() {
            let members = plan.cluster.status().members;
            let members = members.iter().filter(|it| uncounted.contains(&it.name));
            nodes.extend(members.filter_map(|it| u64::from_str_radix(&it.id, 16).ok()));
        }
        let mut attached = None;
        if !nodes.is_empty() {
            attached = Some(offline::preview(plan.cluster, &plan.policy, &change, &nodes).await);
        }
        for stored in [preview.away, attached].into_iter().flatten() {
            found.sessions += stored.losing;
            found.examples.extend(stored.clients);
            is_complete &= stored.complete;
        }
        if !is_complete {
            plan.warn(if uncounted.is_empty() {
                INCOMPLETE.to_owned()
            } else {
                let nodes = uncounted.join(", ");
                format!("{INCOMPLETE}; these nodes do not respond: {nodes}")
            });
        }
        Ok(found)
    }

    /// Checks the sessions of a superuser, to which the planned ACL rules will apply after `change`.
    pub(super) async fn by_demotion(
        plan: &mut Plan<'_>,
        user: &str,
        change: Change,
    ) -> Result<Self, ApiError> {
        let ruled = plan.acl_change.clone().applied_to(&plan.policy)?;
        let Ok(Some(tables)) = ruled.tables().with_change(change) else {
            return Ok(Self::default());
        };
        let then = ruled.followed_by(tables);
        let page = SessionPage::read(plan.cluster, user, None).await;
        let mut found = Self::default();
        for client in page.clients.iter().take(USER_SESSIONS_MAX) {
            let client = client_id(client)?;
            let session = plan.cluster.inspector.session_as_known(&client).await?;
            let lost = session.and_then(|it| affected(&plan.policy, &then, &client, &it));
            found.examples.extend(lost);
        }
        found.sessions = found.examples.len();
        if !page.missing.is_empty() || page.clients.len() > USER_SESSIONS_MAX {
            plan.warn(INCOMPLETE.to_owned());
        }
        Ok(found)
    }

    /// The risk of the whole change, if it has one.
    pub(super) fn risk(&self) -> Option<String> {
        (self.sessions > 0).then(|| self.describe(self.examples.first()))
    }

    /// The risk, if this rule concerns one of the subscriptions.
    pub(super) fn risk_of(&self, rule: &Rule) -> Option<String> {
        if self.examples.is_empty() || matches!(rule.action, Action::Publish | Action::History) {
            return None;
        }
        let levels = rule.pattern.as_str().split('/');
        let levels = levels.map(|level| if level.contains('%') { "+" } else { level });
        let pattern = TopicFilter::try_from(Vec::from_iter(levels).join("/")).ok()?;
        let example = self.examples.iter().find(|it| {
            TopicFilter::try_from(it.filter.as_str()).is_ok_and(|it| it.overlaps(&pattern))
        })?;
        Some(self.describe(Some(example)))
    }

    fn describe(&self, example: Option<&AffectedSession>) -> String {
        let sessions = match self.sessions {
            1 => "1 persistent session".to_owned(),
            count => format!("{count} persistent sessions"),
        };
        let example = example.map(|it| format!(", such as {} of the client {}", it.filter, it.id));
        format!(
            "the change forbids subscriptions of {sessions}{}; a client that reconnects loses the messages that are queued for them",
            example.unwrap_or_default()
        )
    }
}
