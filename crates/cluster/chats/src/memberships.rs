//! Changes and reads topic memberships, which live in the partition of the user name.
//!
//! ```text
//!   chat's partition      any node      partition of the user      those with its sessions    all nodes
//!         │◄── AddMembers ───│── Change ─────────►│── outbox ───────────────►│                    │
//!         │                  │                    │ leader (confirm.rs): outbox sent? ── users ──►│ connections
//!         │                  │◄── confirmed ──────│◄─ ConfirmMemberships ◄────────────────────────│
//! ```
//!
//! The partition's leader completes a committed change, so it does not depend on the node that took the request.

mod backfill;
mod clearing;
mod closing;
mod confirm;
mod erased_chats;
mod marker_rounds;
mod markers;
mod reads;
pub(crate) mod serve;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, try_join, try_join_all};
use magpie_codec::Text;
use magpie_control::{ControlGroup, ControlPlane, Health};
use magpie_delivery::qos0::Qos0Buffers;
use magpie_delivery::sessions::Sessions;
use magpie_delivery::sessions::outbox::OutboxProgress;
use magpie_partitions::{Error, Event, Exception, Partitions};
use magpie_state::control::ControlCommand;
use magpie_state::partition::Rejection;
use magpie_state::{
    ClientId, DirectoryRecord, Epoch, FilterHash, MembershipChange, MembershipRequest,
    MembershipStart, PartitionId, Position, Record, TopicMembership, TopicMembershipRecord,
    UserDigest, partition_of, partitions_of,
};
use magpie_task::Backoff;
use tokio::sync::{mpsc, watch};

use crate::notices::ChatNotices;
use crate::proto;
use marker_rounds::MarkerRounds;
pub use markers::{Hurry, MarkedMembership};
pub use reads::WantedTexts;

/// The timeout of one read from another node.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The result of one change of a topic membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipOutcome {
    /// The membership was added, changed or removed.
    Changed,
    /// The membership was already as requested, or the condition has failed.
    Unchanged,
    /// Refused by `user_memberships_max`.
    UserLimit,
    /// Refused by `memberships_max`.
    ClusterLimit,
    /// Refused by the ceiling of memory.
    MemoryFull,
    /// Refused because the disks are short of space.
    DiskFull,
}

/// Topic memberships, which subscribe all sessions of a user to a Topic Filter and permit them to read it, and their markers.
pub struct TopicMemberships {
    pub(crate) partitions: Partitions,
    control: ControlGroup,
    health: Health,
    events: mpsc::Sender<Event>,
    sent: OutboxProgress,
    qos0: Qos0Buffers,
    /// Whether this node has seen that every node reads memberships at CONNECT.
    is_enabled_everywhere: AtomicBool,
    /// For each partition that this node has led, the log index up to which it has brought the
    /// changes into effect.
    in_effect: watch::Sender<BTreeMap<PartitionId, u64>>,
    marker_rounds: Arc<MarkerRounds>,
    /// Live notices and presence.
    pub notices: Arc<ChatNotices>,
}

