//! Finds the reasons why a user has or lacks a message. Each finding is a fact about the present,
//! and none reveals the message's content.

use magpie_access::{Action, Modes};
use magpie_cluster::{HistorySelection, HistoryWindow};
use magpie_codec::{
    AmendmentKind, ERASED_PROPERTY, ERASED_UPTO_PROPERTY, Message, MessageId, Text, TopicName,
};
use magpie_state::{LogMessage, PartitionId, Position};

use super::Chats;
use super::auth::{UserMemberships, readable_windows};
use super::list::subject_of;
use crate::delivery::history::{Failure, LIMIT_MAX, unavailable};

/// The search for a delete or for the notice of an erasure ends after this many pages.
const SEARCH_PAGES_MAX: usize = 10;

/// One fact about a message, or about a user in its topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "`describe` explains each")]
pub enum Finding {
    NoHistoryRule,
    Deleted,
    Erased,
    OlderThanHistory,
    InGap,
    NotFound,
    Quiet,
    NotAMember,
    BeforeJoin,
    NoHistoryPermission,
    Denied,
    Banned,
    Cleared,
    Muted,
    Delivered,
    Read,
}

/// All that is known about one user and one message.
#[derive(Debug)]
pub struct Explained {
    /// Those about the message come first.
    pub findings: Vec<Finding>,
    /// Whether the user's pages have the message.
    pub is_in_history: bool,
}

impl Finding {
    /// Its name in the API, and a sentence for people.
    pub const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::NoHistoryRule => (
                "no_history_rule",
                "No history rule covers the topic, so only devices that were connected or had a persistent session got the message.",
            ),
            Self::Deleted => ("deleted", "The message was deleted."),
            Self::Erased => ("erased", "The message was erased."),
            Self::OlderThanHistory => (
                "older_than_history",
                "The id is older than the history that is kept.",
            ),
            Self::InGap => (
                "in_gap",
                "The id is in a range of history that was lost, for example by a restore.",
            ),
            Self::NotFound => (
                "not_found",
                "The topic's history has no such message. The id or the topic may be wrong, or the message has expired or was erased earlier.",
            ),
            Self::Quiet => (
                "quiet",
                "The message is quiet, an edit or a delete, so it is never unread and causes no push event.",
            ),
            Self::NotAMember => ("not_a_member", "The user is no member of the chat now."),
            Self::BeforeJoin => (
                "before_join",
                "The message precedes the user's join, so this membership has not delivered it.",
            ),
            Self::NoHistoryPermission => (
                "no_history_permission",
                "The ACL rules and the memberships do not let the user read this part of the history.",
            ),
            Self::Denied => (
                "denied",
                "An ACL rule denies the user the topic or its history.",
            ),
            Self::Banned => ("banned", "The user is banned, and cannot connect."),
            Self::Cleared => (
                "cleared",
                "The user has cleared the chat, including this message.",
            ),
            Self::Muted => (
                "muted",
                "The user has muted the chat, so only a mention causes a push event.",
            ),
            Self::Delivered => (
                "delivered",
                "A device of the user has reported that it received the chat up to this message.",
            ),
            Self::Read => (
                "read",
                "The user has marked the chat as read up to this message.",
            ),
        }
    }
}

/// A message's place in its partition.
#[derive(Clone, Copy)]
struct Place {
    position: Position,
    /// That of the original for an edit, which is hidden together with its original.
    original: Position,
    /// `None` if history lacks the message.
    published_ms: Option<u64>,
    /// Whether history lacks the message although a rule keeps its topic.
    is_gone: bool,
}

impl Chats {
    /// Explains a message for a user, under the cluster's rules.
    ///
    /// # Errors
    /// The id is invalid, or a partition is unavailable.
    pub async fn explain(
        &self,
        user: &Text,
        topic: &TopicName,
        id: &str,
    ) -> Result<Explained, Failure> {
        let partition = self.cluster.partition_of(topic);
        let id = id.parse::<MessageId>();
        let id = id.map_err(|error| Failure::invalid("id", error.to_string()))?;
        let (mut findings, place) = match self.cluster.position_of(id, Some(partition)) {
            Ok((_, position)) => self.about_message(topic, partition, position).await?,
            Err(_) => (vec![Finding::NotFound], None),
        };
        let (about_user, may_read) = self.about_user(user, topic, partition, place).await?;
        findings.extend(about_user);
        Ok(Explained {
            findings,
            is_in_history: may_read && place.is_some_and(|it| it.published_ms.is_some()),
        })
    }

    /// Returns no place for an id that may be that of no message.
    async fn about_message(
        &self,
        topic: &TopicName,
        partition: PartitionId,
        position: Position,
    ) -> Result<(Vec<Finding>, Option<Place>), Failure> {
        let all = self
            .history
            .select(topic, vec![HistoryWindow::ALL], LIMIT_MAX)?;
        self.cluster.qos0.settle_history([all.filter.clone()]).await;
        let only = HistorySelection {
            above: Position(position.0.saturating_sub(1)),
            upto: position,
            wants_erased: true,
            ..all.clone()
        };
        let mut pages = self.history.read(partition, &[only]).await?;
        let page = pages.pop().unwrap_or_default();
        let mut place = Place {
            position,
            original: position,
            published_ms: None,
            is_gone: false,
        };
        let Some((floor, _)) = page.floor else {
            return Ok((vec![Finding::NoHistoryRule], Some(place)));
        };
        if let Some(LogMessage {
            message,
            published_ms,
            ..
        }) = page.messages.first()
        {
            place.original = message.edits().map_or(position, Position);
            place.published_ms = Some(*published_ms);
            let is_quiet = message.amendment().is_some()
                || message.properties.as_ref().is_some_and(|it| it.is_quiet());
            return Ok((
                Vec::from_iter(is_quiet.then_some(Finding::Quiet)),
                Some(place),
            ));
        }
        place.is_gone = true;
        let removal = self.find_removal(all, partition, position).await?;
        let findings = [
            removal.or_else(|| page.is_erased.then_some(Finding::Erased)),
            (position <= floor).then_some(Finding::OlderThanHistory),
            page.crosses_gap.then_some(Finding::InGap),
        ];
        let findings = Vec::from_iter(findings.into_iter().flatten());
        Ok(match findings.is_empty() {
            true => (vec![Finding::NotFound], None),
            false => (findings, Some(place)),
        })
    }

