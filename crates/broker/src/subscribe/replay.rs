//! The part of a replay that needs the cluster: resolves the starting point of a `$from/` subscription, and reads history for it.
//!
//! The inbox decides what to read and when; `connection::replay` connects the two.

use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::{Cluster, Error, HistoryPage, HistorySelection, HistoryWindow};
use magpie_codec::{Message, MessageId, ReasonCode, Text, TopicFilter, TopicName};
use magpie_inbox::{Origin, ReplayPage, ReplayPart, ReplayRead, Resends};
use magpie_session::Eviction;
use magpie_state::partition::StoredSession;
use magpie_state::{
    Epoch, HistoryRule, PartitionId, Position, Record, Replay, ReplayCursor, ReplayRecord,
};
use tracing::debug;

use crate::context::NodeContext;
use crate::delivery::history::parse_time_ms;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;

/// The topic on which a client learns that its replay may lack messages. While the prefix is reserved, no client can subscribe to it.
const GAP_TOPIC: &str = "$from/gap";
/// The longest starting point.
const START_BYTES_MAX: usize = 64;
/// The pause after a read that failed.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Creates the replay of `filter` from `start`. [`resolve`] must complete it.
///
/// # Errors
/// The reason code for SUBACK.
pub(super) fn plan(
    cluster: &Cluster,
    number: u32,
    filter: &TopicFilter,
    start: &Text,
) -> Result<Replay, ReasonCode> {
    let cursor = |partition| ReplayCursor {
        partition,
        ..ReplayCursor::default()
    };
    let mut cursors: Vec<_> = cluster
        .partitions_of(filter)
        .into_iter()
        .map(cursor)
        .collect();
    let from_ms = match start.as_str().parse::<MessageId>() {
        Ok(id) => {
            // After a restore to more partitions, an id has its position in several.
            for cursor in &mut cursors {
                let place = cluster.position_of(id, Some(cursor.partition));
                cursor.above = place.map_or(Position::START, |(_, position)| position);
            }
            cursors
                .iter()
                .any(|it| it.above > Position::START)
                .then_some(0)
        }
        Err(_) if start.as_str() == "all" => Some(0),
        Err(_) if start.len() > START_BYTES_MAX => None,
        Err(_) => parse_time_ms(start).map(|time_ms| time_ms.max(1)),
    };
    let from_ms = from_ms.ok_or(ReasonCode::TopicFilterInvalid)?;
    let rules = cluster
        .history_rules()
        .into_iter()
        .filter(|it| it.filter.overlaps(filter));
    let rules: Vec<_> = rules.map(|it| it.id).collect();
    if rules.is_empty() {
        return Err(ReasonCode::ImplementationSpecificError);
    }
    Ok(Replay {
        number,
        filter: filter.clone(),
        start: start.clone(),
        from_ms,
        rules,
        cursors,
    })
}

/// If a replay starts at an id, makes the partitions in which that has no position start at the time of its message. If history does not have
/// the message, they start at the beginning, with a notice.
pub(super) async fn resolve(cluster: &Cluster, replay: &mut Replay) -> Result<(), Error> {
    let (placed, others): (Vec<_>, Vec<_>) = replay
        .cursors
        .iter()
        .partition(|it| it.above > Position::START);
    if others.is_empty() {
        return Ok(());
    }
    for cursor in placed {
        let selection = HistorySelection {
            above: Position(cursor.above.0 - 1),
            upto: cursor.above,
            ..HistorySelection::new(replay.filter.clone(), 1)
        };
        let page = read_one(cluster, cursor.partition, selection).await?;
        replay.from_ms = replay
            .from_ms
            .max(page.messages.first().map_or(1, |it| it.published_ms));
    }
    Ok(())
}

/// Those of a replay's rules, given by their `ids`, that still exist and cover a topic.
pub(crate) fn rules_for<'a>(
    rules: &'a [HistoryRule],
    ids: &'a [u64],
    topic: &'a TopicName,
) -> impl Iterator<Item = &'a HistoryRule> {
    rules
        .iter()
        .filter(move |it| ids.contains(&it.id) && it.filter.matches(topic))
}

/// Reads a step, commits it if the session is persistent (`epoch`), and posts it. `windows` is the client's permission for each part.
pub(crate) async fn read_step(
    node: Arc<NodeContext>,
    handle: Arc<Handle>,
    epoch: Option<Epoch>,
    mut read: ReplayRead,
    windows: Vec<Vec<HistoryWindow>>,
) {
    node.metrics.replay_reads.increment(1);
    read_parts(&node, &handle, &mut read, &windows).await;
    node.metrics.replay_reads.decrement(1);
    if handle.mailbox.is_closed() {
        return;
    }
    if let (Some(client), Some(epoch), Some(change)) = (handle.client(), epoch, read.change()) {
        let record = Record::Replay(Box::new(ReplayRecord {
            client: client.clone(),
            epoch,
            change,
        }));
        match node.cluster.commit(client, record).await {
            Ok(true) => {}
            Ok(false) => return handle.mailbox.evict(Eviction::TakenOver),
            Err(_) => return handle.mailbox.evict(Eviction::Busy),
        }
    }
    // If the connection has closed, the next one reads the stored step again.
    let _ = handle.mailbox.post(MailboxEvent::Replayed(Box::new(read)));
}

