//! The periodic tasks of a partition's leader: it configures the state, keeps the Raft members in step with the placement, transfers
//! leadership to the preferred node, and ends the streams of ended incarnations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::replica_task::{Partition, outbox_drained_to, propose, uncancelled};
use magpie_partitions::{Partitions, Submitted};
use magpie_state::control::MemberState;
use magpie_state::partition::{MemoryWeights, PartitionCommand, PartitionState, PushStep};
use magpie_state::{NodeId, NodeIncarnation, PartitionId, Record, Version};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::consistency_check::{self, ConsistencyChecker};
use super::probation::Probation;
use crate::budget::Budget;
use crate::disk::Disk;
use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::partition_leader";

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Without new entries, a round only checks the replica, and retries a proposal that has failed.
const SETTLED_LOOK_EVERY: Duration = Duration::from_secs(1);
/// The timeout of a membership change or a proposal. The next round checks its outcome.
const CHANGE_WITHIN: Duration = Duration::from_secs(5);
/// The timeout of a leadership transfer.
const TRANSFER_WITHIN: Duration = Duration::from_secs(2);
/// Streams are checked at this interval, and whenever a member's incarnation or state changes.
const END_EVERY: Duration = Duration::from_secs(10);
/// Ending a stream pauses after this time, so that the round's other tasks run, such as publishing its events.
const END_FOR: Duration = Duration::from_millis(500);
/// The most incarnations remembered as refused by all partitions. A forgotten one is just refused again.
const REFUSED_MAX: usize = 256;

/// The state that a leader carries between rounds.
#[derive(Default)]
struct Term {
    /// Since when the preferred leader has been able to take over.
    preferable: Option<Instant>,
    /// The hash of the members' incarnations at the last check of the streams, and the time of that check.
    ended: Option<(u64, Instant)>,
    compared: Option<consistency_check::Last>,
}

/// Acts in each partition that this node leads.
#[derive(Clone)]
pub(crate) struct PartitionLeader {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) checker: ConsistencyChecker,
    pub(crate) partitions: Partitions,
    pub(crate) budget: Budget,
    pub(crate) disk: Disk,
    /// Incarnations that every partition is known to refuse.
    pub(crate) refused: Arc<Mutex<BTreeSet<NodeIncarnation>>>,
    /// The incarnation to which this node last handed each partition, and when it may again.
    pub(crate) handed: Arc<Mutex<BTreeMap<PartitionId, (NodeIncarnation, Probation)>>>,
}

impl PartitionLeader {
    pub(crate) fn new(checker: &ConsistencyChecker, budget: &Budget, disk: &Disk) -> Self {
        Self {
            node: checker.node.clone(),
            control: checker.control.clone(),
            members: checker.members.clone(),
            partitions: checker.partitions.clone(),
            checker: checker.clone(),
            budget: budget.clone(),
            disk: disk.clone(),
            refused: Arc::default(),
            handed: Arc::default(),
        }
    }

    /// Runs the leader's periodic tasks during one term.
    pub(crate) async fn lead_partition(self, partition: PartitionId, group: Partition) {
        let mut term = Term::default();
        let mut applied = group.watch_applied();
        let mut control = self.control.applied();
        loop {
            applied.mark_unchanged();
            control.mark_unchanged();
            self.checker.check_replica(partition, &group);
            let is_settled =
                self.node.has_control() && self.lead_round(partition, &group, &mut term).await;
            let next = magpie_task::tick(LOOK_EVERY);
            if is_settled {
                tokio::select! {
                    Ok(()) = applied.changed() => {}
                    Ok(()) = control.changed() => {}
                    () = magpie_task::tick(SETTLED_LOOK_EVERY) => {}
                }
            }
            next.await;
        }
    }

    /// Returns whether the group has its members and its preferred leader. Further work then
    /// follows from an entry of the partition or of the control group.
    async fn lead_round(&self, partition: PartitionId, group: &Partition, term: &mut Term) -> bool {
        // This comes first, so that a new partition has the cluster's data format by the time it serves clients.
        self.raise_partition(group).await;
        self.configure(partition, group).await;
        if self.control.allows(Version::FLOOR) {
            self.maintain(group, term).await;
        }
        let placed = self
            .control
            .state(|state| state.placement().get(&partition).cloned());
        let Some(placed) = placed.filter(|placed| !placed.is_empty()) else {
            return false;
        };
        if !self.match_placement(partition, group, &placed).await {
            return false;
        }
        self.hand_to_preferred(partition, group, &placed, term)
            .await;
        placed[0] == self.node.id()
    }

