//! The periodic tasks of a partition's leader: it configures the state, keeps the Raft members in step with the placement, transfers
//! leadership to the preferred node, and ends the streams of ended incarnations.
//!
//! A replica that does not lead initializes a new group. Both check the replica's consistency, and neither handles messages.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_raft::Metrics;
use magpie_state::control::MemberState;
use magpie_state::partition::{PartitionCommand, PartitionState, PushStep};
use magpie_state::{NodeId, NodeIncarnation, PartitionId, Record, Version};
use tokio::time::Instant;

use super::{ControlPlane, consistency_check};
use crate::interface::group_ids::group_of;
use crate::partitions::replica_task::{Partition, uncancelled};
use crate::stream::{Done, Stopping};

const LOOK_EVERY: Duration = Duration::from_millis(200);
const FOLLOWER_LOOK_EVERY: Duration = Duration::from_secs(1);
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

impl ControlPlane {
    /// Records each new leader, and runs the periodic tasks of a replica that does not lead.
    pub(super) async fn watch_replica(self, partition: PartitionId, group: Partition) {
        let started = Instant::now();
        let mut leadership = group.watch_leadership();
        loop {
            let is_follower = group.leader().is_some_and(|leader| leader != self.node());
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = magpie_task::tick(if is_follower { FOLLOWER_LOOK_EVERY } else { LOOK_EVERY }), if !group.is_leader() => {}
            }
            let now = *leadership.borrow_and_update();
            if let Some(leader) = now.leader {
                self.inner
                    .leaders
                    .follows(group_of(partition), leader, now.term);
            }
            if !now.is_here {
                self.check_replica(partition, &group);
                self.found_partition(partition, &group, started).await;
            }
        }
    }

    /// Runs the leader's periodic tasks during one term.
    pub(super) async fn lead_partition(self, partition: PartitionId, group: Partition) {
        let mut term = Term::default();
        loop {
            self.check_replica(partition, &group);
            if self.has_control() {
                self.lead_round(partition, &group, &mut term).await;
            }
            magpie_task::tick(LOOK_EVERY).await;
        }
    }

    /// Initializes the Raft group. The preferred leader does so as soon as the other founders host it; they do so after a delay, in case it
    /// has failed.
    async fn found_partition(&self, partition: PartitionId, group: &Partition, started: Instant) {
        if !group.members().voters.is_empty() {
            return;
        }
        let founders = self.state(|state| state.founders().get(&partition).cloned());
        let Some(founders) = founders.filter(|founders| founders.contains(&self.node())) else {
            return;
        };
        let id = group_of(partition);
        let mut others = founders.iter().filter(|node| **node != self.node());
        let is_first = founders[0] == self.node();
        let are_there = others.all(|node| self.inner.peers.hosts(*node, id));
        let patience = self.inner.config.election_timeout * if is_first { 1 } else { 5 };
        if (is_first && are_there) || started.elapsed() > patience {
            let voters: BTreeSet<NodeId> = founders.into_iter().collect();
            if let Err(error) = group.initialize(&voters).await {
                tracing::info!(%partition, %error, "cannot initialize the Raft group");
            }
        }
    }

    async fn lead_round(&self, partition: PartitionId, group: &Partition, term: &mut Term) {
        // This comes first, so that a new partition has the cluster's data format by the time it serves clients.
        self.raise_partition(group).await;
        self.configure(partition, group).await;
        self.limit(group).await;
        self.publish_events(group).await;
        self.remove_push_cursor(group).await;
        self.end_streams(group, term).await;
        self.compare(group, &mut term.compared).await;
        let placed = self.state(|state| state.placement().get(&partition).cloned());
        let Some(placed) = placed.filter(|placed| !placed.is_empty()) else {
            return;
        };
        if !self.match_placement(partition, group, &placed).await {
            return;
        }
        self.hand_to_preferred(partition, group, &placed, term)
            .await;
    }

    /// Records the partition's number and the partition count in its state, once.
    async fn configure(&self, partition: PartitionId, group: &Partition) {
        let is_configured = group.with_state(|state| state.configured().is_some());
        let partitions = self.state(|state| state.settings().partitions);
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

    /// Proposes this node's configured limits if the state has different ones.
    async fn limit(&self, group: &Partition) {
        let Some((_, partitions)) = group.with_state(PartitionState::configured) else {
            return;
        };
        let mut limits = self.inner.config.limits(partitions);
        if !self.allows(Version::SECOND) {
            limits.keys_max = u64::MAX;
        }
        if group.with_state(PartitionState::limits) != limits {
            let command = PartitionCommand::SetLimits(limits).encode();
            // The next round retries on failure.
            let _ = tokio::time::timeout(CHANGE_WITHIN, group.propose(command)).await;
        }
    }

    /// Switches session events on or off as this node is configured, and publishes the pending ones in one batch per round.
    async fn publish_events(&self, group: &Partition) {
        let is_on = self.inner.config.events && self.allows(Version::SECOND);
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

    /// Removes the cursor of push events once no filter is listed. Otherwise a later filter would cause events for all messages since.
    async fn remove_push_cursor(&self, group: &Partition) {
        if self.inner.config.all_push_filters().is_empty()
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
        let is_behind = wanted.iter().any(|node| {
            !now.voters.contains(node) && *node != self.node() && !metrics.has_caught_up(*node)
        });
        let mut voters = wanted.clone();
        let mut learners = BTreeSet::new();
        if is_missing || is_behind {
            if !is_missing {
                return false;
            }
            voters = now.voters.clone();
            learners = wanted.difference(&now.voters).copied().collect();
        } else if let Some(donors) = self.history_donors(partition, group, &wanted).await {
            voters.extend(donors);
            if voters == now.voters && !now.is_joint {
                return false;
            }
        } else if !wanted.contains(&self.node()) {
            // The leader itself must leave. It adds the new voters first and then transfers leadership; the next leader removes it.
            if wanted.is_subset(&now.voters) {
                let heir = wanted
                    .iter()
                    .copied()
                    .find(|node| self.can_take(&metrics, *node));
                if let Some(heir) = heir {
                    tracing::debug!(%partition, %heir, "handing leadership over");
                    // The next round or the next leader finds the outcome.
                    let _ = group.transfer_leader(heir, TRANSFER_WITHIN).await;
                }
                return false;
            }
            voters.insert(self.node());
        }
        tracing::info!(%partition, ?voters, ?learners, "changing the members of a partition");
        let change = group.change_members(&voters, &learners);
        match tokio::time::timeout(CHANGE_WITHIN, change).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::info!(%partition, %error, "membership change failed"),
            Err(_) => tracing::info!(%partition, "membership change timed out"),
        }
        false
    }

    /// The voters that must leave, while a wanted replica still lacks history. They stay until it is copied; otherwise a few moves in a
    /// row would drop every copy. An unreachable one stays unless the leader is known to have all history, since it may have the only copy.
    async fn history_donors(
        &self,
        partition: PartitionId,
        group: &Partition,
        wanted: &BTreeSet<NodeId>,
    ) -> Option<Vec<NodeId>> {
        let archive = self.inner.groups.archive(partition);
        let mut donors = if archive.is_none_or(|archive| archive.has_holes()) {
            self.state(|state| state.members().keys().copied().collect())
        } else {
            [self.reachable_others(), vec![self.node()]].concat()
        };
        let voters = group.members().voters;
        donors.retain(|node| voters.contains(node) && !wanted.contains(node));
        if donors.is_empty() || group.with_state(|state| !state.has_series()) {
            return None;
        }
        let request = crate::proto::HistoryStatusRequest {
            partition: partition.0.into(),
        };
        for node in wanted {
            let status = self.asking().node(*node, request, TRANSFER_WITHIN).await;
            if status.is_none_or(|status| status.usage.iter().any(|rule| rule.holes > 0)) {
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
        let is_up = self.state(|state| {
            let member = state.members().get(&preferred);
            member.is_some_and(|member| member.state == MemberState::Up)
        });
        if preferred == self.node() || !is_up || !self.can_take(&group.metrics(), preferred) {
            term.preferable = None;
            return;
        }
        let since = *term.preferable.get_or_insert_with(Instant::now);
        if since.elapsed() < self.inner.config.election_timeout * 3 {
            return;
        }
        term.preferable = None;
        let group = group.clone();
        uncancelled(async move {
            let outcome = group.transfer_leader(preferred, TRANSFER_WITHIN).await;
            tracing::info!(%partition, to = %preferred, ?outcome, "leadership transfer to the preferred node");
            outcome.ok()
        })
        .await;
    }

    /// Ends the streams of ended incarnations, which releases everything that they hold. One with many connections takes many commands.
    async fn end_streams(&self, group: &Partition, term: &mut Term) {
        let incarnations = self.incarnations_hash();
        let is_done = term
            .ended
            .is_some_and(|(then, at)| then == incarnations && at.elapsed() < END_EVERY);
        if is_done {
            return;
        }
        let holders = group.with_state(PartitionState::holders);
        let over: Vec<NodeIncarnation> = self.state(|state| {
            let holders = holders.into_iter();
            holders.filter(|stream| state.has_ended(*stream)).collect()
        });
        for stream in over {
            self.refuse_everywhere(stream).await;
            tracing::debug!(group = %group.group(), node = %stream.node, life = %stream.incarnation, "ending a stream");
            let (command, began) = (PartitionCommand::EndStream { stream }, Instant::now());
            let step = async || {
                let proposal = tokio::time::timeout(CHANGE_WITHIN, group.propose(command.encode()));
                proposal.await.is_ok_and(|outcome| outcome.is_ok())
            };
            let paced_step = async || {
                let is_applied = step().await;
                // Publishing the wills is most of the work.
                let sent = group.until(|state| state.outbox_targets().is_empty());
                let _ = tokio::time::timeout(LOOK_EVERY / 2, sent).await;
                is_applied
            };
            loop {
                let is_applied = match group.with_state(|state| state.ends_at_once(stream)) {
                    true => step().await,
                    false => self.bulk().run(paced_step()).await,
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
        let known = |this: &Self| {
            let refused = &this.inner.refused;
            refused.lock().contains(&stream)
        };
        let Some(streams) = self.inner.streams.get().filter(|_| !known(self)) else {
            return;
        };
        let record = [Record::FenceStream { stream }];
        let refusals = streams.iter().map(|into| into.commit(&record));
        let refused =
            tokio::time::timeout(CHANGE_WITHIN, futures::future::join_all(refusals)).await;
        let is_taken = |done: Result<Done, Stopping>| matches!(done, Ok(Done::Taken { .. }));
        if refused.is_ok_and(|done| done.into_iter().all(is_taken)) {
            let mut refused = self.inner.refused.lock();
            if refused.len() == REFUSED_MAX {
                refused.pop_first();
            }
            refused.insert(stream);
        }
    }

    /// A hash that changes whenever a member's incarnation or state does.
    fn incarnations_hash(&self) -> u64 {
        use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
        let mut hasher = foldhash::fast::FixedState::default().build_hasher();
        for (node, (incarnation, state)) in self.inner.incarnations.load().iter() {
            (node, incarnation, *state == MemberState::Up).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Whether `node` could lead a group with these metrics at once.
    pub(super) fn can_take(&self, metrics: &Metrics, node: NodeId) -> bool {
        let age = self.inner.config.quorum_lost_after;
        metrics.has_caught_up(node) && self.inner.peers.can_lead(node, age)
    }
}