    /// Searches the later history for a delete of the message, or for the notice of its erasure.
    async fn find_removal(
        &self,
        mut selection: HistorySelection,
        partition: PartitionId,
        position: Position,
    ) -> Result<Option<Finding>, Failure> {
        (selection.above, selection.skips_ordinary) = (position, true);
        for _ in 0..SEARCH_PAGES_MAX {
            let mut pages = self
                .history
                .read(partition, std::slice::from_ref(&selection))
                .await?;
            let page = pages.pop().unwrap_or_default();
            let mut messages = page.messages.iter();
            let found = messages.find_map(|it| self.removal_by(&it.message, partition, position));
            if found.is_some() || page.next.is_none() {
                return Ok(found);
            }
            selection.after = page.next;
        }
        Ok(None)
    }

    fn removal_by(
        &self,
        later: &Message,
        partition: PartitionId,
        position: Position,
    ) -> Option<Finding> {
        if let Some(it) = later.amendment() {
            let is_delete = it.kind == AmendmentKind::Delete && it.original == position.0;
            return is_delete.then_some(Finding::Deleted);
        }
        let properties = later
            .properties
            .as_ref()
            .filter(|_| later.is_erasure_notice())?;
        let value = |name| {
            let mut pairs = properties.user_properties.iter();
            pairs.find_map(|it| (it.0.as_str() == name).then_some(it.1.as_str()))
        };
        let position_of = |id| self.history.position(id, partition, "id").ok();
        let is_erased = match value(ERASED_PROPERTY)? {
            "topic" => position < position_of(value(ERASED_UPTO_PROPERTY)?)?,
            other => position == position_of(other.strip_prefix("message:")?)?,
        };
        is_erased.then_some(Finding::Erased)
    }

    /// Also returns whether the user may read the message.
    async fn about_user(
        &self,
        user: &Text,
        topic: &TopicName,
        partition: PartitionId,
        place: Option<Place>,
    ) -> Result<(impl Iterator<Item = Finding>, bool), Failure> {
        let (cluster, chat) = (&self.cluster, topic.as_str());
        let (memberships, own) = tokio::try_join!(
            UserMemberships::read(cluster, user),
            cluster.memberships.of_user_and_filter(user, chat)
        )
        .map_err(unavailable)?;
        let policy = cluster.access.policy().borrow().clone();
        let subject = subject_of(&policy, user);
        let windows = readable_windows(&policy, &subject, Some(&memberships), chat, partition);
        let is_covered = |it: Place, window: &HistoryWindow| {
            it.original > window.above
                && it
                    .published_ms
                    .is_none_or(|ms| window.contains(it.position, ms))
        };
        let is_permitted = windows
            .iter()
            .any(|window| place.is_none_or(|it| is_covered(it, window)));
        let joined = memberships.joined(chat, partition);
        let is_before_join = place
            .zip(joined)
            .is_some_and(|(it, joined)| it.original <= joined);
        let is_cleared = place.is_some_and(|it| it.original <= memberships.cleared(chat));
        // A marker also passes the messages that its user could not get.
        let obtainable = place.filter(|it| !it.is_gone && (is_permitted || !is_before_join));
        let has_passed = |marker| obtainable.is_some_and(|it| it.position <= marker);
        let is_read = own.as_ref().is_some_and(|it| has_passed(it.marker.read));
        let is_delivered = own
            .as_ref()
            .is_some_and(|it| has_passed(it.delivery_receipt()));
        let is_denied = policy.hides(&subject, chat)
            || policy.undenied(&subject, Action::History, chat) == Modes::NONE;
        let ban = policy.name_ban("", Some(user), cluster.clock.earlier().ms());
        let now_ms = cluster.clock.now_ms();
        let findings = [
            (Finding::NotAMember, joined.is_none()),
            (Finding::BeforeJoin, is_before_join),
            // A membership's history usually begins at the join.
            (
                Finding::NoHistoryPermission,
                !is_permitted && (windows.is_empty() || !is_before_join),
            ),
            (Finding::Denied, is_denied),
            (Finding::Banned, ban.is_some()),
            (Finding::Cleared, is_cleared),
            (
                Finding::Muted,
                own.is_some_and(|it| it.marker.muted_until_ms > now_ms),
            ),
            (Finding::Delivered, is_delivered && !is_read),
            (Finding::Read, is_read),
        ];
        let findings = findings
            .into_iter()
            .filter_map(|(it, applies)| applies.then_some(it));
        Ok((findings, is_permitted && !is_cleared))
    }
}
