//! Enforces `message_hold_bytes` while the log cannot be trimmed, because a partition does not say
//! which messages its sessions need.
//!
//! If that partition is marked as unavailable, only its sessions lose messages at the limit (ADR 92).
//! Otherwise the holders are unknown, and the oldest messages are dropped.

use std::time::Duration;

use magpie_partitions::index::PartitionIndex;
use magpie_state::Position;
use magpie_state::partition::{PartitionCommand, PartitionState};
use tokio::time::Instant;

use super::eviction::{Eviction, Limit, by_topic};
use super::loss_flags::FlaggedReaders;
use super::retention::{oldest_batch, trim_batch};
use super::retention_rules;
use super::sweep::sweep;
use super::undelivered::UndeliveredQuery;

const LOG: &str = "magpie_cluster::queued::retention";

/// A further partition that fails is marked within this multiple of `down_after`.
const MARKED_WITHIN_FACTOR: u32 = 3;

/// The state that a leader carries between the rounds of one term.
#[derive(Default)]
pub(super) struct StuckLog {
    flagged: FlaggedReaders,
    /// An outage keeps the log at its limit. Until this time, a failed query does not take the
    /// messages of the available sessions: an election elsewhere would suffice for that.
    spared_until: Option<Instant>,
}

impl StuckLog {
    /// Notes a round that has trimmed the log.
    pub(super) const fn reset(&mut self) {
        self.spared_until = None;
    }

    /// Runs after a trim has failed. The next round follows after `round_every`.
    pub(super) async fn limit(
        &mut self,
        evictor: &Eviction,
        index: &PartitionIndex,
        query: &UndeliveredQuery<'_>,
        round_every: Duration,
    ) {
        let unavailable = query.partitions.outages().list();
        if !unavailable.is_empty() {
            let query = UndeliveredQuery {
                ignored: &unavailable,
                ..*query
            };
            let mut dropped = 0;
            let done = self.spare_available(evictor, index, &query, &mut dropped);
            if done.await.is_some() || self.spared_until.is_none() {
                let within = round_every + evictor.config.down_after * MARKED_WITHIN_FACTOR;
                self.spared_until = Some(Instant::now() + within);
            }
            if dropped > 0 {
                magpie_failpoint::case!("a trim ignores unavailable partitions");
                evictor.count_unattributed(dropped);
                tracing::warn!(target: LOG, partition = %evictor.partition, lost = dropped, "queued messages exceed cluster.message_hold_bytes, dropped those that only sessions in unavailable partitions may need; start the nodes that are down");
            }
        }
        if self.spared_until.is_none_or(|it| it < Instant::now()) {
            self.drop_oldest(evictor, index).await;
        }
    }

    /// Keeps the log and the kept messages within the limit, as if the partitions that `query`
    /// ignores had no sessions. Their readers are flagged first.
    async fn spare_available(
        &mut self,
        evictor: &Eviction,
        index: &PartitionIndex,
        query: &UndeliveredQuery<'_>,
        dropped: &mut u64,
    ) -> Option<()> {
        let partition = evictor.partition;
        let group = &evictor.group;
        let limit = evictor.config.settings.get().message_hold_bytes.as_u64();
        let held = group.settled(limit, Duration::MAX).unwrap_or(0);
        let held = held.min(group.applied());
        let trimmed = || group.with_state(PartitionState::trimmed);
        while trimmed() < held {
            let (young, needed) = oldest_batch(partition, group, index, query, held).await?;
            let messages = young.messages.iter();
            let unneeded = messages.filter(|it| !needed.is_needed(it.topic, it.position));
            let unneeded = unneeded.count() as u64;
            if unneeded > 0 {
                self.flag_ignored(evictor, query, young.upto).await?;
            }
            trim_batch(group, &young, &needed).await?;
            *dropped += unneeded;
        }
        if index.kept_bytes_of(None).await.ok()? <= limit {
            return Some(());
        }
        self.flag_ignored(evictor, query, trimmed()).await?;
        let kept = index.size().kept;
        sweep(partition, group, index, query, &mut None, usize::MAX).await?;
        // The index follows the sweep only when it is read.
        index.kept_bytes_of(None).await.ok()?;
        *dropped += kept.saturating_sub(index.size().kept);
        retention_rules::enforce_urgently(evictor, index, query, limit, &mut self.flagged).await
    }

    async fn flag_ignored(
        &mut self,
        evictor: &Eviction,
        query: &UndeliveredQuery<'_>,
        upto: u64,
    ) -> Option<()> {
        let targets = query.ignored.to_vec();
        let upto = Position::end_of(upto);
        evictor.flag_readers(targets, upto, &mut self.flagged).await
    }

    /// Drops the oldest messages if the log itself exceeds the limit.
    async fn drop_oldest(&mut self, evictor: &Eviction, index: &PartitionIndex) -> Option<()> {
        let limit = evictor.config.settings.get().message_hold_bytes.as_u64();
        let held = evictor.group.settled(limit, Duration::MAX).unwrap_or(0);
        if held <= evictor.group.with_state(PartitionState::trimmed) {
            return Some(());
        }
        let young = index.oldest_young(held, usize::MAX, usize::MAX);
        let young = young.await.ok()?;
        let kept = index.kept_after(Position::START, usize::MAX, usize::MAX, u64::MAX);
        let mut topics = by_topic(&kept.await.ok()?);
        topics.extend(by_topic(&young));
        let upto = Position::end_of(held);
        evictor
            .flag_sessions_urgently(topics.clone(), upto, &mut self.flagged)
            .await?;
        let removal = move |lost| PartitionCommand::EvictUpTo { upto, lost };
        let partition = evictor.partition;
        let log = move |lost| tracing::warn!(target: LOG, %partition, %upto, lost, limit, "queued messages exceed cluster.message_hold_bytes, oldest dropped");
        evictor.remove(Limit::Room, topics, removal, log).await
    }
}
