//! Decides whether a due will is published.
//!
//! It needs the same permission as a scheduled message. But a ban stops only a post to a group:
//! without its status will, a banned device would appear to be online for ever.

use std::sync::Arc;

use futures::future::join_all;
use magpie_archive::History;
use magpie_chats::memberships::TopicMemberships;
use magpie_control::Access;
use magpie_delivery::sessions::outbox::WillCheck;
use magpie_state::{Permit, Publish};

use crate::permission::{self, Permission};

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
        Arc::new(move |due| Box::pin(Arc::clone(&this).check(due)))
    }

    async fn check(self: Arc<Self>, due: Vec<(Permit, Publish)>) -> Option<Vec<bool>> {
        let checked = permission::check(&self.access, &self.memberships, &due).await?;
        let all = checked.into_iter().zip(&due);
        let decisions = Vec::from_iter(all.map(|(it, (_, will))| self.allows(it, will)));
        join_all(decisions).await.into_iter().collect()
    }

    async fn allows(&self, permission: Permission, will: &Publish) -> Option<bool> {
        match permission {
            Permission::Granted => Some(true),
            Permission::LockedOut => Box::pin(self.is_status(will)).await,
            Permission::Denied => Some(false),
        }
    }

    /// Whether the will is no post to a group. A status topic can have members too, who follow it.
    /// It then has a retained value, no history, and one publisher.
    async fn is_status(&self, will: &Publish) -> Option<bool> {
        let Some(user) = will.user() else {
            return Some(true);
        };
        let topic = &will.message.topic;
        let (_, own) = self.memberships.of_user(user, "", u32::MAX).await.ok()?;
        for group in own {
            if !group.options.may_publish || !group.filter.matches(topic) {
                continue;
            }
            if !will.retain
                || self
                    .history
                    .rules()
                    .iter()
                    .any(|it| it.filter.matches(topic))
            {
                return Some(false);
            }
            let reading = self.memberships.of_filter(&group.filter, "", MEMBERS_MAX);
            let members = reading.await.ok()?;
            if members
                .iter()
                .any(|it| it.options.may_publish && it.user != *user)
            {
                return Some(false);
            }
        }
        Some(true)
    }
}
