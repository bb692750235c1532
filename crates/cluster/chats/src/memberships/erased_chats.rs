//! Keeps the chats of a user who is being erased, until the erasure is announced in them.

use futures::future::BoxFuture;
use magpie_codec::{Text, TopicName};
use magpie_partitions::Error;
use magpie_state::{Record, TopicMembershipRecord, partition_of};

use super::TopicMemberships;
use crate::proto;

/// The most chats in one record.
const CHATS_MAX: usize = 256;

impl TopicMemberships {
    /// Adds chats to those that await the notice of a user's erasure, or removes them.
    ///
    /// # Errors
    /// The user's partition has no leader, or does not answer. Retrying is safe.
    pub fn set_erased_chats<'a>(
        &'a self,
        user: &'a Text,
        chats: &'a [TopicName],
        is_pending: bool,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let stream = self
                .partitions
                .stream(partition_of(user, self.partitions.count()));
            for some in chats.chunks(CHATS_MAX) {
                let record = TopicMembershipRecord::ErasedChats {
                    user: user.clone(),
                    chats: some.to_vec(),
                    is_pending,
                };
                let done = stream
                    .commit(&[Record::TopicMembership(Box::new(record))])
                    .await?;
                done.or(
                    "the user's partition has no leader",
                    "the user's partition did not answer",
                )?;
            }
            Ok(())
        })
    }

    /// The chats that await the notice of a user's erasure.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the user's partition does not answer.
    pub fn erased_chats<'a>(
        &'a self,
        user: &'a Text,
    ) -> BoxFuture<'a, Result<Vec<TopicName>, Error>> {
        Box::pin(async move {
            let request = proto::TopicMembershipsRequest {
                user: Some(user.to_string()),
                wants_erased_chats: true,
                ..Default::default()
            };
            let reply = self
                .ask(partition_of(user, self.partitions.count()), request)
                .await?;
            Ok(reply
                .erased_chats
                .into_iter()
                .flat_map(TopicName::try_from)
                .collect())
        })
    }
}
