//! Authorizes one connection: evaluates the ACL and the topic memberships for its identity, and caches the decisions for the topics that it publishes to.
//!
//! Every PUBLISH passes here before `publish`. The cache follows ACL changes by itself. `connection` answers refusals.

use std::sync::Arc;
use std::time::Instant;

use foldhash::fast::RandomState;
use hashbrown::HashMap;
use magpie_access::{Action, Modes, Policy};
use magpie_audit::What;
use magpie_auth::{By, Identity};
use magpie_cluster::{Clock, HistoryWindow, Watch};
use magpie_codec::{QoS, Text, TopicFilter, TopicName, Will};
use magpie_session::{Subscription, is_queue_pair};
use magpie_state::{Basis, PartitionId, Permit, Position, ReplayWindow, StoredSubscription};

use crate::auth::access::Access;
use crate::auth::reserved_topics;
use crate::chats::auth::{Terms, UserMemberships, basis_of, readable_windows};
use crate::handle::Handle;

/// The most topics in the cache. A full cache is cleared.
const CACHED_TOPICS_MAX: usize = 256;
/// Longer topics are not cached, so that a client cannot make the node keep 64 KiB for each of its topics.
const CACHED_TOPIC_BYTES_MAX: usize = 256;

/// The permissions of an authenticated client.
#[derive(Debug)]
pub(crate) struct Permissions {
    identity: Arc<Identity>,
    /// The number of ACL rules in `identity`, which each round reports without loading that.
    pub(crate) own_rules: u32,
    policy: Arc<Policy>,
    memberships: Option<Arc<UserMemberships>>,
    /// The watch of the filters that the connection has subscribed to for its memberships.
    pub(crate) membership_watch: Watch,
    /// No ACL rule restricts this client.
    is_open: bool,
    /// The QoS levels and RETAIN flags with which the client may publish to each recently used topic.
    publish_cache: HashMap<TopicName, Modes, RandomState>,
    /// The topic, QoS and RETAIN flag of the client's Will Message.
    will: Option<(TopicName, QoS, bool)>,
    expires_at: Option<Instant>,
    /// The session's subscriptions that are suspended because the ACL denies them.
    suspended: Vec<StoredSubscription>,
    /// The ACL changed after the pending SUBSCRIBE packets were authorized.
    rules_changed: bool,
    /// The permission to read history may have changed since the replays last applied it.
    history_changed: bool,
    /// The replaced terms under which the client may have listed its chats, until the recheck of
    /// the subscriptions that follows each change.
    former_terms: Vec<Terms>,
}

impl Permissions {
    pub(crate) fn new(identity: Arc<Identity>, policy: Arc<Policy>, clock: &Clock) -> Self {
        let expires_at = expiry(&identity, clock);
        Self {
            is_open: is_open(&identity, &policy),
            own_rules: own_rules(&identity),
            identity,
            policy,
            publish_cache: HashMap::default(),
            will: None,
            memberships: None,
            membership_watch: Watch::default(),
            expires_at,
            suspended: Vec::new(),
            rules_changed: false,
            history_changed: false,
            former_terms: Vec::new(),
        }
    }

    /// Replaces the identity after re-authentication.
    pub(crate) fn renew(&mut self, identity: Arc<Identity>, clock: &Clock) {
        self.expires_at = expiry(&identity, clock);
        self.keep_terms();
        self.own_rules = own_rules(&identity);
        self.identity = identity;
        self.adopt(Arc::clone(&self.policy));
    }

    pub(crate) const fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    pub(crate) fn username(&self) -> Option<&Text> {
        self.identity.subject.username.as_ref()
    }

    /// Whether history quotas do not apply to the client.
    pub(crate) fn is_history_exempt(&self) -> bool {
        self.identity.extras.limits.history_exempt
    }

    pub(crate) const fn memberships(&self) -> Option<&Arc<UserMemberships>> {
        self.memberships.as_ref()
    }

    pub(crate) fn set_memberships(&mut self, memberships: Arc<UserMemberships>) {
        self.memberships = Some(memberships);
        self.history_changed = true;
        self.publish_cache.clear();
    }

