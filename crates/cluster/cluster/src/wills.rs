//! Decides whether a due will is published.
//!
//! It needs the same permission as a scheduled message. But without its status will, a device would
//! appear to be online for ever. So after a ban or a revocation, a status will without a delay is
//! still published. One with a delay could come days later, and only clears the device's status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use magpie_archive::History;
use magpie_chats::memberships::TopicMemberships;
use magpie_codec::TopicFilter;
use magpie_control::Access;
use magpie_delivery::sessions::outbox::{DueWill, WillCheck, WillFate};
use magpie_state::{Permit, Publish};
use tokio::time::Instant;

use crate::permission::{self, Permission, READS_MAX, RevocationLists};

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
    pub(crate) revocation_lists: RevocationLists,
}

impl Wills {
    pub(crate) fn into_check(self) -> WillCheck {
        let this = Arc::new(self);
        Arc::new(move |due, since| Box::pin(Arc::clone(&this).check(due, since)))
    }

    async fn check(self: Arc<Self>, due: Vec<DueWill>, since: Instant) -> Option<Vec<WillFate>> {
        let within = CONFIRM_WITHIN + self.access.confirmation_latency();
        let confirming = self.access.confirm_policy_as_of(since);
        let is_confirmed = tokio::time::timeout(within, confirming).await.is_ok();
        if !is_confirmed && !self.access.is_policy_current() {
            return None;
        }
        let publishes = Vec::from_iter(due.iter().map(|it| (it.permit, it.publish.clone())));
        let checked = permission::check(&self.access, &self.memberships, &publishes).await?;
        let chains = due
            .iter()
            .map(|it| it.certificates.clone().unwrap_or_default());
        let revoked = self.revocation_lists.are_revoked(chains.collect()).await?;
        let all = due.iter().zip(checked).zip(revoked);
        let decisions =
            Vec::from_iter(all.map(|((will, it), is_revoked)| self.fate(will, it, is_revoked)));
        let decisions = stream::iter(decisions).buffered(READS_MAX).boxed();
        let mut fates: Vec<_> = Option::from_iter(decisions.collect::<Vec<_>>().await)?;
        if let Some(denied) = fates.iter().position(|it| *it != WillFate::Published) {
            magpie_failpoint::case!(
                "a will is denied after a slow confirmation",
                is_confirmed && since.elapsed() > CONFIRM_WITHIN
            );
            if !is_confirmed {
                // The policy may be outdated, which is no reason to drop a will for good.
                fates.truncate(denied);
            }
        }
        Some(fates)
    }

    async fn fate(
        &self,
        due: &DueWill,
        permission: Permission,
        has_revoked_certificate: bool,
    ) -> Option<WillFate> {
        let will = &due.publish;
        let is_revoked = has_revoked_certificate || self.is_revoked(due.permit, will);
        let is_delayed = due.certificates.is_some();
        Some(match permission {
            Permission::Denied => WillFate::Dropped,
            Permission::Granted if !is_revoked => WillFate::Published,
            _ if is_delayed && will.retain => WillFate::Clears,
            _ if !is_delayed && Box::pin(self.is_status(will)).await? => WillFate::Published,
            _ => WillFate::Dropped,
        })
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
