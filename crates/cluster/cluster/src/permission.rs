//! Checks whether the publishers of due messages may still publish them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use magpie_access::{Action, OwnRules, Policy, Subject};
use magpie_chats::memberships::TopicMemberships;
use magpie_codec::Text;
use magpie_control::Access;
use magpie_state::{CertificateChain, Permit, Publish, TopicMembership, any_covering};

/// The most concurrent reads of memberships for one batch. They share their read indexes.
pub(crate) const READS_MAX: usize = 64;

/// Says for each client whether one of its certificates is revoked, or `None` if it cannot yet.
/// It may block.
pub type CertificateCheck = Arc<dyn Fn(&[CertificateChain]) -> Option<Vec<bool>> + Send + Sync>;

/// The revocation lists, which the broker provides once it runs. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct RevocationLists(pub(crate) Arc<OnceLock<CertificateCheck>>);

impl RevocationLists {
    /// Says for each client whether a list names one of its certificates.
    pub(crate) async fn are_revoked(&self, clients: Vec<CertificateChain>) -> Option<Vec<bool>> {
        if clients.iter().all(|it| it.is_empty()) {
            return Some(vec![false; clients.len()]);
        }
        let check = Arc::clone(self.0.get()?);
        let checking = magpie_task::spawn_blocking(move || check(&clients));
        checking.await.ok()?
    }
}

/// The standing of a due message's publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    Granted,
    /// The ACL or a membership allows the message, but the publisher is banned or deleted.
    LockedOut,
    Denied,
}

/// The decision of the policy alone.
enum Verdict<'a> {
    Decided(bool),
    /// The message is allowed if a membership of this user covers it.
    ByMembership(&'a Text),
}

/// Decides by the local policy, which the caller confirms, and by the current memberships.
/// Returns `None` if a user's partition does not respond.
pub(crate) async fn check(
    access: &Access,
    memberships: &TopicMemberships,
    due: &[(Permit, Publish)],
) -> Option<Vec<Permission>> {
    let policy = Arc::clone(&access.policy().borrow());
    let verdicts = Vec::from_iter(
        due.iter()
            .map(|(permit, publish)| verdict(&policy, *permit, publish)),
    );
    let users = verdicts.iter().filter_map(|it| match it {
        Verdict::ByMembership(user) => Some((user.as_str(), *user)),
        Verdict::Decided(_) => None,
    });
    let reads = BTreeMap::from_iter(users).into_values().map(async |user| {
        memberships
            .of_user(user, "", u32::MAX)
            .await
            .map(|(_, all)| (user.as_str(), all))
    });
    let reads = stream::iter(Vec::from_iter(reads))
        .buffer_unordered(READS_MAX)
        .boxed();
    let by_user: BTreeMap<_, _> = reads.try_collect().await.ok()?;
    let is_allowed = |verdict: Verdict<'_>, publish: &Publish| match verdict {
        Verdict::Decided(is_allowed) => is_allowed,
        Verdict::ByMembership(user) => any_covering(
            &by_user[user.as_str()],
            |it: &TopicMembership| it.filter.as_str(),
            publish.message.topic.as_str(),
            |it| it.options.may_publish,
        ),
    };
    let decide = |(verdict, (permit, publish)): (Verdict<'_>, &(Permit, Publish))| {
        if !is_allowed(verdict, publish) {
            Permission::Denied
        } else if is_locked_out(&policy, *permit, publish, access.ban_time_ms()) {
            Permission::LockedOut
        } else {
            Permission::Granted
        }
    };
    Some(verdicts.into_iter().zip(due).map(decide).collect())
}

/// Whether [`check`] has to read the memberships of the message's user.
pub(crate) fn needs_memberships(policy: &Policy, permit: Permit, publish: &Publish) -> bool {
    matches!(verdict(policy, permit, publish), Verdict::ByMembership(_))
}

fn is_locked_out(policy: &Policy, permit: Permit, publish: &Publish, now_ms: u64) -> bool {
    let user = publish.user().map(Text::as_str);
    let is_deleted = permit == Permit::User && user.and_then(|it| policy.user(it)).is_none();
    let key_ban = publish
        .client_key()
        .and_then(|key| policy.key_ban(key, now_ms));
    is_deleted || key_ban.is_some() || policy.name_ban(&publish.client.0, user, now_ms).is_some()
}

fn verdict<'a>(policy: &Policy, permit: Permit, publish: &'a Publish) -> Verdict<'a> {
    let (user, topic) = (publish.user(), publish.message.topic.as_str());
    let mut subject = Subject {
        username: user.cloned(),
        ..Subject::anonymous(publish.client.0.clone())
    };
    match permit {
        Permit::Unrestricted => return Verdict::Decided(true),
        Permit::User => {
            let account = user.and_then(|name| policy.user(name));
            subject.is_superuser = account.is_some_and(|it| it.is_superuser);
        }
        Permit::Client => {}
        Permit::RestrictedClient | Permit::Member | Permit::OwnRules => {
            subject.own_rules = Some(Arc::new(OwnRules {
                rules: Vec::new(),
                is_exhaustive: permit == Permit::Member,
            }));
        }
    }
    let is_undenied = policy
        .undenied(&subject, Action::Publish, topic)
        .contains(publish.qos, publish.retain);
    if permit == Permit::OwnRules {
        return Verdict::Decided(is_undenied);
    }
    let by_acl = policy
        .publish_modes(&subject, topic)
        .contains(publish.qos, publish.retain);
    user.filter(|_| is_undenied && !by_acl)
        .map_or(Verdict::Decided(by_acl), Verdict::ByMembership)
}
