//! Publishes a partition's scheduled messages when they are due. Runs on its leader.
//!
//! Each publish record also removes its message from the schedule, or has no effect if that is gone. So a leader may repeat the work of
//! an earlier one, and a cancellation either wins or fails.

pub(crate) mod list;
mod requests;

use std::sync::Arc;
use std::time::Duration;

use magpie_access::Policy;
use magpie_chats::memberships::TopicMemberships;
use magpie_codec::Message;
use magpie_control::{Access, ControlGroup, ControlPlane};
use magpie_delivery::sessions::Sessions;
use magpie_failpoint::Size;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::replica_task::{Partition, uncancelled};
use magpie_partitions::{DueTime, Partitions, Submitted};
use magpie_state::partition::{PartitionState, Scheduled};
use magpie_state::{
    Condition, PartitionId, Position, Publish, Record, ScheduleRecord, partition_of,
};
use magpie_storage::Log;

use crate::permission::{self, CertificateCheck, Permission, RevocationLists};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The most messages in one batch. It also ends with the message that reaches the size.
const BATCH_MESSAGES: Size<usize> = Size::new(512, "sink page", 2);
const BATCH_BYTES: usize = 256 << 10;
/// During a hold or an outage, one look passes at most this many messages that wait for its end.
const VISITS_MAX: Size<usize> = Size::new(8192, "sink page", 2);

const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::DELAYED_MESSAGES,
    &magpie_metrics::DELAYED_BYTES,
];

/// Lists, cancels and publishes scheduled messages. Cheap to clone.
#[derive(Clone)]
pub struct Scheduler {
    partitions: Partitions,
    control: ControlGroup,
    access: Access,
    memberships: Arc<TopicMemberships>,
    sessions: Sessions,
    log: Log,
    pub(crate) revocation_lists: RevocationLists,
}

impl Scheduler {
    /// Creates the handle; it starts no task.
    pub(crate) fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        memberships: Arc<TopicMemberships>,
        sessions: Sessions,
        log: Log,
    ) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),

            access: plane.access.clone(),
            memberships,
            sessions,
            log,
            revocation_lists: RevocationLists::default(),
        }
    }

    /// Sets the check of revocation lists, once. Until then, a message with a certificate waits.
    pub fn check_certificates_with(&self, check: CertificateCheck) {
        self.revocation_lists.0.get_or_init(|| check);
    }

    /// Starts to publish due messages, once the cluster has formed.
    pub(crate) fn form(&self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(stop, Arc::new(self.clone()), Self::lead);
    }

    /// Publishes the due messages during one term.
    async fn lead(self: Arc<Self>, partition: PartitionId, group: Partition) {
        loop {
            group
                .until(|state| state.schedule().size().messages > 0)
                .await;
            let gauges = LeaderGauges::new(partition, &GAUGES);
            let mut search = Search::new(self.partitions.count());
            while let Some(size) =
                Some(group.with_state(|it| it.schedule().size())).filter(|it| it.messages > 0)
            {
                gauges.set([size.messages, size.bytes]);
                magpie_task::tick(LOOK_EVERY).await;
                let time = self.partitions.clock.due_time();
                // Scheduled messages may be what fills the disk, so they do not wait like new ones.
                while self.log.free_space().has_margin() {
                    search.set_unavailable(self.partitions.outages().list());
                    let policy = Arc::clone(&self.access.policy().borrow());
                    let due = group.with_state(|state| search.next_batch(state, time, &policy));
                    if due.is_empty() || self.publish(partition, due).await.is_none() {
                        break;
                    }
                }
            }
        }
    }

    /// Publishes the messages that are still allowed, and drops the others. Returns `None` if that may not have committed.
    async fn publish(
        self: &Arc<Self>,
        partition: PartitionId,
        due: Vec<(Position, Scheduled)>,
    ) -> Option<()> {
        let publishes = Vec::from_iter(due.iter().map(|(_, it)| (it.permit, it.publish())));
        self.access.confirm_policy(Duration::ZERO).await;
        let checked = permission::check(&self.access, &self.memberships, &publishes).await?;
        let chains = due.iter().map(|(_, it)| it.certificates.clone());
        let revoked = self.revocation_lists.are_revoked(chains.collect()).await?;
        let standings = checked.into_iter().zip(revoked);
        let allowed = standings.map(|(it, is_revoked)| it == Permission::Granted && !is_revoked);
        let published_ms = self.partitions.clock.later_ms();
        let mut records = Vec::new();
        let mut results = Vec::new();
        for (((at, scheduled), (_, publish)), is_allowed) in due.iter().zip(publishes).zip(allowed)
        {
            let late_s = published_ms.saturating_sub(scheduled.due_ms) / 1000;
            let (record, result) = match when_due(publish.message, *at, late_s) {
                Some(message) if is_allowed => {
                    let publish = Publish {
                        published_ms,
                        condition: Some(Condition::Scheduled(*at)),
                        message,
                        ..publish
                    };
                    (Record::Publish(publish), "published")
                }
                Some(_) => (ScheduleRecord::Cancel(*at).into(), "denied"),
                None => (ScheduleRecord::Cancel(*at).into(), "expired"),
            };
            records.push(record);
            results.push(result);
        }
        let this = Arc::clone(self);
        uncancelled(async move {
            let Submitted::Committed(committed) = this
                .partitions
                .stream(partition)
                .commit(&records)
                .await
                .ok()?
            else {
                return None;
            };
            let mut published = Vec::new();
            for (_, (record, result)) in (0..)
                .zip(records.into_iter().zip(results))
                .filter(|(ordinal, _)| committed.exceptions.iter().all(|it| it.0 != *ordinal))
            {
                magpie_metrics::DELAYED_DUE_TOTAL.with(result).increment(1);
                if let Record::Publish(publish) = record {
                    published.push(publish);
                }
            }
            this.sessions.hand_over(&published).await;
            Some(())
        })
        .await
    }
}