impl TopicMemberships {
    /// Creates the handle; it starts no task.
    pub fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        sessions: &Sessions,
        qos0: Qos0Buffers,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            health: plane.health.clone(),
            notices: Arc::new(ChatNotices::new(partitions, plane, events.clone())),
            events,
            sent: sessions.sent.clone(),
            qos0,
            is_enabled_everywhere: false.into(),
            in_effect: watch::Sender::default(),
            marker_rounds: Arc::default(),
        }
    }

    /// Starts the confirmation of changes, the backfill and the closing of groups, once the cluster has formed.
    pub fn form(self: &Arc<Self>) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(stop, Arc::clone(self), Self::lead);
        groups.lead(stop, Arc::clone(self), Self::backfill);
        groups.lead(stop, Arc::clone(self), Self::remove_closed);
    }

    /// Whether any user may have a topic membership. It becomes true on all nodes before the first one is added, and stays true.
    pub fn are_used(&self) -> bool {
        *self.control.uses_topic_memberships().borrow()
    }

    /// Adds, changes and removes topic memberships. When this returns, the changes are in effect on every stored session, and on the
    /// connections of every node that is not down. The outcomes are in the order of the changes.
    ///
    /// # Errors
    /// After any error, including the timeout `within`, some changes may still take effect;
    /// retrying is safe.
    pub fn change<'a>(
        &'a self,
        changes: &'a [MembershipRequest],
        within: Duration,
    ) -> BoxFuture<'a, Result<Vec<MembershipOutcome>, Error>> {
        Box::pin(async move {
            if self.health.is_split_off() {
                return Err(Error::NotProposed("a seed belongs to another cluster"));
            }
            // A change is confirmed only when its partition's outbox has reached all of its targets.
            self.partitions.outages().check_all()?;
            let changing = self.commit_changes(changes);
            let too_late = Error::Unknown("a node or a partition has not confirmed the change yet");
            tokio::time::timeout(within, changing)
                .await
                .map_err(|_| too_late)?
        })
    }

    /// Whether chats are on, by `cluster.chats` or by the flag of a history rule.
    pub fn has_chats(&self) -> bool {
        self.control.has_chats()
    }

    /// The filters whose push events name members.
    pub fn member_push_filters(&self) -> Vec<String> {
        self.partitions
            .config
            .settings
            .get()
            .member_push_filters
            .clone()
    }

    /// Reads one membership linearizably.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the user's partition does not answer; [`Error::Stopping`].
    pub fn of_user_and_filter<'a>(
        &'a self,
        user: &'a Text,
        filter: &'a str,
    ) -> BoxFuture<'a, Result<Option<TopicMembership>, Error>> {
        Box::pin(self.one(user, filter, None))
    }

    /// Makes the later changes of a user's memberships reach a persistent session. Call it after the attach, and before reading them.
    /// Returns an index for [`of_user_at`](Self::of_user_at), if one is known.
    ///
    /// # Errors
    /// The user's partition has no leader, or does not answer.
    pub fn register_session<'a>(
        &'a self,
        user: &'a Text,
        client: &'a ClientId,
        epoch: Epoch,
    ) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(async move {
            magpie_failpoint::case!("a connect registers its session");
            let record = DirectoryRecord::AddSessions {
                user: UserDigest::of(user),
                partition: self.partitions.of_client(client),
                at: Position(epoch.0),
            };
            let stream = self
                .partitions
                .stream(partition_of(user, self.partitions.count()));
            let done = stream.commit(&[record.into()]).await?;
            done.or(
                "the user's partition has no leader",
                "the user's partition did not answer",
            )
            .map(|it| it.first.map(Position::index))
        })
    }

    /// Commits a [`TopicMembershipRecord::Synchronize`]. Returns false if its memberships are out of date, and must be read again.
    ///
    /// # Errors
    /// As `commit`; [`Error::Unknown`] if the client has a newer connection; [`Error::Full`] if a new session does not fit.
    pub fn synchronize<'a>(
        &'a self,
        client: &'a ClientId,
        record: TopicMembershipRecord,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let record = [Record::TopicMembership(Box::new(record))];
            let stream = self.partitions.stream(self.partitions.of_client(client));
            let committed = stream.commit(&record).await?.or(
                "the client's partition has no leader",
                "the client's partition did not answer",
            )?;
            committed.check_growth()?;
            match committed.place(0) {
                Ok(_) => Ok(true),
                Err(Exception::Conflicting) => Ok(false),
                Err(_) => Err(Error::Unknown("a newer connection of the client took over")),
            }
        })
    }

    /// Commits the changes, and returns their outcomes in the same order once they are in effect everywhere. There is no timeout.
    async fn commit_changes(
        &self,
        changes: &[MembershipRequest],
    ) -> Result<Vec<MembershipOutcome>, Error> {
        self.enable().await?;
        let mut by_partition: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for (at, request) in changes.iter().enumerate() {
            let partition = partition_of(&request.change.user, self.partitions.count());
            by_partition.entry(partition).or_default().push(at);
        }
        let registered = by_partition.keys().map(|it| self.committed_index(*it));
        let registered = try_join_all(Vec::from_iter(registered)).await?;
        let based_on = by_partition
            .keys()
            .map(|it| self.partitions.read_index(*it));
        let based_on = try_join_all(Vec::from_iter(based_on));
        let (based_on, since) = try_join(based_on, self.start_positions(changes)).await?;
        let indexes = based_on.into_iter().zip(registered);
        let changing = by_partition
            .into_iter()
            .zip(indexes)
            .map(|((partition, open), indexes)| {
                self.change_in(partition, changes, open, &since, indexes)
            });
        let mut outcomes: Vec<_> = try_join_all(changing)
            .await?
            .into_iter()
            .flatten()
            .collect();
        outcomes.sort_unstable_by_key(|(at, _)| *at);
        Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
    }

    /// A recent index that a partition has committed. It need not be the latest.
    async fn committed_index(&self, partition: PartitionId) -> Result<u64, Error> {
        match self.partitions.groups.current(partition) {
            Some(replica) => Ok(replica.applied()),
            None => self.partitions.read_index(partition).await,
        }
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
        self.control.applied_everywhere(index).await;
        self.is_enabled_everywhere.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The current end of each partition that a new membership can match. It enters the users' partitions into those of
    /// their filters, and these commits are the ends.
    async fn start_positions(
        &self,
        changes: &[MembershipRequest],
    ) -> Result<BTreeMap<PartitionId, Position>, Error> {
        let (count, mut matched) = (self.partitions.count(), BTreeMap::<_, Vec<_>>::new());
        let changes = changes.iter().map(|it| &it.change);
        let joins = Vec::from_iter(changes.filter(|it| it.options.is_some()));
        // The copy of an earlier QoS 0 message must not fall into a new member's history.
        let filters = joins.iter().map(|it| it.filter.clone());
        self.qos0.settle_history(filters).await;
        for MembershipChange { user, filter, .. } in joins {
            let entry = (FilterHash::of(filter.as_str()), partition_of(user, count));
            partitions_of(filter, count).for_each(|it| matched.entry(it).or_default().push(entry));
        }
        let ends = matched.into_iter().map(async |(partition, entries)| {
            let record = DirectoryRecord::AddMembers(entries).into();
            let done = self.partitions.stream(partition).commit(&[record]).await?;
            let committed = done.or(
                "a group's partition has no leader",
                "a group's partition did not answer",
            )?;
            let index = self.index_of(partition, committed.first).await?;
            Ok::<_, Error>((partition, Position::end_of(index)))
        });
        Ok(BTreeMap::from_iter(
            try_join_all(Vec::from_iter(ends)).await?,
        ))
    }

    /// The index of a commit whose first record is at `first`, or else a later one.
    async fn index_of(
        &self,
        partition: PartitionId,
        first: Option<Position>,
    ) -> Result<u64, Error> {
        match first {
            Some(first) => Ok(first.index()),
            None => self.partitions.read_index(partition).await,
        }
    }

    /// Commits the changes with the indexes `open`, whose users are in `partition`, and waits for their confirmation. The last argument has the
    /// fields `based_on` and `registered` of the records.
    async fn change_in(
        &self,
        partition: PartitionId,
        changes: &[MembershipRequest],
        mut open: Vec<usize>,
        since: &BTreeMap<PartitionId, Position>,
        (mut based_on, registered): (u64, u64),
    ) -> Result<Vec<(usize, MembershipOutcome)>, Error> {
        let mut outcomes = Vec::with_capacity(open.len());
        loop {
            let records = open
                .iter()
                .map(|at| self.record(&changes[*at], since, based_on, registered));
            let records: Vec<_> = records.collect();
            let done = self.partitions.stream(partition).commit(&records).await;
            let committed = done?.or(
                "a user's partition has no leader",
                "a user's partition did not answer",
            )?;
            for (ordinal, at) in (0..).zip(std::mem::take(&mut open)) {
                let exception = committed
                    .exceptions
                    .binary_search_by_key(&ordinal, |it| it.0);
                let outcome = match exception.ok().map(|it| committed.exceptions[it].1) {
                    None => MembershipOutcome::Changed,
                    Some(Exception::Repeated(_)) => MembershipOutcome::Unchanged,
                    Some(Exception::Refused) => MembershipOutcome::UserLimit,
                    Some(Exception::Rejected(Rejection::DiskFull)) => MembershipOutcome::DiskFull,
                    Some(Exception::Rejected(_)) => MembershipOutcome::MemoryFull,
                    Some(Exception::Full) => MembershipOutcome::ClusterLimit,
                    Some(Exception::Conflicting) => {
                        open.push(at);
                        continue;
                    }
                };
                self.tell_watchers(&changes[at].change);
                outcomes.push((at, outcome));
            }
            if open.is_empty() {
                let index = self.index_of(partition, committed.first).await?;
                let changes = Vec::from_iter(outcomes.iter().map(|(at, _)| &changes[*at].change));
                self.confirmed(partition, index, &changes).await;
                return Ok(outcomes);
            }
            Backoff::Prompt.pause().await;
            based_on = self.partitions.read_index(partition).await?;
        }
    }

    /// A request that has changed nothing counts too: it may be the retry of one that failed before its notice.
    fn tell_watchers(&self, change: &MembershipChange) {
        if self.has_chats() && change.filter.is_exact() {
            self.notices.send(proto::ChatNotice {
                user: change.user.to_string(),
                chat: change.filter.to_string(),
                is_of_membership: true,
                ..Default::default()
            });
        }
    }

    fn record(
        &self,
        request: &MembershipRequest,
        since: &BTreeMap<PartitionId, Position>,
        based_on: u64,
        registered: u64,
    ) -> Record {
        let change = &request.change;
        let matched = partitions_of(&change.filter, self.partitions.count());
        let start = change.options.map(|_| MembershipStart {
            at_ms: self.partitions.clock.later_ms(),
            since: matched.map(|it| (it, since[&it])).collect(),
        });
        let start = start.unwrap_or_default();
        let config = &self.partitions.config;
        let limits = config.membership_limits(self.partitions.count());
        let record = if request.is_extended() {
            TopicMembershipRecord::Request {
                request: request.clone(),
                start,
                based_on,
                limits,
                registered: Some(registered),
            }
        } else {
            TopicMembershipRecord::Change {
                change: change.clone(),
                start,
                based_on,
                limits,
                registered: Some(registered),
            }
        };
        Record::TopicMembership(Box::new(record))
    }
}
