//! Announces erasures to devices, under the history rules that ask for it.
//!
//! A notice is a quiet message without a sender. It follows its erasure on all nodes, or a device would fetch the text again. A request that
//! fails in between is repeated, and then announces its own, later erasure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use magpie_archive::HistorySelection;
use magpie_codec::{
    ERASED_PROPERTY, Message, MessageId, MessageProperties, QUIET_PROPERTY, Text, TopicName,
};
use magpie_state::{Erasure, PartitionId, Position, Publish, Record, name_digest};
use tokio::time::timeout;

use super::Eraser;
use crate::Error;

/// The most notices in one commit.
const NOTICES_MAX: usize = 256;
/// The longest search for the chats in which a user has written, and the most chats in one read.
const SEARCHED_WITHIN: Duration = Duration::from_secs(10);
const SEARCHES_MAX: usize = 32;

impl Eraser {
    /// Stores the chats in which the request announces the erasure of a user: those that have a
    /// message of that user. Any other notice would reveal a reader. Call it before removing the
    /// user's memberships.
    ///
    /// # Errors
    /// The user's partition has no leader, or does not answer. Retrying is safe.
    pub fn remember_chats<'a>(&'a self, user: &'a Text) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let (_, memberships) = self.memberships.of_user(user, "", u32::MAX).await?;
            let chats = memberships
                .iter()
                .flat_map(|it| TopicName::try_from(it.filter.as_str()));
            let mut by_partition = BTreeMap::<_, Vec<_>>::new();
            for chat in chats.filter(|it| self.history.announces_erasures(it)) {
                let partition = self.partitions.of_topic(&chat);
                by_partition.entry(partition).or_default().push(chat);
            }
            let mut written = Vec::new();
            let searching = async {
                for (partition, chats) in by_partition {
                    let _ = self
                        .find_written(user, partition, chats, &mut written)
                        .await;
                }
            };
            // The search for former chats covers whatever this one does not decide.
            let _ = timeout(SEARCHED_WITHIN, searching).await;
            self.memberships
                .set_erased_chats(user, &written, true)
                .await
        })
    }

    /// Adds those of a partition's chats to `written` whose history has a message of the user.
    async fn find_written(
        &self,
        user: &Text,
        partition: PartitionId,
        chats: Vec<TopicName>,
        written: &mut Vec<TopicName>,
    ) -> Result<(), Error> {
        let mut open = VecDeque::from_iter(chats.into_iter().map(|chat| (chat, None)));
        while !open.is_empty() {
            let some = Vec::from_iter(open.drain(..open.len().min(SEARCHES_MAX)));
            let searches = Vec::from_iter(some.iter().map(|(chat, after)| HistorySelection {
                after: Option::clone(after),
                only_sender: Some(user.clone()),
                only_count: true,
                accepts_awaited: true,
                ..HistorySelection::for_erasure(chat, 1)
            }));
            let pages = self.history.read(partition, &searches).await?;
            for ((chat, _), page) in some.into_iter().zip(pages) {
                if page.count > 0 {
                    written.push(chat);
                } else if page.next.is_some() && !page.is_awaited {
                    open.push_back((chat, page.next));
                }
            }
        }
        Ok(())
    }

    /// The topics in which an erasure may be announced. Read them before it is committed.
    pub(super) async fn topics_of(&self, erasure: &Erasure) -> Result<Vec<TopicName>, Error> {
        Ok(match erasure {
            Erasure::Message(topic, _) | Erasure::Topic(topic) => vec![topic.clone()],
            Erasure::Sender(user) => self.memberships.erased_chats(user).await?,
            _ => Vec::new(),
        })
    }

    /// Publishes the notices of an erasure that has these positions.
    pub(super) async fn announce(
        &self,
        erasure: &Erasure,
        topics: &[TopicName],
        positions: &BTreeMap<PartitionId, Position>,
    ) -> Result<(), Error> {
        let mut notices = BTreeMap::<_, Vec<_>>::new();
        for topic in topics
            .iter()
            .filter(|it| self.history.announces_erasures(it))
        {
            let partition = self.partitions.of_topic(topic);
            let notice = self.notice(erasure, topic, (partition, positions[&partition]));
            notices.entry(partition).or_default().extend(notice);
        }
        magpie_failpoint::case!(
            "the erasure of a user is announced",
            matches!(erasure, Erasure::Sender(_)) && !notices.is_empty()
        );
        let publish = async |(partition, notices): (_, Vec<_>)| {
            self.publish_notices(partition, notices).await
        };
        try_join_all(Vec::from_iter(notices.into_iter().map(publish))).await?;
        match erasure {
            Erasure::Sender(user) => self.memberships.set_erased_chats(user, topics, false).await,
            _ => Ok(()),
        }
    }

    /// Commits notices to topics of one partition.
    pub(super) async fn publish_notices(
        &self,
        partition: PartitionId,
        notices: Vec<Publish>,
    ) -> Result<(), Error> {
        let records = Vec::from_iter(notices.into_iter().map(Record::Publish));
        for some in records.chunks(NOTICES_MAX) {
            let failed = "the messages are erased, but a notice to devices is not published; repeat the request";
            let done = self.partitions.stream(partition).commit(some).await?;
            if !done.or(failed, failed)?.is_whole() {
                return Err(Error::Unknown(failed));
            }
            magpie_metrics::ERASURE_NOTICES_TOTAL.increment(some.len() as u64);
        }
        Ok(())
    }

    pub(super) fn notice(
        &self,
        erasure: &Erasure,
        topic: &TopicName,
        (partition, at): (PartitionId, Position),
    ) -> Option<Publish> {
        let id =
            |position: Position| MessageId::new(partition.0, position.0, self.control.id_scheme());
        let what = match erasure {
            Erasure::Message(_, position) => format!("message:{}", id(*position)),
            Erasure::Topic(_) => "topic".to_owned(),
            Erasure::Sender(user) => {
                format!("user:{}", name_digest(user.as_bytes()).escape_ascii())
            }
            Erasure::Expired { .. }
            | Erasure::Leftovers { .. }
            | Erasure::FormerMembers
            | Erasure::Copies(..) => {
                return None;
            }
        };
        let pairs = [
            (ERASED_PROPERTY, what),
            (magpie_codec::ERASED_UPTO_PROPERTY, id(at).to_string()),
            (QUIET_PROPERTY, String::new()),
        ];
        let pairs = pairs.map(|(name, value)| {
            (
                Text::from_static(name),
                Text::try_from(value).expect("ASCII is a text"),
            )
        });
        let message = Message {
            properties: Some(Box::new(MessageProperties {
                user_properties: pairs.into(),
                ..MessageProperties::default()
            })),
            ..Message::new(topic.clone(), Bytes::new())
        };
        Some(Publish {
            published_ms: self.partitions.clock.later_ms(),
            ..Publish::from_broker(Arc::new(message))
        })
    }
}
