//! The [`Cluster`] methods for topic memberships, which subscribe all sessions of a user to a Topic Filter and permit them to read it.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::{Text, TopicFilter};
use magpie_state::control::Requirement;
use magpie_state::{
    ClientId, MembershipChange, PartitionId, Position, Record, TopicMembership,
    TopicMembershipRecord, Version, partitions_of,
};

use crate::api::Cluster;
use crate::stream::Done;
use crate::{Error, Exception, Mark, MembershipOutcome};

impl Cluster {
    /// Whether any user may have a topic membership. It becomes true on all nodes before the first one is added, and stays true.
    #[must_use]
    pub fn uses_topic_memberships(&self) -> bool {
        *self.inner.control.uses_topic_memberships().borrow()
    }

    /// Whether this node's tails offer all replicated messages. Otherwise some offer only those of the filters whose
    /// [`watch`](Self::watch) is in effect.
    #[must_use]
    pub fn has_unfiltered_tails(&self) -> bool {
        self.inner.interest.are_all_local(self.partitions())
    }

    /// How far this node's tails have come in the partitions that `filter` can match, including the messages that they have filtered out.
    #[must_use]
    pub fn tail_positions(&self, filter: &TopicFilter) -> Vec<(PartitionId, Position)> {
        let tails = &self.parts().tails;
        let position = |partition: PartitionId| {
            let index = *tails[usize::from(partition.0)].passed.borrow();
            (partition, Position::end_of(index))
        };
        partitions_of(filter, self.partitions())
            .map(position)
            .collect()
    }

    /// Adds, changes and removes topic memberships. When this returns, the changes are in effect on every stored session, and on the
    /// connections of every node that is not down. The outcomes are in the order of the changes.
    ///
    /// # Errors
    /// [`Error::TooNew`] below data format 4. After any other error, including the timeout `within`, some changes may still take effect;
    /// retrying is safe.
    pub fn change_memberships<'a>(
        &'a self,
        changes: &'a [MembershipChange],
        within: Duration,
    ) -> BoxFuture<'a, Result<Vec<MembershipOutcome>, Error>> {
        Box::pin(async move {
            if self.is_split_off() {
                return Err(Error::NotProposed("a seed belongs to another cluster"));
            }
            let has_receipts = changes
                .iter()
                .any(|it| it.options.is_some_and(|it| it.receipts));
            if has_receipts {
                self.require_chats()?;
            }
            let changing = self.parts().topic_memberships.change(changes);
            let too_late = Error::Unknown("a node or a partition has not confirmed the change yet");
            tokio::time::timeout(within, changing)
                .await
                .map_err(|_| too_late)?
        })
    }

    /// Lists up to `limit` memberships of a user, ordered by filter, after the filter `after`. The list includes every change that was
    /// committed before the call. Also returns its revision: of two lists of one user, the one with the higher revision is the newer.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the user's partition does not answer; [`Error::Stopping`].
    pub fn memberships_of_user<'a>(
        &'a self,
        user: &'a Text,
        after: &'a str,
        limit: u32,
    ) -> BoxFuture<'a, Result<(Position, Vec<TopicMembership>), Error>> {
        Box::pin(async move {
            if !self.allows(Version::FOURTH) {
                return Ok(Default::default());
            }
            let memberships = &self.parts().topic_memberships;
            memberships.of_user(user, after, limit).await
        })
    }

    /// Lists up to `limit` memberships of exactly this filter, ordered by user, after the user `after`.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not answer; [`Error::Stopping`].
    pub fn memberships_of_filter<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: &'a str,
        limit: u32,
    ) -> BoxFuture<'a, Result<Vec<TopicMembership>, Error>> {
        Box::pin(async move {
            if !self.allows(Version::FOURTH) {
                return Ok(Vec::new());
            }
            let memberships = &self.parts().topic_memberships;
            memberships.of_filter(filter, after, limit).await
        })
    }

    /// Whether `cluster.chats` is set on this node.
    #[must_use]
    pub fn has_chats(&self) -> bool {
        self.inner.config.chats
    }

    /// The filters whose push events name members.
    #[must_use]
    pub fn member_push_filters(&self) -> &[String] {
        &self.inner.config.member_push_filters
    }

    /// Checks that the data format has markers.
    ///
    /// # Errors
    /// [`Error::TooNew`].
    pub fn require_chats(&self) -> Result<(), Error> {
        self.allows(Requirement::CHATS.version)
            .then_some(())
            .ok_or(Error::TooNew(Requirement::CHATS))
    }

    /// Whether a partition has committed its log up to a position.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the partition has no leader.
    pub fn has_committed(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let passed = *self.parts().tails[usize::from(partition.0)].passed.borrow();
            Ok(position.index() <= passed
                || position.index() <= self.parts().topic_memberships.read_index(partition).await?)
        })
    }

    /// Changes a marker, and returns its membership; `None` if there is none. The position must be [committed](Self::has_committed).
    ///
    /// # Errors
    /// The change may still take effect; retrying is safe.
    pub fn mark_chat(&self, mark: Mark) -> BoxFuture<'_, Result<Option<TopicMembership>, Error>> {
        Box::pin(self.parts().topic_memberships.mark(mark))
    }

    /// Reads one membership linearizably. It needs data format 5.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the user's partition does not answer; [`Error::Stopping`].
    pub fn membership<'a>(
        &'a self,
        user: &'a Text,
        filter: &'a str,
    ) -> BoxFuture<'a, Result<Option<TopicMembership>, Error>> {
        Box::pin(self.parts().topic_memberships.one(user, filter, None))
    }

    /// Commits a [`TopicMembershipRecord::Synchronize`]. Returns false if its memberships are out of date, and must be read again.
    ///
    /// # Errors
    /// As [`commit`](Self::commit); [`Error::Unknown`] if the client has a newer connection.
    pub fn synchronize_memberships<'a>(
        &'a self,
        client: &'a ClientId,
        record: TopicMembershipRecord,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let record = [Record::TopicMembership(Box::new(record))];
            let stream = self.stream(self.session_partition(client));
            match stream.commit(&record).await? {
                Done::Taken { committed, .. } => match committed.place(0) {
                    Ok(_) => Ok(true),
                    Err(Exception::Conflicting) => Ok(false),
                    Err(_) => Err(Error::Unknown("a newer connection of the client took over")),
                },
                Done::NotProposed => {
                    Err(Error::NotProposed("the client's partition has no leader"))
                }
                Done::Unknown => Err(Error::Unknown("the client's partition did not answer")),
            }
        })
    }
}
