//! Announces erasures to devices, under the history rules that ask for it.
//!
//! A notice is a quiet message without a sender. It follows its erasure on all nodes, or a device would fetch the text again. A request that
//! fails in between is repeated, and then announces its own, later erasure.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use magpie_codec::{
    ERASED_PROPERTY, Message, MessageId, MessageProperties, QUIET_PROPERTY, Text, TopicName,
};
use magpie_state::{Erasure, PartitionId, Position, Publish, Record, Version, name_digest};

use super::Eraser;
use crate::Error;

/// The user property with the id of the erasure, which covers only earlier messages.
const UPTO_PROPERTY: &str = "magpie-erased-upto";
/// The most notices in one commit.
const NOTICES_MAX: usize = 256;

impl Eraser {
    /// Stores the chats in which the erasure of a user is to be announced. Call it before removing the user's memberships.
    ///
    /// # Errors
    /// The user's partition has no leader, or does not answer. Retrying is safe.
    pub fn remember_chats<'a>(&'a self, user: &'a Text) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let (_, memberships) = self.memberships.of_user(user, "", u32::MAX).await?;
            let chats = memberships
                .iter()
                .flat_map(|it| TopicName::try_from(it.filter.as_str()));
            let chats = Vec::from_iter(chats.filter(|it| self.history.announces_erasures(it)));
            self.memberships.set_erased_chats(user, &chats, true).await
        })
    }

    /// The topics in which an erasure may be announced. Read them before it is committed.
    pub(super) async fn topics_of(&self, erasure: &Erasure) -> Result<Vec<TopicName>, Error> {
        Ok(match erasure {
            Erasure::Message(topic, _) | Erasure::Topic(topic) => vec![topic.clone()],
            Erasure::Sender(user) if self.control.allows(Version::ERASURE_NOTICES) => {
                self.memberships.erased_chats(user).await?
            }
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
            metrics::counter!("magpie_erasure_notices_total").increment(some.len() as u64);
        }
        Ok(())
    }

    pub(super) fn notice(
        &self,
        erasure: &Erasure,
        topic: &TopicName,
        (partition, at): (PartitionId, Position),
    ) -> Option<Publish> {
        let id = |position: Position| MessageId::new(partition.0, position.0, self.control.mark());
        let what = match erasure {
            Erasure::Message(_, position) => format!("message:{}", id(*position)),
            Erasure::Topic(_) => "topic".to_owned(),
            Erasure::Sender(user) => {
                format!("user:{}", name_digest(user.as_bytes()).escape_ascii())
            }
            Erasure::Expired { .. } | Erasure::Leftovers { .. } | Erasure::FormerMembers => {
                return None;
            }
        };
        let pairs = [
            (ERASED_PROPERTY, what),
            (UPTO_PROPERTY, id(at).to_string()),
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
