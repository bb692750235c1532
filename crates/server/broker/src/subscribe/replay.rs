//! The part of a replay that needs the cluster: resolves the starting point of a `$from/` subscription, and reads history for it.
//!
//! The inbox decides what to read and when; `connection::replay` connects the two.

mod page;

use std::sync::Arc;

use futures::future::try_join_all;
use magpie_cluster::{Cluster, Error, HistorySelection};
use magpie_codec::{MessageId, ReasonCode, Text, TopicFilter, TopicName};
use magpie_inbox::{Origin, Qos0Cut, ReplayPage, ReplayPart, ReplayRead, Resends};
use magpie_session::Eviction;
use magpie_state::partition::DISORDER_MS_MAX;
use magpie_state::partition::StoredSession;
use magpie_state::{
    ClientId, Epoch, HistoryRule, Position, Record, Replay, ReplayChange, ReplayCursor,
    ReplayOldest, ReplayRecord, ReplayTerms, ReplayWindow,
};
use magpie_task::Backoff;
use tracing::debug;

use crate::auth::access::Access;
use crate::auth::permissions::Permissions;
use crate::delivery::history::parse_time_ms;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::memory::Level;
use page::{read_one, selection};

pub(crate) use page::{PageReader, gap_notice};

/// The starting point of a replay of everything.
const ALL: &str = "all";
/// The most windows of a cursor that are stored. A token may grant many.
const STORED_WINDOWS_MAX: usize = 8;
/// The longest starting point.
const START_BYTES_MAX: usize = 64;

/// A replay that [`resolve`] has yet to complete.
pub(super) struct Planned {
    pub(super) replay: Replay,
    /// The rest of the filter's earlier replay.
    pub(super) replaced: Option<Replay>,
}

/// Creates the replay of `filter` from `start`. `windows` is the client's permission in each partition of the filter. [`resolve`] must complete it.
///
/// # Errors
/// The reason code for SUBACK.
pub(super) fn plan(
    cluster: &Cluster,
    number: u32,
    filter: &TopicFilter,
    start: &Text,
    windows: Vec<Vec<ReplayWindow>>,
) -> Result<Replay, ReasonCode> {
    let cursor = |(partition, windows)| ReplayCursor {
        partition,
        terms: ReplayTerms {
            windows,
            ..ReplayTerms::default()
        },
        ..ReplayCursor::default()
    };
    let mut cursors: Vec<_> = cluster
        .partitions_of(filter)
        .into_iter()
        .zip(windows)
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
        Err(_) if start.as_str() == ALL => Some(0),
        Err(_) if start.len() > START_BYTES_MAX => None,
        Err(_) => parse_time_ms(start).map(|time_ms| time_ms.max(1)),
    };
    let from_ms = from_ms.ok_or(ReasonCode::TopicFilterInvalid)?;
    let rules = cluster
        .history
        .rules()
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
/// the message, they start at the beginning, with a notice. A replay of everything notes where history begins now.
pub(super) async fn resolve(cluster: &Cluster, planned: &mut Planned) -> Result<(), Error> {
    let Planned { replay, replaced } = planned;
    if let Some(unfinished) = replaced.as_ref().filter(|it| !it.cursors.is_empty()) {
        // A removed rule leaves no floor behind. A replay reports it for as long as it has the rule's id.
        let removed = (unfinished.rules.iter()).find(|it| !replay.rules.contains(it));
        replay.rules.extend(removed);
    }
    if replay.start.as_str() == ALL {
        let parts = (0..replay.cursors.len()).map(|at| ReplayPart::of(replay, at));
        let parts: Vec<_> = parts.collect();
        let probes = try_join_all(parts.iter().map(|part| page::probe(cluster, part))).await?;
        for (cursor, (_, oldest)) in replay.cursors.iter_mut().zip(probes) {
            cursor.terms.oldest = Some(oldest);
        }
        if let Some(replaced) = replaced {
            inherit_gaps(cluster, replay, replaced).await?;
        }
        return Ok(());
    }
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
        // A time from a jump that was corrected would hide the later messages of other partitions.
        let time_ms = page.messages.first().map(|it| it.published_ms);
        let time_ms = time_ms.filter(|it| *it <= cluster.clock.later_ms() + DISORDER_MS_MAX);
        replay.from_ms = replay.from_ms.max(time_ms.unwrap_or(1));
    }
    Ok(())
}

/// Makes a replay of everything report the gaps of the replay that it replaces, which may have discarded queued messages that history has
/// dropped since. A replay with any other starting point reports those anyway.
async fn inherit_gaps(
    cluster: &Cluster,
    replay: &mut Replay,
    replaced: &Replay,
) -> Result<(), Error> {
    let parts = (0..replaced.cursors.len()).map(|at| ReplayPart::of(replaced, at));
    let parts: Vec<_> = parts.collect();
    let gaps = try_join_all(parts.iter().map(|part| page::has_gap(cluster, part))).await?;
    for (cursor, has_gap) in replaced.cursors.iter().zip(gaps) {
        let at = replay.cursor_of(cursor.partition);
        let Some(oldest) = at.and_then(|at| replay.cursors[at].terms.oldest.as_mut()) else {
            continue;
        };
        if has_gap {
            magpie_failpoint::case!("a replay inherits a gap");
            *oldest = ReplayOldest::INITIAL;
        } else if !replaced.filter.is_exact() {
            // Expired messages show only when a read passes them, and that read has not reached the later topics.
            let from_ms = cursor
                .terms
                .oldest
                .map_or(replaced.from_ms, |it| it.from_ms);
            magpie_failpoint::case!(
                "a replay inherits an earlier start",
                from_ms < oldest.from_ms
            );
            oldest.from_ms = oldest.from_ms.min(from_ms);
        }
    }
    Ok(())
}

