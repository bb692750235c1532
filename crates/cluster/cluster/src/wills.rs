//! Decides whether a due will is published.
//!
//! It needs the same permission as a scheduled message. But a ban or a revoked token stops only a
//! post to a chat: without its status will, the device would appear to be online for ever.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use magpie_archive::History;
use magpie_chats::memberships::TopicMemberships;
use magpie_codec::TopicFilter;
use magpie_control::Access;
use magpie_delivery::sessions::outbox::WillCheck;
use magpie_state::{Permit, Publish};
use tokio::time::Instant;

use crate::permission::{self, Permission, READS_MAX};

/// How long wills wait for the control group to confirm the local policy, beyond the cluster's
/// latency. After that, those that the policy allows are published.
const CONFIRM_WITHIN: Duration = Duration::from_millis(500);
/// The most members among which another publisher is looked for.
const MEMBERS_MAX: u32 = 1000;

/// The state on which the permission of a will depends.
pub(crate) struct Wills {
    pub(crate) access: Access,
    pub(crate) memberships: Arc<TopicMemberships>,
    pub(crate) history: History,
}

impl Wills {
    pub(crate) fn into_check(self) -> WillCheck {
        let this = Arc::new(self);
        Arc::new(move |due, since| Box::pin(Arc::clone(&this).check(due, since)))
    }

    async fn check(
        self: Arc<Self>,
        due: Vec<(Permit, Publish)>,
        since: Instant,
    ) -> Option<Vec<bool>> {
        let within = CONFIRM_WITHIN + self.access.confirmation_latency();
        let confirming = self.access.confirm_policy_as_of(since);
        let is_confirmed = tokio::time::timeout(within, confirming).await.is_ok();
        if !is_confirmed && !self.access.is_policy_current() {
            return None;
        }
        let checked = permission::check(&self.access, &self.memberships, &due).await?;
        let all = checked.into_iter().zip(&due);
        let decisions =
            Vec::from_iter(all.map(|(it, (permit, will))| self.allows(it, *permit, will)));
        let decisions = stream::iter(decisions).buffered(READS_MAX).boxed();
        let mut allowed: Vec<_> = Option::from_iter(decisions.collect::<Vec<_>>().await)?;
        if let Some(denied) = allowed.iter().position(|it| !it) {
            magpie_failpoint::case!(
                "a will is denied after a slow confirmation",
                is_confirmed && since.elapsed() > CONFIRM_WITHIN
            );
            if !is_confirmed {
                // The policy may be outdated, which is no reason to drop a will for good.
                allowed.truncate(denied);
            }
        }
        Some(allowed)
    }

    async fn allows(&self, permission: Permission, permit: Permit, will: &Publish) -> Option<bool> {
        match permission {
            Permission::Granted if !self.is_revoked(permit, will) => Some(true),
            Permission::Granted | Permission::LockedOut => Box::pin(self.is_status(will)).await,
            Permission::Denied => Some(false),
        }
    }

    /// Whether the user's tokens were revoked after the CONNECT, whose time the will still has.
    fn is_revoked(&self, permit: Permit, will: &Publish) -> bool {
        let policy = Arc::clone(&self.access.policy().borrow());
        let connected_s = Some(will.published_ms / 1000);
        let user = will.user().filter(|_| permit != Permit::User);
        user.is_some_and(|it| policy.is_revoked(it, connected_s, self.access.ban_time_ms()))
    }

    /// Whether the will is no post to a chat. A status topic can have members too, who follow it.
    /// But it then has no history, and only one publisher.
    async fn is_status(&self, will: &Publish) -> Option<bool> {
        let topic = &will.message.topic;
        let mut rules = self.history.rules();
        rules.retain(|it| it.filter.matches(topic));
        let mut grants = match will.user() {
            Some(user) => self.memberships.of_user(user, "", u32::MAX).await.ok()?.1,
            None => Vec::new(),
        };
        grants.retain(|it| it.options.may_publish && it.filter.matches(topic));
        let has_edits = rules.iter().any(|it| it.edit_within_s > 0);
        if has_edits || (!grants.is_empty() && !will.retain) {
            return Some(false);
        }
        let mut groups = BTreeSet::from_iter(grants.into_iter().map(|it| it.filter));
        groups.insert(TopicFilter::from(topic.clone()));
        for group in groups {
            let members = self
                .memberships
                .of_filter(&group, "", MEMBERS_MAX, crate::WantedTexts::None)
                .await
                .ok()?;
            let has_history = !members.is_empty() && !rules.is_empty();
            let mut others = members.iter().filter(|it| Some(&it.user) != will.user());
            if has_history || others.any(|it| it.options.may_publish) {
                return Some(false);
            }
        }
        Some(true)
    }
}
