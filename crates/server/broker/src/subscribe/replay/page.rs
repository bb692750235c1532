//! Reads one page of a replay, and decides whether its client has to be told of a gap.

use std::sync::Arc;

use magpie_cluster::{Cluster, Error, HistoryPage, HistoryRange, HistorySelection, HistoryWindow};
use magpie_codec::{Message, MessageId, TopicFilter, TopicName};
use magpie_inbox::{Kept, ReplayPage, ReplayPart};
use magpie_state::{HistoryRule, PartitionId, Position, ReplayOldest, ReplayWindow};
use magpie_task::Backoff;
use tokio::sync::Semaphore;

use super::has_rule;
use crate::memory::Memory;
use crate::metrics::Metrics;

/// The topic on which a client learns that its replay may lack messages. While the prefix is reserved, no client can subscribe or publish to it.
const GAP_TOPIC: &str = "$from/gap";
/// The most reads until a partition and this node agree on the history rules, which is about five seconds.
const RULES_READS_MAX: usize = 170;

/// Reads history for the replays of all connections.
pub(crate) struct PageReader {
    pub(crate) cluster: Cluster,
    pub(crate) memory: Memory,
    /// One permit for each page that may be read at a time.
    pub(crate) slots: Semaphore,
    pub(crate) metrics: Arc<Metrics>,
}

/// A notice that the replay of `filter` from `start` may lack messages.
pub(crate) fn gap_notice(
    metrics: &Metrics,
    (filter, start): (&TopicFilter, &str),
    reason: &str,
    complete_from_ms: Option<u64>,
) -> Message {
    metrics.replay_gaps.increment(1);
    let body = serde_json::json!({
        "filter": filter.as_str(),
        "from": start,
        "reason": reason,
        "complete_from_ms": complete_from_ms,
    });
    Message::new(TopicName::from_static(GAP_TOPIC), body.to_string().into())
}

/// `upto` is the end of one partition's log, so it is a starting point only for a filter without wildcards.
fn live_notice(cluster: &Cluster, part: &ReplayPart, upto: Position) -> Message {
    let upto = MessageId::new(part.cursor.partition.0, upto.0, cluster.id_scheme());
    let body = serde_json::json!({
        "filter": part.filter.as_str(),
        "from": part.start.as_str(),
        "upto": part.filter.is_exact().then(|| upto.to_string()),
    });
    let topic = TopicName::from_static(magpie_session::LIVE_TOPIC);
    Message::new(topic, body.to_string().into())
}

/// Reads only which messages history keeps for a part, and where that begins.
pub(super) async fn probe(
    cluster: &Cluster,
    part: &ReplayPart,
) -> Result<(Vec<Kept>, ReplayOldest), Error> {
    let nothing = HistorySelection {
        upto: Position::START,
        ..selection(part, 1)
    };
    let (page, rules) = read_with_rules(cluster, part, nothing).await?;
    let kept = kept_by(&rules, &page);
    let oldest = oldest_of(&kept, &page);
    Ok((kept, oldest))
}

pub(super) async fn read(
    reader: &PageReader,
    part: &ReplayPart,
    limit: u32,
    wants_live: bool,
) -> Result<ReplayPage, Error> {
    let (mut page, rules) = read_with_rules(&reader.cluster, part, selection(part, limit)).await?;
    // The topics of any other rule are delivered live.
    page.messages
        .retain(|it| has_rule(&rules, &part.rules, &it.message.topic));
    let kept = kept_by(&rules, &page);
    let gap = if follows_gap(part, &page, &kept) {
        Some(("not_kept", page.floor.map(|_| page.complete_from_ms)))
    } else {
        let is_interrupted = part.may_lack_qos0(&page.messages);
        is_interrupted.then(|| ("interrupted", Some(reader.cluster.clock.later_ms())))
    };
    let notice = gap.map(|(reason, complete_from_ms)| {
        let replay = (&part.filter, part.start.as_str());
        part.notice(gap_notice(
            &reader.metrics,
            replay,
            reason,
            complete_from_ms,
        ))
    });
    let live_notice = (wants_live && page.next.is_none()).then(|| {
        let upto = part.cursor.upto.unwrap_or(page.upto);
        part.live_notice(live_notice(&reader.cluster, part, upto))
    });
    Ok(ReplayPage {
        live_notice,
        items: page.messages,
        next: page.next,
        upto: page.upto,
        notice,
        kept,
    })
}

