//! Changes and reads topic memberships, which live in the partition of the user name.
//!
//! ```text
//!   any node            partition of the user                   all partitions        all nodes
//!     │── Change ──────────►│── outbox ────────────────────────────►│ stored sessions     │
//!     │                     │   leader (confirm.rs): outbox sent? ── users ──────────────►│ connections
//!     │◄── confirmed ───────│◄─ ConfirmMemberships ◄──────────────────────────────────────│
//! ```
//!
//! The partition's leader completes a committed change, so it does not depend on the node that took the request.

mod confirm;
pub(crate) mod markers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use magpie_codec::{Text, TopicFilter};
use magpie_failpoint::wall_ms;
use magpie_rpc::{Channels, Purpose};
use magpie_state::control::ControlCommand;
use magpie_state::{
    MembershipChange, MembershipLimits, MembershipStart, PartitionId, Position, Record,
    TopicMembership, TopicMembershipRecord, partition_of, partitions_of,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::control::ControlPlane;
use crate::partitions::groups::Groups;
use crate::partitions::query::{ReadContext, here_or_leader, partition_id, replica, unavailable};
use crate::partitions::read_index::ReadIndexes;
use crate::sessions::outbox::OutboxProgress;
use crate::stream::{Done, Stream};
use crate::{Error, Event, Exception, proto};

/// The pause before a step is retried.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// How long the local replica gets to catch up before the leader is asked.
const LOCAL_WITHIN: Duration = Duration::from_millis(200);
/// The timeout of one read from another node.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The result of one change of a topic membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipOutcome {
    /// The membership was added, changed or removed.
    Changed,
    /// The membership was already as requested.
    Unchanged,
    /// Refused by `user_memberships_max`.
    UserLimit,
    /// Refused by `memberships_max`.
    ClusterLimit,
}

/// This node's access to the topic memberships.
pub(crate) struct TopicMemberships {
    pub(crate) control: ControlPlane,
    pub(crate) groups: Groups,
    pub(crate) channels: Channels,
    /// Indexed by partition.
    pub(crate) streams: Vec<Stream>,
    /// Indexed by partition.
    pub(crate) read_indexes: Vec<ReadIndexes>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) sent: OutboxProgress,
    pub(crate) partitions: u16,
    pub(crate) limits: MembershipLimits,
    /// The timeout of a read.
    pub(crate) deadline: Duration,
    /// Whether this node has seen that every node reads memberships at CONNECT.
    pub(crate) is_enabled_everywhere: AtomicBool,
    pub(crate) notices: markers::Notices,
    pub(crate) stop: CancellationToken,
}

impl TopicMemberships {
    /// Commits the changes, and returns their outcomes in the same order once they are in effect everywhere. There is no timeout.
    pub(crate) async fn change(
        &self,
        changes: &[MembershipChange],
    ) -> Result<Vec<MembershipOutcome>, Error> {
        self.enable().await?;
        let since = self.start_positions(changes).await?;
        let mut by_partition: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for (at, change) in changes.iter().enumerate() {
            let partition = partition_of(&change.user, self.partitions);
            by_partition.entry(partition).or_default().push(at);
        }
        let changing = by_partition
            .into_iter()
            .map(|(partition, open)| self.change_in(partition, changes, open, &since));
        let mut outcomes: Vec<_> = try_join_all(changing)
            .await?
            .into_iter()
            .flatten()
            .collect();
        outcomes.sort_unstable_by_key(|(at, _)| *at);
        Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
    }

