//! Enters a partition's older memberships and sessions into the directory, and switches to it once all partitions have. Runs on the leader of
//! each partition, after an upgrade, after a restore, and when the cluster gets its first membership.

use std::sync::Arc;

use magpie_codec::Text;
use magpie_failpoint::Size;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::PartitionId;
use magpie_state::partition::{Backfill, BackfillStep, PartitionCommand, PartitionState};
use magpie_task::Backoff;

use super::{ANSWER_WITHIN, TopicMemberships};
use crate::proto;

const LOG: &str = "magpie_cluster::memberships";

/// The memberships or sessions in one step.
const STEP: Size<usize> = Size::new(4096, "backfill step", 1);

/// Lists names from a number on, and returns where to continue.
type List = fn(&PartitionState, u32, usize) -> (Vec<Text>, Option<u32>);

impl TopicMemberships {
    /// Completes a partition's backfill during one term.
    pub(super) async fn backfill(self: Arc<Self>, partition: PartitionId, group: Partition) {
        // The sender lives in the control group's view.
        let _ = self
            .control
            .uses_topic_memberships()
            .subscribe()
            .wait_for(|it| *it)
            .await;
        loop {
            let done = match group.with_state(|it| it.memberships().backfill()) {
                Backfill::NotBegun | Backfill::Sending => {
                    self.send_entries(partition, &group).await
                }
                Backfill::Sent => self.complete(&group).await.inspect(|()| {
                    tracing::info!(target: LOG, %partition, "membership backfill complete: joins and member lists now ask only the partitions concerned");
                }),
                Backfill::Complete => return std::future::pending().await,
            };
            if done.is_none() {
                Backoff::Background.pause().await;
            }
        }
    }

    async fn send_entries(&self, partition: PartitionId, group: &Partition) -> Option<()> {
        // From then on, every node registers the sessions that it attaches. It decides that after the attach, so the lists have all others.
        let index = *self.control.applied().borrow();
        self.control.applied_everywhere(index).await;
        // This also applies all entries of earlier terms.
        self.step(partition, group, sending(Vec::new(), Vec::new()))
            .await?;
        let users = |names| sending(names, Vec::new());
        let list: List = |state, from, limit| state.memberships().unconverted_users(from, limit);
        self.send_all(partition, group, list, users).await?;
        let owners = |names| sending(Vec::new(), names);
        let list: List = |state, from, limit| state.sessions().persistent_owners(from, limit);
        self.send_all(partition, group, list, owners).await?;
        reach(group, Backfill::Sent).await
    }

    async fn send_all(
        &self,
        partition: PartitionId,
        group: &Partition,
        list: List,
        step: fn(Vec<Text>) -> BackfillStep,
    ) -> Option<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let names;
            (names, next) = group.with_state(|state| list(state, from, STEP.get()));
            if names.is_empty() {
                tokio::task::yield_now().await
            } else {
                self.step(partition, group, step(names)).await?
            }
        }
        Some(())
    }

    /// Commits a step, and waits until its entries have arrived. So the outbox stays short, and a node takes one step at a time.
    async fn step(
        &self,
        partition: PartitionId,
        group: &Partition,
        step: BackfillStep,
    ) -> Option<()> {
        let stepping = async {
            let index = propose(group, &PartitionCommand::Backfill(Box::new(step))).await?;
            let ends = group.with_state(|it| it.outbox().ends());
            self.are_sent(partition, ends, index).await.then_some(())
        };
        self.partitions.bulk.run(stepping).await
    }

    async fn complete(&self, group: &Partition) -> Option<()> {
        for partition in self.partitions.all() {
            let request = proto::TopicMembershipsRequest {
                partition: u32::from(partition.0),
                ..Default::default()
            };
            let calls = &self.partitions.calls;
            let ask = || calls.leader(partition, request.clone(), ANSWER_WITHIN);
            while !ask().await.is_ok_and(|it| it.has_sent_backfill) {
                Backoff::Background.pause().await;
            }
        }
        reach(group, Backfill::Complete).await
    }
}

const fn sending(users: Vec<Text>, owners: Vec<Text>) -> BackfillStep {
    BackfillStep {
        stage: Backfill::Sending,
        users,
        owners,
    }
}

async fn reach(group: &Partition, stage: Backfill) -> Option<()> {
    let step = BackfillStep {
        stage,
        ..BackfillStep::default()
    };
    propose(group, &PartitionCommand::Backfill(Box::new(step)))
        .await
        .map(drop)
}
