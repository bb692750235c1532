//! Reads one page of a replay, and decides whether its client has to be told of a gap.

use magpie_cluster::{Cluster, Error, HistoryPage, HistorySelection, HistoryWindow};
use magpie_codec::{Message, TopicFilter, TopicName};
use magpie_inbox::{Kept, ReplayPage, ReplayPart};
use magpie_state::{HistoryRule, PartitionId, Position, ReplayOldest, ReplayWindow};

use super::has_rule;
use crate::clock;
use crate::context::NodeContext;

/// The topic on which a client learns that its replay may lack messages. While the prefix is reserved, no client can subscribe or publish to it.
const GAP_TOPIC: &str = "$from/gap";

/// A notice that the replay of `filter` from `start` may lack messages.
pub(crate) fn gap_notice(
    node: &NodeContext,
    (filter, start): (&TopicFilter, &str),
    reason: &str,
    complete_from_ms: Option<u64>,
) -> Message {
    node.metrics.replay_gaps.increment(1);
    let body = serde_json::json!({
        "filter": filter.as_str(),
        "from": start,
        "reason": reason,
        "complete_from_ms": complete_from_ms,
    });
    Message {
        topic: TopicName::from_static(GAP_TOPIC),
        payload: body.to_string().into(),
        properties: None,
        stamp: None,
        sender: None,
    }
}

/// Reads only which messages history keeps for a part, and where that begins.
pub(super) async fn probe(
    cluster: &Cluster,
    part: &ReplayPart,
) -> Result<(Vec<Kept>, ReplayOldest), Error> {
    let nothing = HistorySelection {
        upto: Position::START,
        ..HistorySelection::new(part.filter.clone(), 1)
    };
    let page = read_one(cluster, part.cursor.partition, nothing).await?;
    Ok(kept_by(&cluster.history_rules(), part, &page))
}

pub(super) async fn read(
    node: &NodeContext,
    part: &ReplayPart,
    limit: u32,
) -> Result<ReplayPage, Error> {
    let selection = selection(part, limit);
    let mut page = read_one(&node.cluster, part.cursor.partition, selection).await?;
    let rules = node.cluster.history_rules();
    // The topics of a newer rule were delivered live.
    page.messages
        .retain(|it| has_rule(&rules, &part.rules, &it.message.topic));
    let has_all_rules = part
        .rules
        .iter()
        .all(|id| rules.iter().any(|it| it.id == *id));
    let (kept, oldest) = kept_by(&rules, part, &page);
    let is_complete = has_all_rules
        && !page.crosses_gap
        && page.floor.is_some_and(|it| !begins_below(part, it, oldest));
    let notice = (!is_complete).then(|| {
        let complete_from_ms = page.floor.map(|_| page.complete_from_ms);
        let replay = (&part.filter, part.start.as_str());
        part.notice(gap_notice(node, replay, "not_kept", complete_from_ms))
    });
    Ok(ReplayPage {
        items: page.messages,
        next: page.next,
        upto: page.upto,
        notice,
        kept,
    })
}

fn kept_by(
    rules: &[HistoryRule],
    part: &ReplayPart,
    page: &HistoryPage,
) -> (Vec<Kept>, ReplayOldest) {
    let now_ms = clock::wall_ms();
    let rules = rules.iter().filter(|it| it.filter.overlaps(&part.filter));
    let kept = rules.filter_map(|rule| {
        let ((above, floor_ms), retention_ms) =
            (page.floor?, rule.retention_s.saturating_mul(1000));
        Some(Kept {
            filter: rule.filter.clone(),
            above,
            from_ms: floor_ms.min(now_ms.saturating_sub(retention_ms)),
            retention_ms,
        })
    });
    let kept: Vec<_> = kept.collect();
    let oldest = ReplayOldest {
        floors: page.floor.map_or(0, |(above, _)| above.0),
        from_ms: kept.iter().map(|it| it.from_ms).min().unwrap_or(0),
    };
    (kept, oldest)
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
        ..HistorySelection::new(part.filter.clone(), limit)
    }
}

pub(super) async fn read_one(
    cluster: &Cluster,
    partition: PartitionId,
    selection: HistorySelection,
) -> Result<HistoryPage, Error> {
    let selections = [selection];
    let mut pages = cluster.read_history(partition, &selections).await?;
    pages
        .pop()
        .ok_or(Error::NotProposed("a replica returned no page of history"))
}