    /// Makes every node read memberships at CONNECT. A node that is down learns it before it accepts clients again.
    async fn enable(&self) -> Result<(), Error> {
        if self.is_enabled_everywhere.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (index, _) = self
            .control
            .propose(ControlCommand::UseTopicMemberships)
            .await?;
        self.control.wait_applied(index).await;
        let applied = |node| async move {
            let mut links =
                proto::links_client::LinksClient::new(self.channels.to(node, Purpose::Waiting));
            node == self.control.node()
                || links.applied(proto::AppliedRequest { index }).await.is_ok()
        };
        self.control.on_every_node(applied).await;
        self.is_enabled_everywhere.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The current end of each partition that a new membership can match.
    async fn start_positions(
        &self,
        changes: &[MembershipChange],
    ) -> Result<BTreeMap<PartitionId, Position>, Error> {
        let joins = changes.iter().filter(|change| change.options.is_some());
        let matched = joins.flat_map(|change| partitions_of(&change.filter, self.partitions));
        let mut since: BTreeMap<_, _> = matched.map(|it| (it, Position::START)).collect();
        let asked: Vec<_> = since.keys().map(|it| self.read_index(*it)).collect();
        for (position, index) in since.values_mut().zip(try_join_all(asked).await?) {
            *position = Position::end_of(index);
        }
        Ok(since)
    }

    /// Commits the changes with the indexes `open`, whose users are in `partition`, and waits for their confirmation.
    async fn change_in(
        &self,
        partition: PartitionId,
        changes: &[MembershipChange],
        mut open: Vec<usize>,
        since: &BTreeMap<PartitionId, Position>,
    ) -> Result<Vec<(usize, MembershipOutcome)>, Error> {
        let mut outcomes = Vec::with_capacity(open.len());
        loop {
            let based_on = self.read_index(partition).await?;
            let records = open
                .iter()
                .map(|at| self.record(&changes[*at], since, based_on));
            let records: Vec<_> = records.collect();
            let done = self.streams[usize::from(partition.0)]
                .commit(&records)
                .await;
            let committed = match done? {
                Done::Taken { committed, .. } => committed,
                Done::NotProposed => {
                    return Err(Error::NotProposed("a user's partition has no leader"));
                }
                Done::Unknown => return Err(Error::Unknown("a user's partition did not answer")),
            };
            for (ordinal, at) in (0..).zip(std::mem::take(&mut open)) {
                let exception = committed
                    .exceptions
                    .binary_search_by_key(&ordinal, |it| it.0);
                let outcome = match exception.ok().map(|it| committed.exceptions[it].1) {
                    None => MembershipOutcome::Changed,
                    Some(Exception::Repeated(_)) => MembershipOutcome::Unchanged,
                    Some(Exception::Refused | Exception::Rejected(_)) => {
                        MembershipOutcome::UserLimit
                    }
                    Some(Exception::Full) => MembershipOutcome::ClusterLimit,
                    Some(Exception::Conflicting) => {
                        open.push(at);
                        continue;
                    }
                };
                outcomes.push((at, outcome));
            }
            if open.is_empty() {
                let index = match committed.first {
                    Some(first) => first.index(),
                    None => self.read_index(partition).await?,
                };
                self.confirmed(partition, index).await;
                return Ok(outcomes);
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    fn record(
        &self,
        change: &MembershipChange,
        since: &BTreeMap<PartitionId, Position>,
        based_on: u64,
    ) -> Record {
        let matched = partitions_of(&change.filter, self.partitions);
        let start = change.options.map(|_| MembershipStart {
            at_ms: wall_ms(),
            since: matched.map(|it| (it, since[&it])).collect(),
        });
        Record::TopicMembership(Box::new(TopicMembershipRecord::Change {
            change: change.clone(),
            start: start.unwrap_or_default(),
            based_on,
            limits: self.limits,
        }))
    }

    /// Waits until the changes up to the log entry `index` are in effect everywhere.
    async fn confirmed(&self, partition: PartitionId, index: u64) {
        let request = proto::TopicMembershipsRequest {
            partition: u32::from(partition.0),
            at_least: index,
            confirmed: true,
            ..Default::default()
        };
        let asking = self.control.asking();
        while asking
            .leader(partition, request.clone(), ANSWER_WITHIN)
            .await
            .is_none()
        {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Reads a user's memberships linearizably. Also returns their revision.
    pub(crate) async fn of_user(
        &self,
        user: &Text,
        after: &str,
        limit: u32,
    ) -> Result<(Position, Vec<TopicMembership>), Error> {
        let request = proto::TopicMembershipsRequest {
            user: Some(user.to_string()),
            after: after.to_owned(),
            limit,
            ..Default::default()
        };
        self.read(partition_of(user, self.partitions), request)
            .await
    }

    /// Reads the memberships of a filter from all partitions, linearizably.
    pub(crate) async fn of_filter(
        &self,
        filter: &TopicFilter,
        after: &str,
        limit: u32,
    ) -> Result<Vec<TopicMembership>, Error> {
        let request = proto::TopicMembershipsRequest {
            filter: Some(filter.to_string()),
            after: after.to_owned(),
            limit,
            ..Default::default()
        };
        let reads = (0..self.partitions).map(|it| self.read(PartitionId(it), request.clone()));
        let pages = try_join_all(reads).await?.into_iter();
        let mut all: Vec<_> = pages.flat_map(|(_, page)| page).collect();
        all.sort_unstable_by(|a, b| a.user.cmp(&b.user));
        all.truncate(limit as usize);
        Ok(all)
    }

    /// A request without an index is linearizable.
    async fn read(
        &self,
        partition: PartitionId,
        mut request: proto::TopicMembershipsRequest,
    ) -> Result<(Position, Vec<TopicMembership>), Error> {
        request.partition = u32::from(partition.0);
        if request.at_least == 0 {
            request.at_least = self.read_index(partition).await?;
        }
        let (asking, request) = (self.control.asking(), &request);
        let here = || async move {
            let served = serve(&self.groups, request.clone());
            tokio::time::timeout(LOCAL_WITHIN, served).await.ok()?.ok()
        };
        let leader = || asking.leader(partition, request.clone(), ANSWER_WITHIN);
        let too_late = Error::NotProposed("a user's partition does not answer");
        let context = ReadContext {
            asking,
            stop: &self.stop,
            deadline: self.deadline,
        };
        let reply = here_or_leader(context, here, leader, too_late).await?;
        let memberships = TopicMembership::decode_list(reply.memberships);
        let memberships = memberships
            .map_err(|_| Error::NotProposed("another node sent unreadable memberships"))?;
        Ok((Position(reply.revision), memberships))
    }

    pub(crate) async fn read_index(&self, partition: PartitionId) -> Result<u64, Error> {
        let index = self.read_indexes[usize::from(partition.0)].ask().await;
        index.ok_or(Error::NotProposed(
            "a partition has no leader with a quorum",
        ))
    }
}

/// Serves a read from the local replica. The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::TopicMembershipsRequest,
) -> Result<proto::TopicMembershipsReply, Status> {
    let group = replica(groups, partition_id(request.partition)?)?;
    group
        .wait_applied(request.at_least)
        .await
        .map_err(unavailable)?;
    let mut applied = group.watch_applied();
    // The changes of one log entry are confirmed together.
    let revision = group.with_state(|state| state.membership_revision());
    let revision = revision.min(Position::at(request.at_least, 0));
    while request.confirmed
        && group.with_state(|state| state.confirmed_membership_revision()) < revision
    {
        applied
            .changed()
            .await
            .map_err(|_| Status::unavailable("the replica has stopped"))?;
    }
    let (after, limit) = (&request.after, request.limit as usize);
    let (revision, found) = group.with_state(|state| {
        let found = match (&request.user, &request.filter) {
            (Some(user), Some(filter)) => Vec::from_iter(state.membership(user, filter)),
            (Some(user), None) => state.memberships_of_user(user, after, limit),
            (None, Some(filter)) => state.memberships_of_filter(filter, after, limit),
            (None, None) => Vec::new(),
        };
        (state.membership_revision(), found)
    });
    Ok(proto::TopicMembershipsReply {
        revision: revision.0,
        memberships: TopicMembership::encode_list(&found),
    })
}