    /// The tasks that a cluster below the floor of the data format leaves out.
    async fn maintain(&self, group: &Partition, term: &mut Term) {
        if !self.node.config.settings.get().is_provisional {
            self.limit(group).await;
            self.publish_events(group).await;
            self.publish_connection_events(group).await;
            self.remove_push_cursor(group).await;
        }
        self.end_streams(group, term).await;
        self.checker.compare(group, &mut term.compared).await;
    }

    /// Records the partition's number and the partition count in its state, once.
    async fn configure(&self, partition: PartitionId, group: &Partition) {
        let is_configured = group.with_state(|state| state.configured().is_some());
        let partitions = self.control.state(|state| state.settings().partitions);
        if is_configured || partitions == 0 {
            return;
        }
        let command = PartitionCommand::Configure {
            partition,
            partitions,
        };
        // Each round retries until it is applied; duplicates have no effect.
        let _ = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode())).await;
    }

    /// Proposes the configured limits, the share of memory, its weights and a shortage of disk space if the state has different ones.
    async fn limit(&self, group: &Partition) {
        let Some((partition, partitions)) = group.with_state(PartitionState::configured) else {
            return;
        };
        let mut limits = self.node.config.limits(partitions);
        limits.memory = self.budget.share_of(partition, group);
        limits.weights = MemoryWeights::to_commit();
        limits.is_disk_short =
            self.control.allows(Version::DISK_CEILING) && self.disk.is_short_for(partition);
        if group.with_state(PartitionState::limits) != limits {
            let command = PartitionCommand::SetLimits(limits).encode();
            // The next round retries on failure.
            let _ = tokio::time::timeout(CHANGE_WITHIN, group.propose(command)).await;
        }
    }

    /// Switches session events on or off as configured, and publishes the pending ones in one batch per round.
    async fn publish_events(&self, group: &Partition) {
        let is_on = self.node.config.settings.get().events;
        let (is_so, has_untold) =
            group.with_state(|state| (state.emits_events() == is_on, state.has_pending_events()));
        let command = match (is_so, has_untold) {
            (false, _) => PartitionCommand::SetEvents { is_on },
            (true, true) => PartitionCommand::EmitEvents,
            (true, false) => return,
        };
        // The next round retries on failure.
        let _ = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode())).await;
    }

    /// Publishes the events of the connections that have ended, in one batch per round.
    async fn publish_connection_events(&self, group: &Partition) {
        let (is_due, dropped) = group.with_state(|state| {
            let connections = state.connections();
            let is_due = connections.has_ended() && state.can_emit_events();
            (is_due, connections.dropped())
        });
        if !is_due {
            return;
        }
        let command = PartitionCommand::EmitConnectionEvents {
            now_ms: self.partitions.clock.now_ms(),
            is_on: self.node.config.settings.get().connection_events,
        };
        // The next round retries on failure.
        let proposing = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode()));
        if let Ok(Ok(_)) = proposing.await {
            magpie_metrics::CONNECTION_EVENTS_DROPPED_TOTAL.increment(dropped);
        }
    }

    /// Removes the cursor of push events once no filter is listed. Otherwise a later filter would cause events for all messages since.
    async fn remove_push_cursor(&self, group: &Partition) {
        if self.node.config.all_push_filters().is_empty()
            && let Some(cursor) = group.with_state(|state| state.push_cursor().cloned())
        {
            let command = PartitionCommand::Push(Box::new(PushStep {
                from: Some(cursor),
                to: None,
                events: Vec::new(),
            }));
            // The next round retries on failure.
            let _ = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode())).await;
        }
    }

    /// Makes one change towards the members that the placement names. Returns true if the group already matches.
    async fn match_placement(
        &self,
        partition: PartitionId,
        group: &Partition,
        placed: &[NodeId],
    ) -> bool {
        let wanted: BTreeSet<NodeId> = placed.iter().copied().collect();
        let now = group.members();
        if now.voters == wanted && now.learners.is_empty() && !now.is_joint {
            return true;
        }
        let is_missing = wanted
            .iter()
            .any(|node| now.all().all(|member| member != *node));
        let metrics = group.metrics();
        // A learner that has died still looks caught up in a quiet partition.
        let is_ready = |node| metrics.has_caught_up(node) && self.members.hears(node);
        let is_behind = wanted
            .iter()
            .any(|node| !now.voters.contains(node) && *node != self.node.id() && !is_ready(*node));
        let mut voters = wanted.clone();
        let mut learners = BTreeSet::new();
        if is_missing || is_behind {
            if !is_missing {
                return false;
            }
            voters = now.voters.clone();
            learners = wanted.difference(&now.voters).copied().collect();
        } else if let Some(donors) = self.history_donors(partition, group, &wanted).await {
            magpie_failpoint::case!(
                "a dead voter stays as a donor",
                donors
                    .iter()
                    .any(|it| self.control.state(|state| !state.is_up(*it)))
            );
            voters.extend(donors);
            if voters == now.voters && !now.is_joint {
                return false;
            }
        } else if !wanted.contains(&self.node.id()) {
            // The leader itself must leave. It adds the new voters first and then transfers leadership; the next leader removes it.
            if wanted.is_subset(&now.voters) {
                let heir = wanted
                    .iter()
                    .copied()
                    .find(|node| self.members.can_take(&metrics, *node));
                if let Some(heir) = heir {
                    tracing::debug!(target: LOG, %partition, %heir, "handing leadership over");
                    // The next round or the next leader finds the outcome.
                    let _ = group
                        .transfer_leader(heir, self.node.config.for_call(TRANSFER_WITHIN))
                        .await;
                }
                return false;
            }
            voters.insert(self.node.id());
        }
        if voters != now.voters && !self.members.has_live_majority(&voters) {
            return false;
        }
        tracing::info!(target: LOG, %partition, ?voters, ?learners, "changing the members of a partition");
        magpie_failpoint::fail_point!("move.changing", [&self.node.config.node_name]);
        let change = group.change_members(&voters, &learners);
        match tokio::time::timeout(CHANGE_WITHIN, change).await {
            Ok(Ok(())) => {
                magpie_failpoint::fail_point!("move.changed", [&self.node.config.node_name]);
            }
            Ok(Err(error)) => {
                tracing::info!(target: LOG, %partition, %error, "membership change failed")
            }
            Err(_) => tracing::info!(target: LOG, %partition, "membership change timed out"),
        }
        false
    }

    /// The voters that must leave, while a wanted, live replica still lacks history. They stay until it is copied; otherwise a few moves in a
    /// row would drop every copy. An unreachable one stays unless the leader is known to have all history, since it may have the only copy.
    /// The same holds while the leader has queued messages that it cannot read.
    async fn history_donors(
        &self,
        partition: PartitionId,
        group: &Partition,
        wanted: &BTreeSet<NodeId>,
    ) -> Option<Vec<NodeId>> {
        let archives = &self.node.archives;
        let lacks_payloads = group.lacks_payloads().await;
        let may_have_holes =
            (archives.holes(partition)).is_none_or(|all| all.iter().any(|it| !it.is_awaited));
        let mut donors = if lacks_payloads || may_have_holes {
            self.control
                .state(|state| state.members().keys().copied().collect())
        } else {
            [self.members.reachable_others(), vec![self.node.id()]].concat()
        };
        let voters = group.members().voters;
        donors.retain(|node| voters.contains(node) && !wanted.contains(node));
        if donors.is_empty() || !(lacks_payloads || group.with_state(PartitionState::has_series)) {
            return None;
        }
        // Awaited history that a move loses is copied from the backup again.
        let counts_awaited = group.with_state(|state| state.history().awaited().is_none());
        // A dead replica copies nothing. Waiting for it would keep the move from ending, and so
        // the replica from being rebuilt.
        let mut copying = wanted.clone();
        self.control
            .state(|state| copying.retain(|it| state.is_up(*it)));
        for node in &copying {
            let is_complete = archives.is_complete(partition, Some(*node), counts_awaited);
            if !is_complete.await {
                return Some(donors);
            }
        }
        None
    }

    /// Transfers leadership to the preferred node once that has been able to lead for three election timeouts.
    async fn hand_to_preferred(
        &self,
        partition: PartitionId,
        group: &Partition,
        placed: &[NodeId],
        term: &mut Term,
    ) {
        let preferred = placed[0];
        if self
            .members
            .peers
            .is_draining(preferred, self.node.config.quorum_lost_after)
        {
            // It has given the partition up on purpose.
            self.handed.lock().remove(&partition);
        }
        let up = self.control.state(|state| {
            let member = state.members().get(&preferred)?;
            (member.state == MemberState::Up).then(|| member.node_incarnation())
        });
        let Some(heir) = up.filter(|_| {
            preferred != self.node.id() && self.members.can_take(&group.metrics(), preferred)
        }) else {
            term.preferable = None;
            return;
        };
        let since = *term.preferable.get_or_insert_with(Instant::now);
        if since.elapsed() < self.node.config.election_timeout * 3
            || !self.begin_transfer(partition, heir)
        {
            return;
        }
        term.preferable = None;
        let group = group.clone();
        let within = self.node.config.for_call(TRANSFER_WITHIN);
        uncancelled(async move {
            let outcome = group.transfer_leader(preferred, within).await;
            tracing::info!(target: LOG, %partition, to = %preferred, ?outcome, "leadership transfer to the preferred node");
            outcome.ok()
        })
        .await;
    }

    /// Returns false during a back-off. Each transfer to an incarnation after the first means that
    /// the previous one has failed, or that the node has lost the partition again.
    fn begin_transfer(&self, partition: PartitionId, heir: NodeIncarnation) -> bool {
        let mut handed = self.handed.lock();
        let earlier = handed.remove(&partition).filter(|(to, _)| *to == heir);
        let mut probation = earlier.map(|(_, probation)| probation).unwrap_or_default();
        let is_due = probation.is_over();
        if is_due {
            probation.fail(1, self.node.config.election_timeout);
        }
        handed.insert(partition, (heir, probation));
        is_due
    }

    /// Ends the streams of ended incarnations, which releases everything that they hold. One with many connections takes many commands.
    async fn end_streams(&self, group: &Partition, term: &mut Term) {
        let incarnations = self.control.incarnations_hash();
        let is_done = term
            .ended
            .is_some_and(|(then, at)| then == incarnations && at.elapsed() < END_EVERY);
        if is_done {
            return;
        }
        let holders = group.with_state(PartitionState::holders);
        let over: Vec<NodeIncarnation> = self.control.state(|state| {
            let holders = holders.into_iter();
            holders.filter(|stream| state.has_ended(*stream)).collect()
        });
        for stream in over {
            self.refuse_everywhere(stream).await;
            tracing::debug!(target: LOG, group = %group.group(), node = %stream.node, life = %stream.incarnation, "ending a stream");
            let command = PartitionCommand::EndStream { stream };
            let began = Instant::now();
            let step = async || {
                let proposal = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode()));
                proposal.await.is_ok_and(|outcome| outcome.is_ok())
            };
            let paced_step = async || {
                let is_applied = step().await;
                // Publishing the wills is most of the work.
                let outages = self.partitions.outages();
                let sent = async {
                    if outages.list().is_empty() {
                        group.until(|it| it.outbox().targets().is_empty()).await;
                    } else {
                        outbox_drained_to(group, |it| !outages.contains(it)).await;
                    }
                };
                let _ = tokio::time::timeout(LOOK_EVERY / 2, sent).await;
                is_applied
            };
            loop {
                let is_applied = if group.with_state(|state| state.sessions().ends_at_once(stream))
                {
                    step().await
                } else {
                    self.partitions.bulk.run(paced_step()).await
                };
                if !is_applied {
                    return;
                }
                if !group.with_state(|state| state.holds_connections(stream)) {
                    break;
                }
                if began.elapsed() > END_FOR {
                    return;
                }
            }
        }
        term.ended = Some((incarnations, Instant::now()));
    }

    /// Makes every partition refuse batches from an incarnation before its sessions are released. Otherwise a late batch could commit after
    /// the writes of their new holders. A partition that does not respond in time has no leader that could accept one.
    async fn refuse_everywhere(&self, stream: NodeIncarnation) {
        if !self.partitions.is_formed() || self.refused.lock().contains(&stream) {
            return;
        }
        let record = [Record::FenceStream { stream }];
        let outages = self.partitions.outages();
        let refuse = async |partition: PartitionId| {
            if let Ok(Submitted::Committed(_)) =
                self.partitions.stream(partition).commit(&record).await
            {
                return true;
            }
            // A mark is lifted only when all nodes refuse the incarnation.
            let is_marked = outages.mark(partition).is_some();
            if is_marked {
                outages.until_skippable(partition).await;
            }
            is_marked
        };
        let refusals = futures::future::join_all(self.partitions.all().map(refuse));
        let refused = tokio::time::timeout(CHANGE_WITHIN, refusals).await;
        if refused.is_ok_and(|all| !all.contains(&false)) {
            let mut refused = self.refused.lock();
            if refused.len() == REFUSED_MAX {
                refused.pop_first();
            }
            refused.insert(stream);
        }
    }

    /// Propagates the cluster's data format to the partition's state.
    async fn raise_partition(&self, group: &Partition) {
        let to = self.control.format().get();
        if group.with_state(PartitionState::version) < to {
            // The next round retries on failure.
            let _ = propose(group, &PartitionCommand::RaiseVersion { to }).await;
            magpie_failpoint::fail_point!("format.partition_raised", [&self.node.config.node_name]);
        }
    }
}
