//! Completes the changes of topic memberships. Runs on the leader of each partition.
//!
//! The stored sessions come first, and then the connections. So a connection that a node's update misses, because it begins later, loads a
//! session that already has the change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::Text;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::Event;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::query::partition_id;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_partitions::stream::OutboxBatchId;
use magpie_state::partition::PartitionCommand;
use magpie_state::{MembershipChange, PartitionId};
use magpie_task::Backoff;
use tokio::sync::oneshot;
use tonic::Status;

use super::serve::serve;
use super::{ANSWER_WITHIN, TopicMemberships};
use crate::proto;

/// The minimum interval between checks of a partition, so that a stream of messages wakes the task only so often.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// How often a leader checks whether the cluster has started to use topic memberships.
const UNUSED_LOOK_EVERY: Duration = Duration::from_secs(5);
/// The most user names in one call.
const USERS_MAX: usize = 2048;
/// A request for more users only waits for the leader. Its own calls would add to an overload.
const OWN_USERS_MAX: usize = 64;

const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::MEMBERSHIPS,
    &magpie_metrics::MEMBERSHIP_USERS_UNCONFIRMED,
];

impl TopicMemberships {
    /// Waits until `changes`, which the log has up to `index`, are in effect everywhere.
    pub(super) async fn confirmed(
        &self,
        partition: PartitionId,
        index: u64,
        changes: &[&MembershipChange],
    ) {
        let users = BTreeSet::from_iter(changes.iter().map(|it| it.user.clone()));
        let users = Vec::from_iter(users);
        // A removal waits for the commit of its confirmation, which drops the user's name from the
        // state. An erasure may follow.
        let has_removals = changes.iter().any(|it| it.options.is_none());
        self.users_confirmed(partition, index, &users, has_removals)
            .await;
    }

    /// Waits until the changes of `users` up to `index` are in effect everywhere.
    ///
    /// The leader confirms all users of a partition together, so one stuck connection delays them
    /// all. If that takes long, the request updates the connections of its own users itself.
    pub(super) async fn users_confirmed(
        &self,
        partition: PartitionId,
        index: u64,
        users: &[Text],
        has_removals: bool,
    ) {
        let by_leader = async {
            if has_removals || !self.ask_in_effect(partition, index).await {
                self.ask_confirmed(partition, index, false).await;
            }
        };
        let own = async {
            tokio::time::sleep(self.partitions.config.election_timeout).await;
            self.ask_confirmed(partition, index, true).await;
            self.update_nodes(users).await;
            magpie_failpoint::case!("a membership change is confirmed for its own users");
        };
        tokio::select! {
            biased;
            () = by_leader => {}
            () = own, if users.len() <= OWN_USERS_MAX => {}
        }
    }

    /// Asks the leader once. Returns false if it fails or is replaced.
    async fn ask_in_effect(&self, partition: PartitionId, index: u64) -> bool {
        let request = proto::InEffectRequest {
            partition: partition.0.into(),
            index,
        };
        let calls = &self.partitions.calls;
        calls
            .leader(partition, request, ANSWER_WITHIN)
            .await
            .is_ok()
    }

    /// Waits until this node has brought the changes into effect, or has applied their
    /// confirmation. The caller bounds the wait.
    pub(crate) async fn serve_in_effect(
        &self,
        request: proto::InEffectRequest,
    ) -> Result<proto::InEffectReply, Status> {
        let partition = partition_id(request.partition)?;
        let confirmed = proto::TopicMembershipsRequest {
            partition: request.partition,
            at_least: request.index,
            confirmed: true,
            ..Default::default()
        };
        let mut in_effect = self.in_effect.subscribe();
        tokio::select! {
            biased;
            // The sender is in `self`.
            _ = in_effect.wait_for(|it| it.get(&partition) >= Some(&request.index)) => {}
            reply = serve(&self.partitions.groups, confirmed) => drop(reply?),
        }
        Ok(proto::InEffectReply {})
    }

