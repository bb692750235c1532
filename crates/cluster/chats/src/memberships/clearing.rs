//! Commits the position up to which a user clears a chat, and waits for the user's connections.

use std::slice;

use futures::future::BoxFuture;
use magpie_codec::{Text, TopicName};
use magpie_partitions::{Error, Exception};
use magpie_state::{Position, Record, TopicMembershipRecord, partition_of};
use magpie_task::Backoff;

use super::TopicMemberships;
use super::markers::{MarkedMembership, commit};

impl TopicMemberships {
    /// Clears a chat up to a committed position, and returns the membership; `None` if there is
    /// none. All connections of the user hide those messages by then.
    ///
    /// # Errors
    /// The change may still take effect; retrying is safe.
    pub fn clear<'a>(
        &'a self,
        user: &'a Text,
        chat: &'a TopicName,
        upto: Position,
    ) -> BoxFuture<'a, Result<Option<MarkedMembership>, Error>> {
        Box::pin(async move {
            let within = self.partitions.config.publish_deadline;
            tokio::time::timeout(within, self.commit_clear(user, chat, upto))
                .await
                .map_err(|_| Error::Unknown("a node has not confirmed the clearing yet: retry"))?
        })
    }

    async fn commit_clear(
        &self,
        user: &Text,
        chat: &TopicName,
        upto: Position,
    ) -> Result<Option<MarkedMembership>, Error> {
        let partition = partition_of(user, self.partitions.count());
        let record = TopicMembershipRecord::Clear {
            user: user.clone(),
            chat: chat.clone().into(),
            upto,
        };
        let records = [Record::TopicMembership(Box::new(record))];
        let index = loop {
            let committed = commit(self.partitions.stream(partition), &records).await?;
            match committed.exceptions.first().map(|it| it.1) {
                Some(Exception::Refused) => return Ok(None),
                Some(Exception::Conflicting) => Backoff::Background.pause().await,
                // A retry waits too, because its first attempt may not be confirmed yet.
                _ => break self.index_of(partition, committed.first).await?,
            }
        };
        self.users_confirmed(partition, index, slice::from_ref(user), false)
            .await;
        let membership = self.one(user, chat.as_str(), Some(index)).await?;
        Ok(membership.map(|it| (it, Some(index))))
    }
}
