//! Enforces the age and size limits on queued messages: `message_hold_age`, `message_hold_bytes`
//! and the `retention` rules.
//!
//! The partition leader runs this in each retention round. It covers only messages that have been trimmed from the log; the log's own
//! limits bound the newer ones.

use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_partitions::index::{PartitionIndex, Waiting};
use magpie_partitions::{Config, Earlier};
use magpie_state::PartitionId;
use magpie_state::partition::PartitionCommand;

use super::deliverable;
use super::eviction::{Eviction, Limit, by_topic, excess};
use super::holdings::Holdings;
use super::loss_flags::FlaggedReaders;
use super::undelivered::UndeliveredQuery;

const LOG: &str = "magpie_cluster::queued::retention_rules";

/// The most messages that one command removes, and the most topics in a batch of old messages.
const MESSAGES_MAX: usize = 32_768;
const TOPICS_MAX: usize = 1024;

struct Rule {
    filter: Option<TopicFilter>,
    age: Option<Duration>,
    bytes: Option<u64>,
}

/// Removes at most one batch of messages for each age limit, and enforces the size limits.
/// Returns `None` if a read or a proposal fails.
pub(super) async fn enforce(
    evictor: &Eviction,
    index: &PartitionIndex,
    query: &UndeliveredQuery<'_>,
    now: Earlier,
) -> Option<()> {
    for rule in rules(&evictor.config, evictor.partition, evictor.partitions) {
        let filter = rule.filter.as_ref();
        if let Some(age) = rule.age {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let upto = index.published_by(now.ms().saturating_sub(age_ms));
            let old = index.oldest_kept_of(filter, upto, MESSAGES_MAX, TOPICS_MAX);
            evict(evictor, index, &old.await.ok()?, Limit::Age, now, None).await?;
        }
        if let Some(limit) = rule.bytes {
            limit_bytes(evictor, index, query, filter, limit, now, None).await?;
        }
    }
    Some(())
}

/// Enforces `message_hold_bytes` during an outage, without waiting for the unavailable partitions.
pub(super) async fn enforce_urgently(
    evictor: &Eviction,
    index: &PartitionIndex,
    query: &UndeliveredQuery<'_>,
    limit: u64,
    flagged: &mut FlaggedReaders,
) -> Option<()> {
    let now = query.partitions.clock.earlier();
    limit_bytes(evictor, index, query, None, limit, now, Some(flagged)).await
}

/// Takes the bytes above `limit` from their heaviest holders.
async fn limit_bytes(
    evictor: &Eviction,
    index: &PartitionIndex,
    query: &UndeliveredQuery<'_>,
    filter: Option<&TopicFilter>,
    limit: u64,
    now: Earlier,
    mut urgent: Option<&mut FlaggedReaders>,
) -> Option<()> {
    let bytes = index.kept_bytes_above(filter, limit).await.ok()?;
    let Some(excess) = bytes.and_then(|it| excess(it, limit)) else {
        return Some(());
    };
    let partition = evictor.partition;
    let topics = index.heaviest_topics(filter, usize::MAX).await.ok()?;
    let holdings = Holdings::measure(partition, &evictor.group, index, query, &topics).await?;
    let positions = holdings.select(index, excess, limit).await;
    let kind = filter.map_or(Limit::Room, |_| Limit::Bytes);
    for positions in positions.chunks(MESSAGES_MAX) {
        let messages = index.kept_at(positions).await.ok()?;
        evict(evictor, index, &messages, kind, now, urgent.as_deref_mut()).await?;
    }
    Some(())
}

/// Whether the kept messages exceed `message_hold_bytes`, or the size limit of a rule.
pub(super) async fn exceeds_bytes(
    config: &Config,
    index: &PartitionIndex,
    partition: PartitionId,
    partitions: u16,
) -> Option<bool> {
    let rules = rules(config, partition, partitions).into_iter();
    let limits = rules.filter_map(|rule| Some((rule.filter, rule.bytes?)));
    for (filter, limit) in limits {
        let bytes = index.kept_bytes_above(filter.as_ref(), limit).await.ok()?;
        if bytes.is_some() {
            return Some(true);
        }
    }
    Some(false)
}

/// The rules that apply to a partition, with its share of each size limit.
fn rules(config: &Config, partition: PartitionId, partitions: u16) -> Vec<Rule> {
    let settings = config.settings.get();
    if settings.is_provisional {
        return Vec::new();
    }
    let mut rules = Vec::new();
    if !settings.message_hold_age.is_zero() {
        rules.push(Rule {
            filter: None,
            age: Some(settings.message_hold_age),
            bytes: None,
        });
    }
    for rule in &settings.retention {
        // The filters were validated when they were set.
        let Ok(filter) = TopicFilter::try_from(rule.filter.as_str()) else {
            continue;
        };
        let of = filter
            .is_exact()
            .then(|| magpie_state::partition_of(filter.filter(), partitions));
        if of.is_some_and(|of| of != partition) {
            continue;
        }
        let share = if of.is_some() {
            1
        } else {
            u64::from(partitions.max(1))
        };
        rules.push(Rule {
            filter: Some(filter),
            age: rule.age,
            bytes: rule.bytes.map(|bytes| bytes.as_u64().div_ceil(share)),
        });
    }
    // This comes last, because the other rules may free enough.
    rules.push(Rule {
        filter: None,
        age: None,
        bytes: Some(settings.message_hold_bytes.as_u64()),
    });
    rules
}

async fn evict(
    evictor: &Eviction,
    index: &PartitionIndex,
    old: &Waiting,
    limit: Limit,
    now: Earlier,
    urgent: Option<&mut FlaggedReaders>,
) -> Option<()> {
    let Some(last) = old.messages.last().map(|it| it.position) else {
        return Some(());
    };
    let partition = evictor.partition;
    let deliverable = deliverable::positions(partition, &evictor.group, index, old, now).await;
    let deliverable = index.kept_at(&deliverable).await.ok()?;
    let lost = by_topic(&deliverable);
    match urgent {
        Some(flagged) => evictor.flag_sessions_urgently(lost, last, flagged).await?,
        None => evictor.flag_sessions(lost).await?,
    }
    let positions = old.messages.iter().map(|it| it.position).collect();
    let removal = |lost| PartitionCommand::Evict { positions, lost };
    let log = move |lost| {
        if let Limit::Room = limit {
            tracing::warn!(target: LOG, %partition, lost, "queued messages exceed cluster.message_hold_bytes, dropped from the heaviest holders; see magpie ctl top");
        } else {
            tracing::info!(target: LOG, %partition, limit = limit.name(), lost, "queued messages exceed a retention limit, oldest dropped");
        }
    };
    evictor.remove(limit, by_topic(old), removal, log).await
}