    /// When the client's credentials expire.
    pub(crate) const fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }

    /// Whether the client may publish to `topic`. Without ACL rules this costs a few comparisons. Only nodes publish to `$SYS/` (section 4.7.2),
    /// except for a bridge's own state.
    pub(crate) fn may_publish(
        &mut self,
        access: &Access,
        topic: &TopicName,
        qos: QoS,
        retain: bool,
    ) -> bool {
        if reserved_topics::is_reserved(topic) && !self.is_own_state(topic) {
            return false;
        }
        self.follow(access);
        if self.is_open {
            return true;
        }
        if let Some(modes) = self.publish_cache.get(topic) {
            return modes.contains(qos, retain);
        }
        let (policy, subject) = (&self.policy, &self.identity.subject);
        let mut modes = policy.publish_modes(subject, topic.as_str());
        if let Some(memberships) = &self.memberships {
            modes = modes | memberships.modes(policy, subject, Action::Publish, topic.as_str());
        }
        if topic.as_str().len() <= CACHED_TOPIC_BYTES_MAX {
            if self.publish_cache.len() >= CACHED_TOPICS_MAX {
                self.publish_cache.clear();
            }
            self.publish_cache.insert(topic.compact(), modes);
        }
        modes.contains(qos, retain)
    }

    /// Whether the client may delete its own messages in a topic to which it may not publish: it is
    /// a member, and no rule denies it.
    #[cold]
    pub(crate) fn may_retract(&self, topic: &TopicName, qos: QoS) -> bool {
        let filter = TopicFilter::from(topic.clone());
        let undenied =
            self.policy
                .undenied(&self.identity.subject, Action::Publish, topic.as_str());
        !reserved_topics::is_reserved(topic)
            && undenied.contains(qos, false)
            && self
                .memberships
                .as_ref()
                .is_some_and(|it| it.covers(&filter))
    }

    /// The source of a client's permission for a message. The rules of a token are not stored, so they are evaluated now.
    pub(crate) fn permit(&self, topic: &TopicName, qos: QoS, retain: bool) -> Permit {
        let subject = &self.identity.subject;
        let is_allowed_alone = || {
            Policy::default()
                .publish_modes(subject, topic.as_str())
                .contains(qos, retain)
        };
        match &subject.own_rules {
            _ if matches!(self.identity.by, By::Users | By::Scram) => Permit::User,
            _ if subject.is_superuser => Permit::Unrestricted,
            None => Permit::Client,
            Some(_) if is_allowed_alone() => Permit::OwnRules,
            Some(own) if own.is_exhaustive => Permit::Member,
            Some(_) => Permit::RestrictedClient,
        }
    }

    /// Whether `topic` is this client's bridge state topic: it contains the client id, and is the topic of the Will Message.
    fn is_own_state(&self, topic: &TopicName) -> bool {
        self.will.as_ref().is_some_and(|(will, ..)| will == topic)
            && reserved_topics::bridge_of(topic) == Some(&*self.identity.subject.client_id)
    }

    /// Whether the client may subscribe to `filter`, shared or not, at this QoS.
    pub(crate) fn may_subscribe(
        &mut self,
        access: &Access,
        filter: &TopicFilter,
        qos: QoS,
    ) -> bool {
        self.follow(access);
        self.is_open && !magpie_access::needs_a_rule(filter.filter())
            || self.basis(filter, qos).is_some()
    }

    /// Whether the client may get the notices of one of its user's chats.
    pub(crate) fn may_know_of(&mut self, access: &Access, chat: &str) -> bool {
        self.follow(access);
        !self.policy.hides(&self.identity.subject, chat)
    }

    /// Removes the unauthorized filters from a SUBSCRIBE, and returns their indexes in the packet.
    /// The literal subscription of a `$queue/` filter is removed with its share group.
    pub(crate) fn refuse_filters(
        &mut self,
        access: &Access,
        handle: &Handle,
        subscriptions: &mut Vec<Subscription>,
    ) -> Vec<usize> {
        let mut denied = Vec::new();
        for (at, subscription) in subscriptions.iter().enumerate() {
            let filter = &subscription.filter;
            if self.may_subscribe(access, filter, subscription.options.qos) {
                continue;
            }
            let mut why = "no rule allows it";
            if let Some(literal) = at.checked_sub(1)
                && denied.last() != Some(&literal)
                && is_queue_pair(&subscriptions[literal], subscription)
            {
                denied.push(literal);
                why = "a rule for $queue/FILTER is not enough: no rule allows FILTER";
            }
            denied.push(at);
            access.refused(What::Subscribe, why, handle, Some(filter.as_str()));
        }
        let mut places = 0..;
        subscriptions.retain(|_| {
            places
                .next()
                .is_some_and(|at| denied.binary_search(&at).is_err())
        });
        denied
    }

    /// The windows of a partition's history in which the client may read a topic, or all topics of a filter. Empty if it may read none,
    /// whatever the partition.
    ///
    /// The result holds until the ACL, the memberships or the identity change. Compare it with a new one before sending what was read.
    pub(crate) fn history_windows(
        &mut self,
        access: &Access,
        filter: &str,
        partition: PartitionId,
    ) -> Vec<HistoryWindow> {
        self.follow(access);
        let (policy, subject) = (&self.policy, &self.identity.subject);
        readable_windows(
            policy,
            subject,
            self.memberships.as_deref(),
            filter,
            partition,
        )
    }

    /// Returns the terms that were replaced since the last call, and the current ones. It returns
    /// `None` if the rows of the chat list are certainly the same under all of them.
    pub(crate) fn take_former_terms(&mut self, access: &Access) -> Option<(Vec<Terms>, Terms)> {
        self.follow(access);
        let former = std::mem::take(&mut self.former_terms);
        (!former.is_empty()).then(|| (former, self.terms()))
    }

    fn terms(&self) -> Terms {
        Terms {
            policy: Arc::clone(&self.policy),
            identity: Arc::clone(&self.identity),
        }
    }

    fn keep_terms(&mut self) {
        if self.memberships.is_some() {
            self.former_terms.push(self.terms());
        }
    }

    /// Whether the client may receive an edit of the message at this place. It may not if only memberships let it subscribe, the message is
    /// older than those, and no permission for history certainly covers it.
    #[cold]
    pub(crate) fn may_see_original(
        &mut self,
        access: &Access,
        topic: &str,
        place: (PartitionId, Position),
        qos: QoS,
    ) -> bool {
        self.follow(access);
        let covers = |it: &HistoryWindow| it.has_all_times() && it.above < place.1;
        self.is_open
            || !self
                .memberships
                .as_ref()
                .is_some_and(|it| it.precedes_join(topic, place))
            || self
                .policy
                .may_subscribe_at(&self.identity.subject, topic, qos)
            || self
                .history_windows(access, topic, place.0)
                .iter()
                .any(covers)
    }

    /// The windows in which the client may edit and delete its messages: from where its history
    /// begins. If it may read no history, they begin at its join, or else have no limit.
    #[cold]
    pub(crate) fn edit_windows(
        &mut self,
        access: &Access,
        topic: &str,
        partition: PartitionId,
    ) -> Vec<HistoryWindow> {
        let mut windows = self.history_windows(access, topic, partition);
        if windows.is_empty() {
            let joined = self
                .memberships
                .as_ref()
                .and_then(|it| it.joined(topic, partition));
            windows.push(HistoryWindow {
                above: joined.unwrap_or(Position::START),
                ..HistoryWindow::ALL
            });
        }
        for window in &mut windows {
            window.until_ms = u64::MAX;
        }
        windows
    }

    /// [`history_windows`](Self::history_windows) for a replay.
    pub(crate) fn replay_windows(
        &mut self,
        access: &Access,
        filter: &TopicFilter,
        partition: PartitionId,
    ) -> Vec<ReplayWindow> {
        let windows = self.history_windows(access, filter.as_str(), partition);
        let windows = windows.into_iter().map(|it| ReplayWindow {
            above: it.above,
            from_ms: it.from_ms,
            until_ms: it.until_ms,
        });
        windows.collect()
    }

    /// Whether the ACL, the memberships or the identity have changed since the last call.
    pub(crate) fn take_history_change(&mut self, access: &Access) -> bool {
        self.follow(access);
        std::mem::take(&mut self.history_changed)
    }

    /// The basis with which to insert a subscription that was authorized earlier; `None` if a membership that allowed it has ended since.
    pub(crate) fn basis_at_insertion(
        &mut self,
        access: &Access,
        filter: &TopicFilter,
        qos: QoS,
    ) -> Option<Basis> {
        if self.memberships.is_none() {
            return Some(Basis::Own);
        }
        self.follow(access);
        self.basis(filter, qos)
    }

    /// Sets the basis of subscriptions that are about to be stored again.
    pub(crate) fn set_bases(&mut self, access: &Access, subscriptions: &mut [StoredSubscription]) {
        for it in subscriptions {
            let basis = self.basis_at_insertion(access, &it.filter, it.granted_qos());
            it.basis = basis.unwrap_or_default();
        }
    }

    fn basis(&self, filter: &TopicFilter, qos: QoS) -> Option<Basis> {
        let memberships = self.memberships.as_deref();
        basis_of(
            &self.policy,
            &self.identity.subject,
            memberships,
            filter,
            qos,
        )
    }

    pub(crate) fn is_suspended(&self, filter: &TopicFilter) -> bool {
        self.suspended.iter().any(|it| it.filter == *filter)
    }

    /// Records the session's suspended subscriptions.
    pub(crate) fn set_suspended(&mut self, suspended: Vec<StoredSubscription>) {
        self.suspended = suspended;
    }

    pub(crate) fn take_suspended(&mut self) -> Vec<StoredSubscription> {
        std::mem::take(&mut self.suspended)
    }

    /// Forgets suspended subscriptions that the client has unsubscribed from.
    pub(crate) fn unsubscribed(&mut self, filters: &[TopicFilter]) {
        self.suspended.retain(|it| !filters.contains(&it.filter));
    }

    /// Whether the ACL now allows one of the suspended subscriptions.
    pub(crate) fn may_reactivate(&mut self, access: &Access) -> bool {
        let suspended = self.take_suspended();
        let may_reactivate =
            |it: &StoredSubscription| self.may_subscribe(access, &it.filter, it.granted_qos());
        let has_one = suspended.iter().any(may_reactivate);
        self.suspended = suspended;
        has_one
    }

    /// Whether the ACL changed since the pending SUBSCRIBE packets were authorized. `is_last` means that none is pending any more, and resets the
    /// flag.
    pub(crate) fn needs_recheck(&mut self, access: &Access, is_last: bool) -> bool {
        self.follow(access);
        let must = self.rules_changed;
        self.rules_changed &= !is_last;
        must
    }

    /// Records the Will Message, and returns whether the client may publish it.
    pub(crate) fn authorize_will(&mut self, access: &Access, will: &Will) -> bool {
        self.will = Some((will.topic.compact(), will.qos, will.retain));
        !self.forbids_will(access)
    }

    pub(crate) fn will_topic(&self) -> Option<&TopicName> {
        self.will.as_ref().map(|(topic, ..)| topic)
    }

    pub(crate) fn has_retained_will(&self) -> bool {
        self.will.as_ref().is_some_and(|(.., retain)| *retain)
    }

    /// Whether the ACL now denies the Will Message.
    pub(crate) fn forbids_will(&mut self, access: &Access) -> bool {
        match self.will.clone() {
            Some((topic, qos, retain)) => !self.may_publish(access, &topic, qos, retain),
            None => false,
        }
    }

    /// Frees the cache of an idle client.
    pub(crate) fn shrink(&mut self) {
        self.publish_cache = HashMap::default();
    }

    fn follow(&mut self, access: &Access) {
        if access.has_newer_rules_than(self.policy.rules_revision()) {
            let policy = access.policy();
            if policy.may_differ_in_chats(&self.policy, &self.identity.subject) {
                self.keep_terms();
            }
            self.adopt(policy);
        }
    }

    fn adopt(&mut self, policy: Arc<Policy>) {
        self.is_open = is_open(&self.identity, &policy);
        self.policy = policy;
        (self.rules_changed, self.history_changed) = (true, true);
        self.publish_cache.clear();
    }
}

fn is_open(identity: &Identity, policy: &Policy) -> bool {
    let subject = &identity.subject;
    subject.is_superuser || (policy.is_open() && subject.own_rules.is_none())
}

fn own_rules(identity: &Identity) -> u32 {
    let rules = identity.subject.own_rules.as_ref();
    rules.map_or(0, |it| it.rules.len() as u32)
}

fn expiry(identity: &Identity, clock: &Clock) -> Option<Instant> {
    let at = identity.expires_at?;
    let now = Instant::now();
    now.checked_add(at.duration_since(clock.at(now)).unwrap_or_default())
}
