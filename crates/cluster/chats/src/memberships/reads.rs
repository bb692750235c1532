//! Lists topic memberships, from the local replica or else from the leader.

use futures::future::{BoxFuture, try_join, try_join_all};
use magpie_codec::{Text, TopicFilter};
use magpie_partitions::Error;
use magpie_state::{PartitionId, Position, TopicMembership, partition_of};

use super::{ANSWER_WITHIN, TopicMemberships};
use crate::proto;

/// The [texts](magpie_state::MembershipTexts) that a read returns. The others are left unset, so
/// that a caller can neither leak them nor pay for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedTexts {
    /// No text.
    None,
    /// Only the backend's text.
    Data,
    /// Both texts.
    Both,
}

impl WantedTexts {
    fn request(self) -> proto::TopicMembershipsRequest {
        proto::TopicMembershipsRequest {
            wants_data: self != Self::None,
            wants_private: self == Self::Both,
            ..Default::default()
        }
    }
}

impl TopicMemberships {
    /// Lists up to `limit` memberships of a user, ordered by filter, after the filter `after`. The list includes every change that was
    /// committed before the call. Also returns its revision: of two lists of one user, the one with the higher revision is the newer.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the user's partition does not answer; [`Error::Stopping`].
    pub fn of_user<'a>(
        &'a self,
        user: &'a Text,
        after: &'a str,
        limit: u32,
    ) -> BoxFuture<'a, Result<(Position, Vec<TopicMembership>), Error>> {
        self.of_user_at(user, after, limit, None, WantedTexts::None)
    }

    /// As [`of_user`](Self::of_user), but with texts. With an index of the user's partition, it
    /// takes no read index, and the list includes the changes up to that one.
    ///
    /// # Errors
    /// As [`of_user`](Self::of_user).
    pub fn of_user_at<'a>(
        &'a self,
        user: &'a Text,
        after: &'a str,
        limit: u32,
        index: Option<u64>,
        texts: WantedTexts,
    ) -> BoxFuture<'a, Result<(Position, Vec<TopicMembership>), Error>> {
        Box::pin(async move {
            let request = proto::TopicMembershipsRequest {
                user: Some(user.to_string()),
                at_least: index.unwrap_or(0),
                after: after.to_owned(),
                limit,
                ..texts.request()
            };
            self.read(partition_of(user, self.partitions.count()), request)
                .await
        })
    }

    /// Lists a user's memberships of `only_filters` linearizably, with both texts, or all of them
    /// if that list is empty. Also returns a log index of the user's partition: each change that
    /// the list lacks will [record](magpie_state::Marker::changed_at) a higher one.
    ///
    /// # Errors
    /// As [`of_user`](Self::of_user).
    pub fn with_changes<'a>(
        &'a self,
        user: &'a Text,
        only_filters: Vec<String>,
    ) -> BoxFuture<'a, Result<(u64, Vec<TopicMembership>), Error>> {
        Box::pin(async move {
            let request = proto::TopicMembershipsRequest {
                user: Some(user.to_string()),
                limit: u32::MAX,
                only_filters,
                ..WantedTexts::Both.request()
            };
            let reply = self
                .ask(partition_of(user, self.partitions.count()), request)
                .await?;
            Ok((reply.changes_upto, decode(reply)?.1))
        })
    }

    /// Lists up to `limit` memberships of exactly this filter, ordered by user, after the user `after`.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not answer; [`Error::Stopping`].
    pub fn of_filter<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: &'a str,
        limit: u32,
        texts: WantedTexts,
    ) -> BoxFuture<'a, Result<Vec<TopicMembership>, Error>> {
        Box::pin(async move {
            let request = proto::TopicMembershipsRequest {
                filter: Some(filter.to_string()),
                after: after.to_owned(),
                limit,
                ..texts.request()
            };
            let read_all = async |partitions: Vec<PartitionId>| {
                let reads = partitions
                    .into_iter()
                    .map(|it| self.read(it, request.clone()));
                let pages = try_join_all(Vec::from_iter(reads)).await?;
                Ok::<_, Error>(Vec::from_iter(pages.into_iter().flat_map(|(_, page)| page)))
            };
            let mut all = Vec::new();
            let mut unread = Vec::from_iter(self.partitions.all());
            // The partition of a chat knows where it has members. A local replica of it spares a round trip, if it is current.
            if filter.is_exact() {
                let own = partition_of(filter.as_str(), self.partitions.count());
                let local = self.partitions.groups.partition(own);
                let local = local.and_then(|it| {
                    it.with_state(|state| state.memberships().member_partitions(filter.as_str()))
                });
                let likely = Vec::from_iter(local.into_iter().flatten().filter(|it| *it != own));
                unread.retain(|it| *it != own && likely.binary_search(it).is_err());
                let mut reply;
                (reply, all) = try_join(self.ask(own, request.clone()), read_all(likely)).await?;
                if let Some(known) = reply.member_partitions.take() {
                    unread.retain(|it| known.partitions.binary_search(&it.0.into()).is_ok());
                }
                all.extend(decode(reply)?.1);
            }
            all.extend(read_all(unread).await?);
            all.sort_unstable_by(|a, b| a.user.cmp(&b.user));
            all.truncate(limit as usize);
            Ok(all)
        })
    }

    /// Lists up to `limit` memberships of a partition's users, after the one of this user and
    /// filter. Empty names begin the list. They have both texts.
    ///
    /// # Errors
    /// As [`of_user`](Self::of_user).
    pub fn of_partition(
        &self,
        partition: PartitionId,
        (user, filter): (&str, &str),
        limit: u32,
    ) -> BoxFuture<'_, Result<Vec<TopicMembership>, Error>> {
        let request = proto::TopicMembershipsRequest {
            after_user: Some(user.to_owned()),
            after: filter.to_owned(),
            limit,
            ..WantedTexts::Both.request()
        };
        Box::pin(async move { Ok(self.read(partition, request).await?.1) })
    }

    pub(super) async fn read(
        &self,
        partition: PartitionId,
        request: proto::TopicMembershipsRequest,
    ) -> Result<(Position, Vec<TopicMembership>), Error> {
        decode(self.ask(partition, request).await?)
    }

    /// A request without an index is linearizable.
    pub(super) async fn ask(
        &self,
        partition: PartitionId,
        mut request: proto::TopicMembershipsRequest,
    ) -> Result<proto::TopicMembershipsReply, Error> {
        request.partition = u32::from(partition.0);
        if request.at_least == 0 {
            request.at_least = self.partitions.read_index(partition).await?;
        }
        let too_late = "a user's partition does not answer";
        let calls = &self.partitions.calls;
        calls
            .until_replica(partition, request, ANSWER_WITHIN, too_late)
            .await
    }
}

fn decode(reply: proto::TopicMembershipsReply) -> Result<(Position, Vec<TopicMembership>), Error> {
    let memberships = TopicMembership::decode_list(reply.memberships);
    let memberships =
        memberships.map_err(|_| Error::NotProposed("another node sent unreadable memberships"))?;
    Ok((Position(reply.revision), memberships))
}