/// Finds the unacknowledged messages of a stored session's open step, which may have left the log.
pub(crate) async fn find_resends(
    cluster: &Cluster,
    stored: &StoredSession,
    resends: &mut Resends,
) -> Result<(), Error> {
    let missing = resends.missing(stored, |origin| matches!(origin, Origin::Replayed(..)));
    for replay in &stored.replays.all {
        for (at, cursor) in replay
            .cursors
            .iter()
            .enumerate()
            .filter(|(_, it)| it.open > 0)
        {
            let Some(positions) = missing.get(&cursor.partition) else {
                continue;
            };
            let (Some(first), Some(last)) = (positions.first(), positions.last()) else {
                continue;
            };
            let mut selection = selection(&ReplayPart::of(replay, at), cursor.open);
            (selection.above, selection.upto) = (Position(first.0 - 1), *last);
            for item in read_one(cluster, cursor.partition, selection)
                .await?
                .messages
            {
                if positions.binary_search(&item.position).is_ok() {
                    resends.insert(cursor.partition, item);
                }
            }
        }
    }
    Ok(())
}

/// Reads pages until the step is full, or the connection has closed.
async fn read_parts(
    node: &NodeContext,
    handle: &Handle,
    read: &mut ReplayRead,
    windows: &[Vec<HistoryWindow>],
) {
    let mut at = 0;
    while let Some(windows) = windows.get(at)
        && let Some(limit) = read.limit(at)
    {
        let permit = node.replay_reads.acquire().await;
        if handle.mailbox.is_closed() {
            return;
        }
        let page = read_part(node, &read.parts[at], limit, windows).await;
        drop(permit);
        match page {
            Ok(page) => read.handle_page(at, page),
            Err(error) => {
                debug!(%error, "reading history for a replay failed");
                tokio::time::sleep(RETRY_AFTER).await;
                if read.is_resumed {
                    continue;
                }
                // A partition without a leader must not delay the pages that are already read.
                if read.parts.iter().any(|it| it.page.is_some()) {
                    return;
                }
            }
        }
        at += 1;
    }
}

async fn read_part(
    node: &NodeContext,
    part: &ReplayPart,
    limit: u32,
    windows: &[HistoryWindow],
) -> Result<ReplayPage, Error> {
    let selection = HistorySelection {
        windows: windows.to_vec(),
        ..selection(part, limit)
    };
    let mut page = read_one(&node.cluster, part.cursor.partition, selection).await?;
    let rules = node.cluster.history_rules();
    // The topics of a newer rule were delivered live.
    page.messages.retain(|it| {
        rules_for(&rules, &part.rules, &it.message.topic)
            .next()
            .is_some()
    });
    let has_all_rules = part
        .rules
        .iter()
        .all(|id| rules.iter().any(|it| it.id == *id));
    let reason = match page.floor {
        _ if windows.is_empty() => Some("not_authorized"),
        Some(floor) if has_all_rules && !begins_below(part, floor) => None,
        _ => Some("not_kept"),
    };
    let notice = reason.map(|reason| {
        node.metrics.replay_gaps.increment(1);
        let body = serde_json::json!({
            "filter": part.filter.as_str(),
            "from": part.start.as_str(),
            "reason": reason,
            "complete_from_ms": page.floor.map(|(_, time_ms)| time_ms),
        });
        part.notice(Message {
            topic: TopicName::from_static(GAP_TOPIC),
            payload: body.to_string().into(),
            properties: None,
            stamp: None,
            sender: None,
        })
    });
    Ok(ReplayPage {
        items: page.messages,
        next: page.next,
        upto: page.upto,
        notice,
    })
}

/// Whether a page begins where history may be incomplete. With a wildcard, each further topic begins at the start of the round.
fn begins_below(part: &ReplayPart, (floor, floor_ms): (Position, u64)) -> bool {
    let after = part
        .cursor
        .after
        .as_ref()
        .filter(|_| part.filter.is_exact());
    match after.map_or(part.cursor.above, |(_, position)| *position) {
        Position::START => (1..floor_ms).contains(&part.from_ms),
        reached => reached < floor,
    }
}

fn selection(part: &ReplayPart, limit: u32) -> HistorySelection {
    HistorySelection {
        above: part.cursor.above,
        upto: part.cursor.upto.unwrap_or(Position(u64::MAX)),
        from_ms: part.from_ms,
        after: part.cursor.after.clone(),
        ..HistorySelection::new(part.filter.clone(), limit)
    }
}

async fn read_one(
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
