//! Commits read markers and mutes, and tells the user's other devices and the chat's watchers.
//!
//! A mark is one record in the user's partition, and shares its log entry with the node's other submissions.

use futures::future::BoxFuture;
use magpie_codec::Text;
use magpie_partitions::{Error, Exception, Mark, proto};
use magpie_state::{
    Position, Record, TopicMembership, TopicMembershipRecord, Version, partition_of,
};

use super::TopicMemberships;

impl TopicMemberships {
    /// Changes a marker, and returns its membership; `None` if there is none. The position must be committed.
    ///
    /// # Errors
    /// The change may still take effect; retrying is safe.
    pub fn mark(&self, mark: Mark) -> BoxFuture<'_, Result<Option<TopicMembership>, Error>> {
        Box::pin(async move {
            let partition = partition_of(&mark.user, self.partitions.count());
            let record = Record::TopicMembership(Box::new(TopicMembershipRecord::Mark {
                user: mark.user.clone(),
                chat: mark.chat.clone().into(),
                read: mark.read.unwrap_or(Position::START),
                muted_until_ms: mark.muted_until_ms,
            }));
            let committed = self
                .partitions
                .stream(partition)
                .commit(&[record])
                .await?
                .or(
                    "the user's partition has no leader",
                    "the user's partition did not answer",
                )?;
            let exception = committed.exceptions.first().map(|it| it.1);
            if exception == Some(Exception::Refused) {
                return Ok(None);
            }
            let index = committed.first.map(Position::index);
            let membership = self.one(&mark.user, mark.chat.as_str(), index).await?;
            if let Some(membership) = &membership {
                self.notify(&mark, membership, exception.is_none());
            }
            Ok(membership)
        })
    }

    /// Reads one membership, once the log is applied up to `index`, or else linearizably.
    pub(crate) async fn one(
        &self,
        user: &Text,
        filter: &str,
        index: Option<u64>,
    ) -> Result<Option<TopicMembership>, Error> {
        let request = proto::TopicMembershipsRequest {
            user: Some(user.to_string()),
            filter: Some(filter.to_owned()),
            at_least: index.unwrap_or(0),
            ..Default::default()
        };
        Ok(self
            .read(partition_of(user, self.partitions.count()), request)
            .await?
            .1
            .pop())
    }

    /// Watchers also get a marker that has not moved: the attempt that moved it may have failed before its notice.
    fn notify(&self, mark: &Mark, membership: &TopicMembership, is_changed: bool) {
        let is_shown = membership.options.receipts && self.control.allows(Version::SIXTH);
        let receipt = mark
            .read
            .filter(|_| is_shown)
            .map(|_| membership.marker.read.0);
        if is_changed || receipt.is_some() {
            self.notices.send(proto::ChatNotice {
                user: mark.user.to_string(),
                chat: mark.chat.to_string(),
                by: mark.by.to_string(),
                read: mark
                    .read
                    .filter(|_| is_changed)
                    .map(|_| membership.read().0),
                muted_until_ms: mark
                    .muted_until_ms
                    .filter(|_| is_changed)
                    .map(|_| membership.marker.muted_until_ms),
                receipt,
                ..Default::default()
            });
        }
    }
}