/// Reads only whether the page of a part would come with a notice of a gap.
pub(super) async fn has_gap(cluster: &Cluster, part: &ReplayPart) -> Result<bool, Error> {
    let (page, rules) = read_with_rules(cluster, part, selection(part, 1)).await?;
    Ok(follows_gap(part, &page, &kept_by(&rules, &page)))
}

fn follows_gap(part: &ReplayPart, page: &HistoryPage, kept: &[Kept]) -> bool {
    kept.len() < part.rules.len()
        || page.crosses_gap
        || (page.floor).is_none_or(|floor| begins_below(part, floor, oldest_of(kept, page)))
}

/// Also returns those of the replay's rules that still exist. Waits while one of them is being added or removed, and the partition lacks it.
async fn read_with_rules(
    cluster: &Cluster,
    part: &ReplayPart,
    selection: HistorySelection,
) -> Result<(HistoryPage, Vec<HistoryRule>), Error> {
    for _ in 0..RULES_READS_MAX {
        let page = read_one(cluster, part.cursor.partition, selection.clone()).await?;
        let mut rules = cluster.history.rules();
        rules.retain(|it| part.rules.contains(&it.id));
        if rules.iter().all(|it| range_of(it, &page).is_some()) {
            return Ok((page, rules));
        }
        Backoff::Prompt.pause().await;
    }
    Err(Error::NotProposed(
        "a partition has not taken the history rules yet",
    ))
}

/// `None` if the rule is not in force in the page's partition.
fn range_of<'a>(rule: &HistoryRule, page: &'a HistoryPage) -> Option<&'a HistoryRange> {
    page.ranges.iter().find(|it| it.rule == rule.id)
}

fn kept_by(rules: &[HistoryRule], page: &HistoryPage) -> Vec<Kept> {
    let kept = rules.iter().filter_map(|rule| {
        range_of(rule, page).map(|range| Kept {
            filter: rule.filter.clone(),
            above: range.above,
            from_ms: range.from_ms,
            retention_ms: rule.retention_s.saturating_mul(1000),
            gaps: range.gaps.clone(),
        })
    });
    kept.collect()
}

/// The page's own floor counts too, because it includes the expired messages that the read has passed.
fn oldest_of(kept: &[Kept], page: &HistoryPage) -> ReplayOldest {
    let floors = (kept.iter().map(|it| it.above)).chain(page.floor.map(|(floor, _)| floor));
    ReplayOldest {
        floors: floors.fold(0, |sum, it| it.0.wrapping_add(sum)),
        from_ms: kept.iter().map(|it| it.from_ms).min().unwrap_or(0),
    }
}

/// Whether a page begins where history may lack messages that the client may read. History now begins at `oldest`.
fn begins_below(
    part: &ReplayPart,
    (floor, floor_ms): (Position, u64),
    oldest: ReplayOldest,
) -> bool {
    let terms = &part.cursor.terms;
    let unread = ReplayWindow {
        above: part.cursor.reached(&part.filter),
        from_ms: part.from_ms,
        ..ReplayWindow::ALL
    };
    // A replay of everything lacks only what was dropped since its SUBSCRIBE.
    if unread == ReplayWindow::ALL && terms.oldest.is_none_or(|it| it.floors == oldest.floors) {
        return false;
    }
    let mut wanted = terms.readable().map(|it| it.intersect(unread));
    wanted.any(|it| it.above < floor && it.from_ms < floor_ms)
}

pub(super) fn selection(part: &ReplayPart, limit: u32) -> HistorySelection {
    let terms = &part.cursor.terms;
    let windows = terms.readable().map(|it| HistoryWindow {
        above: it.above,
        from_ms: it.from_ms,
        until_ms: it.until_ms,
    });
    HistorySelection {
        above: part.cursor.above,
        upto: part.cursor.upto.unwrap_or(Position(u64::MAX)),
        // The replica reports the expired messages that it passes. Those that had expired before the SUBSCRIBE are no gap.
        from_ms: part.from_ms.max(terms.oldest.map_or(0, |it| it.from_ms)),
        after: part.cursor.after.clone(),
        windows: windows.collect(),
        rules: part.rules.clone(),
        ..HistorySelection::new(part.filter.clone(), limit)
    }
}

pub(super) async fn read_one(
    cluster: &Cluster,
    partition: PartitionId,
    selection: HistorySelection,
) -> Result<HistoryPage, Error> {
    let selections = [selection];
    let mut pages = cluster.history.read(partition, &selections).await?;
    pages
        .pop()
        .ok_or(Error::NotProposed("a replica returned no page of history"))
}
