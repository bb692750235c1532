//! A user's topic memberships as a source of permission, beside the ACL. A deny rule wins over them.

use std::sync::Arc;

use magpie_access::{Action, Modes, Policy, Subject};
use magpie_auth::Identity;
use magpie_cluster::{Cluster, Error, HistoryWindow, WantedTexts};
use magpie_codec::{Message, QoS, Text, TopicFilter};
use magpie_state::{Basis, PartitionId, Position, VisibleHistory, any_covering};

use super::list::is_silenced;

/// The ACL and the credentials of a connection at one moment.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) policy: Arc<Policy>,
    pub(crate) identity: Arc<Identity>,
}

/// The topic memberships of one user at one moment. The user's connections on a node share it after a change.
#[derive(Debug)]
pub(crate) struct UserMemberships {
    /// A newer value has a higher revision.
    pub(crate) revision: Position,
    /// Ordered by filter.
    all: Box<[Grant]>,
    has_wildcards: bool,
    /// The chats that the user has cleared, in order. Most users have none.
    cleared: Box<[(TopicFilter, Position)]>,
}

/// The part of a membership that a connection needs.
#[derive(Debug, PartialEq)]
struct Grant {
    filter: TopicFilter,
    qos: QoS,
    may_publish: bool,
    history: VisibleHistory,
    receipts: bool,
    /// A checksum of the text `data`, by which a connection notices a change.
    data_digest: u32,
    /// The positions at the join.
    since: Box<[(PartitionId, Position)]>,
}

// Every connection has a grant for each membership, so the small fields must share eight bytes.
const _: () = assert!(size_of::<Grant>() <= size_of::<TopicFilter>() + 24);

impl UserMemberships {
    /// Reads them from the user's partition, with every change that was committed before the call.
    pub(crate) async fn read(cluster: &Cluster, user: &Text) -> Result<Self, Error> {
        Self::read_at(cluster, user, None).await
    }

    /// As [`read`](Self::read), or with every change up to an index of the user's partition.
    pub(crate) async fn read_at(
        cluster: &Cluster,
        user: &Text,
        index: Option<u64>,
    ) -> Result<Self, Error> {
        let (revision, all) = cluster
            .memberships
            .of_user_at(user, "", u32::MAX, index, WantedTexts::Data)
            .await?;
        let has_wildcards = all.iter().any(|it| !it.filter.is_exact());
        let cleared = all
            .iter()
            .filter(|it| it.marker.cleared > Position::START)
            .map(|it| (it.filter.compact(), it.marker.cleared))
            .collect();
        let all = all.into_iter().map(|it| Grant {
            filter: it.filter.compact(),
            qos: it.options.qos,
            may_publish: it.options.may_publish,
            history: it.options.history,
            receipts: it.options.receipts,
            data_digest: (it.texts.data).map_or(0, |it| !crc32fast::hash(it.as_str().as_bytes())),
            since: it.start.since,
        });
        Ok(Self {
            revision,
            all: all.collect(),
            has_wildcards,
            cleared,
        })
    }

    /// Whether both have the same memberships, from the same joins.
    pub(crate) fn has_same_grants(&self, other: &Self) -> bool {
        self.all == other.all
    }

    /// The filters with their QoS, in order.
    pub(crate) fn subscriptions(&self) -> impl ExactSizeIterator<Item = (&TopicFilter, QoS)> {
        self.all.iter().map(|it| (&it.filter, it.qos))
    }

    /// The QoS of the membership with exactly this filter.
    pub(crate) fn qos_of(&self, filter: &TopicFilter) -> Option<QoS> {
        let at = self.all.binary_search_by(|it| it.filter.cmp(filter)).ok()?;
        Some(self.all[at].qos)
    }

    /// Whether a membership matches every topic that `filter` matches.
    pub(crate) fn covers(&self, filter: &TopicFilter) -> bool {
        self.any_covering(filter.as_str(), |_| true)
    }

    /// As [`any_covering`], but quicker for the usual memberships, which are chats.
    fn any_covering(&self, filter: &str, accepts: impl FnMut(&Grant) -> bool) -> bool {
        if self.has_wildcards || filter.starts_with('$') {
            return any_covering(&self.all, |it| it.filter.as_str(), filter, accepts);
        }
        let at = self
            .all
            .binary_search_by(|it| it.filter.as_str().cmp(filter));
        at.ok().map(|at| &self.all[at]).is_some_and(accepts)
    }

    /// Whether the user is a member of a chat with the option `receipts`; `None` without the membership.
    pub(crate) fn has_receipts(&self, chat: &str) -> Option<bool> {
        self.of_chat(chat).map(|it| it.receipts)
    }

    /// The option `history` and the cleared position of a chat; `None` without the membership.
    pub(crate) fn history_of(&self, chat: &str) -> Option<(VisibleHistory, Position)> {
        self.of_chat(chat)
            .map(|it| (it.history, self.cleared(chat)))
    }

    /// The option `publish` and a checksum of `data`; `None` without the membership.
    pub(crate) fn row_fields_of(&self, chat: &str) -> Option<(bool, u32)> {
        self.of_chat(chat)
            .map(|it| (it.may_publish, it.data_digest))
    }

    /// The position up to which the user has cleared a chat.
    pub(crate) fn cleared(&self, chat: &str) -> Position {
        let at = self.cleared.binary_search_by(|it| it.0.as_str().cmp(chat));
        at.map_or(Position::START, |at| self.cleared[at].1)
    }