    pub(super) async fn ask_confirmed(
        &self,
        partition: PartitionId,
        index: u64,
        skips_connections: bool,
    ) {
        let request = proto::TopicMembershipsRequest {
            partition: u32::from(partition.0),
            at_least: index,
            confirmed: true,
            skips_connections,
            ..Default::default()
        };
        let calls = &self.partitions.calls;
        while calls
            .leader(partition, request.clone(), ANSWER_WITHIN)
            .await
            .is_err()
        {
            Backoff::Prompt.pause().await;
        }
    }

    /// Confirms a partition's changes during one term.
    pub(super) async fn lead(self: Arc<Self>, partition: PartitionId, group: Partition) {
        let gauges = LeaderGauges::new(partition, &GAUGES);
        gauges.set([0, 0]);
        self.until_used(&group).await;
        let mut applied = group.watch_applied();
        let mut reported = [0, 0];
        loop {
            applied.mark_unchanged();
            let counts = group.with_state(|state| {
                [
                    state.memberships().count(),
                    state.memberships().unconfirmed_users().len(),
                ]
                .map(|it| it as u64)
            });
            if std::mem::replace(&mut reported, counts) != counts {
                gauges.set(counts);
            }
            let [_, unconfirmed] = counts;
            if unconfirmed > 0 {
                self.confirm(partition, &group).await;
                continue;
            }
            tokio::time::sleep(LOOK_EVERY).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the cluster uses topic memberships.
    pub(super) async fn until_used(&self, group: &Partition) {
        let mut is_used = self.control.uses_topic_memberships().subscribe();
        while !*is_used.borrow_and_update() {
            // The control group of a restored cluster may be older than its partitions.
            if group.with_state(|it| it.memberships().count()) > 0 {
                let _ = self.enable().await;
            }
            let _ = tokio::time::timeout(UNUSED_LOOK_EVERY, is_used.changed()).await;
        }
    }

    /// Confirms all changes so far. After a failure, the next round repeats the work.
    async fn confirm(&self, source: PartitionId, group: &Partition) {
        let (upto, users, ends) = group.with_state(|state| {
            let users: Vec<Text> = state.memberships().unconfirmed_users().cloned().collect();
            (state.memberships().revision(), users, state.outbox().ends())
        });
        if self.are_sent(source, ends, upto.index()).await {
            for users in users.chunks(USERS_MAX) {
                self.update_nodes(users).await;
            }
            self.in_effect.send_modify(|it| {
                it.insert(source, upto.index());
            });
            if propose(group, &PartitionCommand::ConfirmMemberships { upto })
                .await
                .is_some()
            {
                return;
            }
        }
        Backoff::Prompt.pause().await;
    }

    /// Waits until the outbox batches up to `ends`, which the entry `index` includes, are committed in their targets. False if the term ends.
    pub(super) async fn are_sent(
        &self,
        source: PartitionId,
        ends: Vec<(PartitionId, u64)>,
        index: u64,
    ) -> bool {
        let sent = ends.into_iter().map(|(target, seq)| {
            let batch = OutboxBatchId {
                source,
                target,
                seq,
                index,
            };
            self.sent.wait(&self.partitions.groups, batch)
        });
        join_all(sent).await.into_iter().all(|is_sent| is_sent)
    }

    /// Waits until all nodes have updated the connections of these users.
    async fn update_nodes(&self, users: &[Text]) {
        let users = users.iter().map(ToString::to_string).collect();
        let request = proto::UpdateMembershipsRequest { users };
        self.control.on_every_node(request).await;
    }

    /// Serves the leader of a partition in which memberships have changed.
    pub(crate) async fn serve_update(
        &self,
        request: proto::UpdateMembershipsRequest,
    ) -> Result<proto::UpdateMembershipsReply, Status> {
        // A node that is starting has no connections.
        if !self.partitions.is_formed() {
            return Ok(proto::UpdateMembershipsReply {});
        }
        let users: Result<_, _> = request.users.into_iter().map(Text::try_from).collect();
        let users = users.map_err(|_| Status::invalid_argument("not a user name"))?;
        let (updated, is_updated) = oneshot::channel();
        let event = Event::MembershipsChanged { users, updated };
        if self.events.send(event).await.is_err() || is_updated.await.is_err() {
            return Err(Status::unavailable("a connection is not updated yet"));
        }
        Ok(proto::UpdateMembershipsReply {})
    }
}