/// Makes the nodes agree on the time from which replays get their stored QoS 0 messages live. Their
/// subscriptions must be inserted, and their first pages not read yet.
pub(super) async fn cut(cluster: &Cluster, replays: &[Replay]) -> Option<Qos0Cut> {
    let filters = replays.iter().map(|it| it.filter.clone());
    let (time_ms, is_confirmed) = cluster.qos0.cut(filters).await?;
    let rules = cluster.history.rules().into_iter();
    let stored = rules.filter(|it| it.stores_qos0).map(|it| it.filter);
    let now = std::time::Instant::now();
    Some(Qos0Cut::new(time_ms, is_confirmed, stored.collect(), now))
}

/// Whether one of a replay's rules, given by their `ids`, still exists and covers a topic.
pub(crate) fn has_rule(rules: &[HistoryRule], ids: &[u64], topic: &TopicName) -> bool {
    rules
        .iter()
        .any(|it| ids.contains(&it.id) && it.filter.matches(topic))
}

/// The record of a change, with as much of the terms as can be stored.
pub(super) fn record_of(client: &ClientId, epoch: Epoch, mut change: ReplayChange) -> Record {
    let reduce = |cursor: &mut ReplayCursor| {
        if cursor.terms.windows.len() > STORED_WINDOWS_MAX {
            // The next connection narrows this to its own permission, and reports a gap.
            cursor.terms.windows = vec![ReplayWindow::ALL];
        }
    };
    match &mut change {
        ReplayChange::Begin(replays) => (replays.iter_mut())
            .flat_map(|it| &mut it.cursors)
            .for_each(reduce),
        ReplayChange::Step { cursors, .. } => cursors.iter_mut().for_each(|(_, it)| reduce(it)),
        ReplayChange::End(_) => {}
    }
    Record::Replay(Box::new(ReplayRecord {
        client: client.clone(),
        epoch,
        change,
    }))
}

/// Performs a read, commits its step if the session is persistent (`epoch`), and posts it.
pub(crate) async fn read_step(
    reader: Arc<PageReader>,
    handle: Arc<Handle>,
    epoch: Option<Epoch>,
    mut read: ReplayRead,
    wants_live: bool,
) {
    reader.metrics.replay_reads.increment(1);
    read_parts(&reader, &handle, &mut read, wants_live).await;
    reader.metrics.replay_reads.decrement(1);
    if handle.mailbox.is_closed() {
        return;
    }
    if let (Some(client), Some(epoch), Some(change)) = (handle.client(), epoch, read.change()) {
        let record = record_of(client, epoch, change);
        match reader.cluster.sessions.commit(client, record).await {
            Ok(true) => {}
            Ok(false) => return handle.mailbox.evict(Eviction::TakenOver),
            Err(_) => return handle.mailbox.evict(Eviction::Busy),
        }
    }
    // If the connection has closed, the next one reads the stored step again.
    handle.notify(MailboxEvent::Replayed(Box::new(read)));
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

/// Drops the unacknowledged messages of a stored session's replays that its client may no longer read from history.
pub(crate) fn authorize_resends(
    access: &Access,
    handle: &Handle,
    stored: &StoredSession,
    resends: &mut Resends,
) {
    let Some(identity) = handle.identity().filter(|_| !stored.replays.all.is_empty()) else {
        return;
    };
    let mut permissions = Permissions::new(identity, access.policy(), access.clock());
    if let Some(memberships) = handle.memberships() {
        permissions.set_memberships(memberships);
    }
    resends.retain_replayed(stored, |partition, item| {
        let topic = &item.message.topic;
        let replays = stored.replays.all.iter();
        let is_live = replays.filter(|it| it.filter.matches(topic)).any(|it| {
            let at = it.cursor_of(partition);
            at.is_some_and(|at| item.position > it.cursors[at].terms.live_above)
        });
        let windows = permissions.history_windows(access, topic.as_str(), partition);
        is_live || (windows.iter()).any(|it| it.contains(item.position, item.published_ms))
    });
}

/// Reads pages until the step is full, or the connection has closed.
async fn read_parts(reader: &PageReader, handle: &Handle, read: &mut ReplayRead, wants_live: bool) {
    let mut at = 0;
    while let Some(part) = read.parts.get(at)
        && let Some(limit) = read.limit(at)
    {
        let permit = reader.slots.acquire().await;
        if handle.mailbox.is_closed() {
            return;
        }
        let page = match read.is_probe() {
            true => (page::probe(&reader.cluster, part).await).map(|(kept, _)| ReplayPage {
                kept,
                ..ReplayPage::default()
            }),
            false => {
                // History can wait, so a replay is paced before any connection is closed. The slot
                // comes first, or the reads that wait for one would have passed while memory was free.
                let reading = Box::pin(page::read(reader, part, limit, wants_live));
                let bytes_of =
                    |page: &Result<ReplayPage, _>| page.as_ref().map_or(0, ReplayPage::bytes);
                reader
                    .memory
                    .read_paced(Level::Low, reading, bytes_of)
                    .await
            }
        };
        drop(permit);
        match page {
            Ok(page) => read.handle_page(at, page),
            Err(error) => {
                debug!(%error, "reading history for a replay failed");
                Backoff::Background.pause().await;
                if read.is_resumed() {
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