    /// Whether the user has cleared the message at this position, or the one that it edits.
    #[inline]
    pub(crate) fn has_cleared(&self, message: &Message, position: Position) -> bool {
        !self.cleared.is_empty()
            && message.edits().map_or(position, Position) <= self.cleared(message.topic.as_str())
    }

    fn of_chat(&self, chat: &str) -> Option<&Grant> {
        let at = self.all.binary_search_by(|it| it.filter.as_str().cmp(chat));
        at.ok().map(|at| &self.all[at])
    }

    /// Whether a topic's message at this place precedes all of the user's memberships of it, and there is one.
    pub(crate) fn precedes_join(
        &self,
        topic: &str,
        (partition, position): (PartitionId, Position),
    ) -> bool {
        self.joined(topic, partition)
            .is_some_and(|joined| position <= joined)
    }

    /// The position of the user's earliest join of a topic; `None` without a membership.
    pub(crate) fn joined(&self, topic: &str, partition: PartitionId) -> Option<Position> {
        let mut earliest = None;
        self.any_covering(topic, |it| {
            let joined = it.since.iter().find(|(of, _)| *of == partition);
            let joined = joined.map_or(Position::START, |it| it.1);
            earliest = earliest.into_iter().chain([joined]).min();
            false
        });
        earliest
    }

    /// The filters of the groups to which the user may publish.
    pub(crate) fn writable_groups(&self) -> impl Iterator<Item = &str> + Clone {
        let writable = self.all.iter().filter(|it| it.may_publish);
        writable.map(|it| it.filter.as_str())
    }

    /// The history of `filter` in a partition that the memberships let the subject read; `None` if they grant none.
    pub(crate) fn history_window(
        &self,
        policy: &Policy,
        subject: &Subject,
        filter: &str,
        partition: PartitionId,
    ) -> Option<HistoryWindow> {
        let mut earliest = None;
        let note = |it: &Grant| {
            let joined = it.since.iter().find(|(of, _)| *of == partition);
            let start = match it.history {
                VisibleHistory::None => None,
                VisibleHistory::Joined => Some(joined.map_or(Position(u64::MAX), |it| it.1)),
                VisibleHistory::All => Some(Position::START),
            };
            earliest = start.into_iter().chain(earliest).min();
            false
        };
        self.any_covering(filter, note);
        let above = earliest?;
        let is_denied = policy.undenied(subject, Action::History, filter) == Modes::NONE;
        (!is_denied).then_some(HistoryWindow {
            above,
            ..HistoryWindow::ALL
        })
    }

    /// The modes in which a membership lets the subject publish to a topic, or subscribe to a filter. None covers a shared subscription.
    pub(crate) fn modes(
        &self,
        policy: &Policy,
        subject: &Subject,
        action: Action,
        filter: &str,
    ) -> Modes {
        let grants = |it: &Grant| action == Action::Subscribe || it.may_publish;
        match self.any_covering(filter, grants) {
            true => policy.undenied(subject, action, filter),
            false => Modes::NONE,
        }
    }
}

impl Terms {
    /// The windows behind the `scope` of a chat's row, and its `publish`; `None` if it has no row.
    pub(crate) fn row(
        &self,
        memberships: &UserMemberships,
        chat: &str,
        partition: PartitionId,
    ) -> Option<(Vec<HistoryWindow>, bool)> {
        let (policy, subject) = (&*self.policy, &self.identity.subject);
        let grant = memberships.of_chat(chat)?;
        (!policy.hides(subject, chat)).then(|| {
            let windows = readable_windows(policy, subject, Some(memberships), chat, partition);
            (
                windows,
                grant.may_publish && !is_silenced(policy, subject, chat),
            )
        })
    }
}

/// The history of `filter` in a partition that the ACL or the memberships let the subject read.
pub(crate) fn readable_windows(
    policy: &Policy,
    subject: &Subject,
    memberships: Option<&UserMemberships>,
    filter: &str,
    partition: PartitionId,
) -> Vec<HistoryWindow> {
    let periods = policy.history_periods(subject, filter).into_iter();
    let by_acl = periods.map(|period| HistoryWindow {
        from_ms: period.from_ms,
        until_ms: period.until_ms,
        ..HistoryWindow::ALL
    });
    let joined = memberships.and_then(|it| it.history_window(policy, subject, filter, partition));
    by_acl.chain(joined).collect()
}

/// Takes the cleared part of a chat out of all windows, whichever permission they come from.
pub(crate) fn without_cleared(
    mut windows: Vec<HistoryWindow>,
    cleared: Position,
) -> Vec<HistoryWindow> {
    for window in &mut windows {
        window.above = window.above.max(cleared);
    }
    windows
}

/// Decides whether the subject may subscribe, by the ACL or by a membership. Returns the basis to store with the subscription, or `None` if
/// it is denied.
pub(crate) fn basis_of(
    policy: &Policy,
    subject: &Subject,
    memberships: Option<&UserMemberships>,
    filter: &TopicFilter,
    qos: QoS,
) -> Option<Basis> {
    let by_acl = || {
        policy
            .may_subscribe_at(subject, filter.filter(), qos)
            .then_some(Basis::Own)
    };
    let Some(memberships) = memberships else {
        return by_acl();
    };
    let is_granted = || {
        let modes = memberships.modes(policy, subject, Action::Subscribe, filter.as_str());
        modes.contains(qos, false)
    };
    match memberships.qos_of(filter) {
        Some(own_qos) => is_granted().then_some(Basis::Membership(own_qos)),
        None => by_acl().or_else(|| is_granted().then_some(Basis::Covered)),
    }
}
