//! Counts the members of a group, and closes a group.
//!
//! One record tells each partition with members that the group is closing. Their leaders then remove
//! the members in steps, as a backend would, so the work continues without the node that took the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_partitions::Error;
use magpie_partitions::replica_task::Partition;
use magpie_state::{
    MembershipChange, MembershipRequest, PartitionId, Position, Record, TopicMembershipRecord,
    partition_of, partitions_of,
};
use magpie_task::Backoff;

use super::TopicMemberships;
use crate::proto;

/// The members that one step removes.
const STEP: Size<usize> = Size::new(1000, "backfill step", 1);
/// A step that is not confirmed in this time is repeated.
const STEP_WITHIN: Duration = Duration::from_secs(8);
/// The least interval between looks at a partition.
const LOOK_EVERY: Duration = Duration::from_millis(100);

impl TopicMemberships {
    /// Counts the memberships of exactly this filter. Each partition's part is linearizable.
    ///
    /// # Errors
    /// A partition does not answer, or the cluster has an older data format.
    pub fn count<'a>(&'a self, filter: &'a TopicFilter) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(async move {
            let request = proto::TopicMembershipsRequest {
                wants_count: true,
                ..about(filter)
            };
            let partitions = self.partitions_with_members(filter).await?;
            let asked = partitions
                .into_iter()
                .map(|it| self.ask(it, request.clone()));
            let replies = try_join_all(Vec::from_iter(asked)).await?;
            Ok(replies.iter().map(|it| it.count).sum())
        })
    }

    /// Ends all memberships of exactly this filter that have begun before the call. Returns whether
    /// that is in effect everywhere `within` this time; otherwise it continues by itself.
    ///
    /// # Errors
    /// As [`count`](Self::count). Some partitions may remove their members all the same; retrying is safe.
    pub fn close<'a>(
        &'a self,
        filter: &'a TopicFilter,
        within: Duration,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            if self.health.is_split_off() {
                return Err(Error::NotProposed("a seed belongs to another cluster"));
            }
            self.partitions.outages().check_all()?;
            let deadline = tokio::time::Instant::now() + within;
            let beginning = tokio::time::timeout_at(deadline, self.begin_closing(filter));
            let too_late = Error::Unknown("a user's partition did not answer");
            let partitions = beginning.await.map_err(|_| too_late)??;
            let ending = async {
                for partition in partitions {
                    let asking = || self.ask(partition, about(filter));
                    while !asking().await.is_ok_and(|it| !it.is_closing) {
                        tokio::time::sleep(LOOK_EVERY / 4).await;
                    }
                }
            };
            Ok(tokio::time::timeout_at(deadline, ending).await.is_ok())
        })
    }

    async fn begin_closing(&self, filter: &TopicFilter) -> Result<Vec<PartitionId>, Error> {
        // A membership records its start in each of these partitions, and `joined` is the first.
        let first = partitions_of(filter, self.partitions.count()).next();
        let index = self
            .partitions
            .read_index(first.unwrap_or(PartitionId(0)))
            .await?;
        let partitions = self.partitions_with_members(filter).await?;
        let upto = Position::end_of(index);
        let commits = (partitions.iter()).map(|it| self.commit_close(*it, filter, upto, true));
        try_join_all(Vec::from_iter(commits)).await?;
        Ok(partitions)
    }

    async fn partitions_with_members(
        &self,
        filter: &TopicFilter,
    ) -> Result<Vec<PartitionId>, Error> {
        let mut partitions = Vec::from_iter(self.partitions.all());
        if filter.is_exact() {
            let own = partition_of(filter.as_str(), self.partitions.count());
            if let Some(known) = self.ask(own, about(filter)).await?.member_partitions {
                let is_known = |it: &PartitionId| known.partitions.contains(&it.0.into());
                partitions.retain(|it| *it == own || is_known(it));
            }
        }
        Ok(partitions)
    }

    async fn commit_close(
        &self,
        partition: PartitionId,
        filter: &TopicFilter,
        upto: Position,
        is_pending: bool,
    ) -> Result<(), Error> {
        let filter = filter.clone();
        let record = TopicMembershipRecord::Close {
            filter,
            upto,
            is_pending,
        };
        let record = [Record::TopicMembership(Box::new(record))];
        loop {
            let done = self.partitions.stream(partition).commit(&record).await?;
            let committed = done.or(
                "a user's partition has no leader",
                "a user's partition did not answer",
            )?;
            if committed.exceptions.is_empty() {
                return Ok(());
            }
            Backoff::Prompt.pause().await;
        }
    }

    /// Removes the members of a partition's closing groups during one term. The groups take turns, so a large one delays no other.
    pub(super) async fn remove_closed(self: Arc<Self>, partition: PartitionId, group: Partition) {
        self.until_used(&group).await;
        let mut applied = group.watch_applied();
        // The last member that is done, for each record.
        let mut done = BTreeMap::<(String, Position), String>::new();
        loop {
            applied.mark_unchanged();
            let closing = group.with_state(|state| state.memberships().closing().clone());
            done.retain(|(filter, upto), _| closing.get(filter) == Some(upto));
            if closing.is_empty() {
                tokio::time::sleep(LOOK_EVERY).await;
                if applied.changed().await.is_err() {
                    return;
                }
            }
            for (filter, upto) in closing {
                let after = done.entry((filter.clone(), upto)).or_default();
                let step = Box::pin(self.remove_some((partition, &group), &filter, upto, after));
                if self.partitions.bulk.run(step).await.is_none() {
                    Backoff::Prompt.pause().await;
                }
            }
        }
    }

    /// Removes the members that follow `after`, or ends the closing if there are none.
    async fn remove_some(
        &self,
        (partition, group): (PartitionId, &Partition),
        filter: &str,
        upto: Position,
        after: &mut String,
    ) -> Option<()> {
        let members = group.with_state(|it| it.memberships().of_filter(filter, after, STEP.get()));
        let Some(last) = members.last().map(|it| it.user.to_string()) else {
            // An earlier step, also of another leader, may not be in effect yet.
            let confirming = self.ask_confirmed(partition, group.applied(), false);
            tokio::time::timeout(STEP_WITHIN, confirming).await.ok()?;
            let filter = TopicFilter::try_from(filter).ok()?;
            return self
                .commit_close(partition, &filter, upto, false)
                .await
                .ok();
        };
        let ended = members.into_iter().filter(|it| it.joined() <= upto);
        let changes = Vec::from_iter(ended.map(|it| {
            MembershipRequest::from(MembershipChange {
                user: it.user,
                filter: it.filter,
                options: None,
            })
        }));
        self.change(&changes, STEP_WITHIN).await.ok()?;
        magpie_metrics::MEMBERSHIP_CHANGES_TOTAL.increment(changes.len() as u64);
        *after = last;
        Some(())
    }
}

/// A request that lists no member.
fn about(filter: &TopicFilter) -> proto::TopicMembershipsRequest {
    proto::TopicMembershipsRequest {
        filter: Some(filter.to_string()),
        ..Default::default()
    }
}