/// The message as it is published, `late_s` after it was due; `None` if it has expired by then.
///
/// It records where the message has waited, so that both its ids can delete it, and a restore does
/// not publish it again after that.
fn when_due(mut message: Arc<Message>, at: Position, late_s: u64) -> Option<Arc<Message>> {
    let properties = &mut Arc::make_mut(&mut message).properties;
    let properties = properties.get_or_insert_default();
    properties.scheduled = Some(at.0);
    if let Some(interval_s) = properties.expiry_interval_s.as_mut().filter(|_| late_s > 0) {
        let late_s = u32::try_from(late_s).ok().filter(|it| it < interval_s)?;
        *interval_s -= late_s;
    }
    Some(message)
}

/// Finds the messages to publish. They can lie among any number of others that must wait, so the
/// search then proceeds in steps. During a hold, the messages from before the jump wait. During an
/// outage, those wait whose permission depends on the memberships in an unavailable partition.
struct Search {
    partition_count: u16,
    unavailable: Vec<PartitionId>,
    /// The due time and the position after which the next step begins.
    after: (u64, Position),
}

impl Search {
    fn new(partition_count: u16) -> Self {
        Self {
            partition_count,
            unavailable: Vec::new(),
            after: Default::default(),
        }
    }

    /// After a change, the search begins again, or a user's later messages could overtake those
    /// that it has passed.
    fn set_unavailable(&mut self, unavailable: Vec<PartitionId>) {
        if unavailable != self.unavailable {
            self.unavailable = unavailable;
            self.after = Default::default();
        }
    }

    fn next_batch(
        &mut self,
        state: &PartitionState,
        time: DueTime,
        policy: &Policy,
    ) -> Vec<(Position, Scheduled)> {
        if self.unavailable.is_empty() {
            let all = state.schedule().after(Default::default());
            let due = batch(all.take_while(|(_, it)| it.due_ms <= time.all_upto_ms()));
            if !due.is_empty() {
                return due;
            }
        }
        let rest = state.schedule().after(self.after);
        let rest = rest.take_while(|(_, it)| it.due_ms <= time.some_upto_ms());
        let step = Vec::from_iter(rest.take(VISITS_MAX.get()));
        let is_due = |it: &Scheduled| time.is_due(it.parts().published_ms, it.due_ms);
        let ready = step.iter().copied();
        let due = batch(ready.filter(|(_, it)| is_due(it) && !self.is_blocked(it, policy)));
        magpie_failpoint::case!(
            "a message becomes due by the later reading",
            due.iter().any(|(_, it)| it.due_ms > time.all_upto_ms())
        );
        if due.is_empty() {
            let last = step.get(VISITS_MAX.get() - 1);
            self.after = last.map_or_else(Default::default, |(at, it)| (it.due_ms, *at));
        }
        due
    }

    /// Whether an outage keeps the message's permission from being checked.
    fn is_blocked(&self, scheduled: &Scheduled, policy: &Policy) -> bool {
        let sender = String::from_utf8_lossy(scheduled.parts().sender);
        self.unavailable
            .contains(&partition_of(&sender, self.partition_count))
            && permission::needs_memberships(policy, scheduled.permit, &scheduled.publish())
    }
}

/// The first of these messages that fit into one batch.
fn batch<'a>(due: impl Iterator<Item = (Position, &'a Scheduled)>) -> Vec<(Position, Scheduled)> {
    let mut bytes = 0;
    let fitting = due.take_while(|(_, it)| {
        let fits = bytes < BATCH_BYTES;
        bytes += it.record.len();
        fits
    });
    let fitting = fitting.take(BATCH_MESSAGES.get());
    fitting.map(|(at, it)| (at, it.clone())).collect()
}
