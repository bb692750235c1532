//! Reads pages and counts of history from any replica that has the range. A read index comes first, so a read sees every message that was
//! acknowledged before it began (P9).

mod selection;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_history::{
    BlockWriter, Bookmarks, Entry, Found, Selection, Span, Topics, View, newest_first, scan,
};
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::query::{RetryPause, unavailable};
use magpie_partitions::{Earlier, Error, Later, proto};
use magpie_state::{NodeId, PartitionId, Position};
use tokio::time::timeout;
use tonic::Status;

use self::selection::decode;
pub use self::selection::{HistoryOutline, HistoryPage, HistorySelection};
use super::completeness::Completeness;
use super::kinds::MessageKinds;
use super::repair::cursor_at;
use super::window::HistoryWindow;
use super::{History, backwards, blocking};
use crate::replica::serve::{archive_of, follow};
use crate::replica::{RuleSeries, archived_of};

/// The most messages that one selection returns or counts.
pub const HISTORY_LIMIT_MAX: u32 = 10_000;
/// The most selections in one read.
pub const HISTORY_SELECTIONS_MAX: usize = 1000;
/// The most bytes of messages in one reply, apart from the last message.
const REPLY_BYTES_MAX: usize = 2 << 20;
/// A selection stops after this many entries, even if it hid or skipped them all.
const VISITS_MAX: Size<u32> = Size::new(200_000, "history page", 5);
/// In a search by sender, kind or amendment, an entry counts as one more visit per so many bytes.
const VISIT_BYTES: usize = 256;
/// A selection for a chat list stops after this many entries beyond its limit, because a list has many selections.
const CHAT_SKIPS_MAX: Size<u32> = Size::new(1000, "history page", 1);
/// The error of a read that needs history which `magpie ctl restore-history` has not copied yet.
pub const HISTORY_AWAITED: &str =
    "this part of the history is still being restored from a backup; retry later";
/// The timeout of one replica's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The longest wait for a slot to read from this node's disk.
const SLOT_WITHIN: Duration = Duration::from_secs(5);
const BUSY: &str =
    "this node is busy with other reads of history (history.concurrent_reads): retry later";

impl History {
    /// Asks the local replica, then the others, until one has the range. `index` is a read index. The caller sets the deadline.
    pub async fn read_at(
        &self,
        partition: PartitionId,
        index: u64,
        selections: &[HistorySelection],
    ) -> Result<Vec<HistoryPage>, Error> {
        let request = proto::HistoryReadRequest {
            partition: partition.0.into(),
            index,
            selections: selections.iter().map(HistorySelection::encode).collect(),
        };
        let asking = self.partitions.asking();
        let mut again = RetryPause::new(asking.leaders);
        loop {
            let (leader, mut partial) = (asking.leaders.leader(group_of(partition)), None);
            let mut replicas = Vec::from_iter([asking.node].into_iter().chain(leader));
            replicas.extend(
                self.control
                    .state(|state| state.placement().get(&partition).cloned())
                    .unwrap_or_default(),
            );
            self.members
                .put_slow_last(&mut replicas[1 + usize::from(leader.is_some())..]);
            for (at, node) in replicas.iter().enumerate() {
                if !replicas[..at].contains(node)
                    && let Some(reply) = self.read_from(*node, &request).await?
                {
                    // Restored history reaches the leader first.
                    if at > 0
                        || leader == Some(*node)
                        || reply.pages.iter().all(|it| !it.is_awaited)
                    {
                        return decode_all(partition, reply, index, selections);
                    }
                    partial = Some(reply);
                }
            }
            if let Some(reply) = partial {
                return decode_all(partition, reply, index, selections);
            }
            again.pause().await;
        }
    }

    /// `None` if another replica must be asked.
    async fn read_from(
        &self,
        node: NodeId,
        request: &proto::HistoryReadRequest,
    ) -> Result<Option<proto::HistoryReadReply>, Error> {
        let asking = self.partitions.asking();
        let _slot = if node == asking.node {
            let Ok(archive) = archive_of(asking.groups, request.partition) else {
                return Ok(None);
            };
            // This may wait for the leader, so it holds no slot.
            let applied = archive.group.wait_applied(request.index);
            if timeout(ANSWER_WITHIN, applied).await.is_err() {
                return Ok(None);
            }
            let slot = timeout(SLOT_WITHIN, self.slots.take(node)).await;
            slot.map_err(|_| Error::Refused(BUSY.to_owned()))?
        } else {
            let Ok(slot) = timeout(ANSWER_WITHIN, self.slots.take(node)).await else {
                return Ok(None);
            };
            slot
        };
        Ok(asking.node(node, request.clone(), ANSWER_WITHIN).await)
    }
}

fn decode_all(
    partition: PartitionId,
    reply: proto::HistoryReadReply,
    index: u64,
    selections: &[HistorySelection],
) -> Result<Vec<HistoryPage>, Error> {
    let pages = reply
        .pages
        .into_iter()
        .map(|page| decode(partition, page, Position::end_of(index)));
    let pages = pages
        .collect::<Option<Vec<_>>>()
        .filter(|pages| pages.len() == selections.len());
    let pages = pages.ok_or(Error::NotProposed(
        "a replica returned history that cannot be read",
    ))?;
    match pages
        .iter()
        .zip(selections)
        .any(|(page, it)| page.is_awaited && page.count == 0 && !it.accepts_awaited)
    {
        true => Err(Error::NotProposed(HISTORY_AWAITED)),
        false => Ok(pages),
    }
}

magpie_partitions::query!(batched HistoryReadRequest -> HistoryReadReply: history_read, serve);

/// Serves a read from the local replica.
async fn serve(
    groups: &Groups,
    request: proto::HistoryReadRequest,
) -> Result<proto::HistoryReadReply, Status> {
    if request.selections.len() > HISTORY_SELECTIONS_MAX {
        return Err(Status::invalid_argument("too many selections"));
    }
    let archive = archive_of(groups, request.partition)?;
    follow(&archive, request.index).await?;
    groups.await_time().await;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
    let awaited = archive.awaited();
    let later = groups.clock().later();
    let earlier = groups.clock().earlier();
    let read = move || {
        let mut reader = Reader {
            rules,
            awaited,
            upto: Position::end_of(request.index).0,
            later,
            earlier,
            bytes_left: REPLY_BYTES_MAX,
            bookmarks: Bookmarks::default(),
        };
        request
            .selections
            .iter()
            .map(|selection| reader.page(selection))
            .collect()
    };
    let pages = blocking(read).await.map_err(unavailable)?;
    Ok(proto::HistoryReadReply { pages })
}

/// The state of one request.
struct Reader {
    rules: Vec<RuleSeries>,
    /// Holes up to this position await a backup.
    awaited: u64,
    upto: u64,
    later: Later,
    earlier: Earlier,
    bytes_left: usize,
    bookmarks: Bookmarks,
}

impl Reader {
    fn page(
        &mut self,
        wanted: &proto::HistorySelection,
    ) -> Result<proto::HistoryPage, magpie_history::Error> {
        let filter = TopicFilter::try_from(wanted.filter.as_str())
            .ok()
            .filter(|it| it.is_exact() || !wanted.is_newest_first);
        let filter = filter.ok_or(magpie_history::Error::Malformed)?;
        let now = if wanted.is_for_erasure {
            self.earlier.for_erasure()
        } else {
            self.later
        };
        let mut rules: Vec<_> = self
            .rules
            .iter()
            .filter(|it| wanted.rules.is_empty() || wanted.rules.contains(&it.rule.id))
            .filter(|it| it.rule.filter.overlaps(&filter))
            .collect();
        // A search for one message takes the first series that covers its position.
        rules.sort_by_key(|it| it.qos0.is_empty());
        let views: Vec<View> = rules.iter().map(|it| it.series.view()).collect();
        let floor_of = |it: &RuleSeries| Position::end_of(it.extent.floor.index).0;
        if (rules.iter().zip(&views)).any(|(it, view)| view.span().above > floor_of(it)) {
            // History was dropped after the rules were read, so the page would not report it. The caller asks again.
            return Err(magpie_history::Error::Incomplete);
        }
        let of_rules = rules.iter().map(|it| {
            (
                &it.rule.filter,
                Completeness::of_rule(&it.rule, &it.extent, now.ms()),
            )
        });
        let of_rules: Vec<_> = of_rules.collect();
        let asked = rules.iter().zip(&of_rules).take(wanted.rules.len());
        let ranges = asked
            .map(|(it, (_, of_rule))| of_rule.range(&it.rule, now.ms()))
            .collect();
        let Some(mut completeness) = Completeness::of_filter(&filter, &of_rules) else {
            return Ok(proto::HistoryPage::default());
        };
        let windows: Vec<_> = wanted.windows.iter().map(HistoryWindow::decode).collect();
        let is_wanted = |entry: &Found<'_>, topic: &str| {
            (wanted.from_ms..wanted.until_ms).contains(&entry.time_ms)
                && windows
                    .iter()
                    .any(|it| it.contains(Position(entry.position), entry.time_ms))
                && filter.matches_text(topic)
        };
        let is_kept =
            |entry: &Entry<'_>, topic: &str| rules.iter().any(|it| it.keeps(entry, topic, now));
        let (mut block, mut count, mut visits) = (BlockWriter::default(), 0, 0);
        let kinds = MessageKinds::of(wanted);
        let is_search = wanted.skips_ordinary || kinds.is_filter();
        let visits_max = match wanted.is_for_chats || wanted.wants_outline {
            true => wanted.limit.min(HISTORY_LIMIT_MAX) + CHAT_SKIPS_MAX.get(),
            false if is_search => VISITS_MAX.get().min(HISTORY_LIMIT_MAX),
            false => VISITS_MAX.get(),
        };
        let (mut last, mut has_edits, mut quiet) = (wanted.after.clone(), false, (0, 0));
        let (mut latest, mut failure) = (0, None);
        let only_sender = wanted.only_sender.as_deref().map(str::as_bytes);
        let (mut mentions, mut outline) = (0, Vec::new());
        // What the newest edit of a message says about the mention. A count meets it before its original.
        let mut edited = BTreeMap::new();
        let outline_of = |it: &Found<'_>, bytes: usize| HistoryOutline {
            position: it.position,
            time_ms: it.time_ms,
            bytes: bytes as u32,
        };
        let visit = |found: &Found<'_>| {
            if wanted.only_quiet {
                let message = archived_of(found.despite_erasure());
                if message.is_quiet() || message.is_qos0() {
                    quiet = (found.position, found.time_ms);
                }
                return ControlFlow::Break(cursor_at(found));
            }
            visits += 1;
            if only_sender.is_some() || is_search {
                visits += (found.bytes() / VISIT_BYTES) as u32;
            }
            let topic = std::str::from_utf8(found.topic).ok();
            let topic = topic.filter(|topic| is_wanted(found, topic));
            let entry = topic.and_then(|_| found.entry());
            let entry = entry.filter(|it| only_sender.is_none_or(|user| user == it.sender));
            let entry = entry.as_ref().filter(|it| !is_orphan(&views, it));
            let entry = entry.filter(|it| {
                let may_read = archived_of(it)
                    .edits()
                    .map(|original| may_read(&views, &windows, it.topic, original));
                may_read.is_none_or(|it| it.map_err(|error| failure = Some(error)) == Ok(true))
            });
            let entry = entry.filter(|it| {
                let archived = archived_of(it);
                let is_own = wanted
                    .except_sender
                    .as_ref()
                    .is_some_and(|user| user.as_bytes() == it.sender);
                has_edits |= wanted.is_for_chats && archived.edits().is_some();
                let is_left_out = match wanted.edits_of {
                    Some(original) => !archived.is_version_of(Position(original)),
                    None if wanted.skips_ordinary => !archived.may_amend(),
                    None => wanted.is_for_chats && (archived.is_quiet() || archived.is_qos0()),
                };
                let has_expired = now.has_passed(archived.expires_ms());
                if let Some(user) = wanted.mentions_of.as_ref().filter(|_| !has_expired)
                    && let Some(original) = archived.edits()
                {
                    (edited.entry(original.0)).or_insert_with(|| archived.mentions(user));
                }
                if (wanted.is_for_chats || is_left_out)
                    && topic.is_some_and(|topic| is_kept(it, topic))
                {
                    latest = latest.max(if has_expired { 0 } else { it.position });
                    quiet = if is_left_out {
                        (it.position, it.time_ms)
                    } else {
                        quiet
                    };
                }
                !(is_own || is_left_out || has_expired)
            });
            let kept = entry.filter(|it| topic.is_some_and(|topic| is_kept(it, topic)));
            if let Some(entry) = kept.filter(|it| kinds.admits_archived(&archived_of(it))) {
                // Only a further message proves that another page follows.
                let is_full = !wanted.only_count && block.bytes().len() >= self.bytes_left;
                if count >= wanted.limit.min(HISTORY_LIMIT_MAX) || is_full {
                    return ControlFlow::Break(
                        last.take()
                            .unwrap_or_else(|| before(found, wanted.is_newest_first)),
                    );
                }
                count += 1;
                if let Some(user) = &wanted.mentions_of {
                    let by_edit = edited.remove(&entry.position).flatten();
                    let is_mentioned = by_edit.or_else(|| archived_of(entry).mentions(user));
                    mentions += u32::from(is_mentioned == Some(true));
                }
                last = Some(cursor_at(found));
                if !wanted.only_count {
                    if wanted.wants_outline {
                        outline.push(outline_of(found, found.bytes()));
                    } else {
                        block.push(entry);
                    }
                    // These need no proof that older messages follow, which could take a search through all runs.
                    if (wanted.is_for_chats || wanted.wants_outline) && count >= wanted.limit {
                        return ControlFlow::Break(cursor_at(found));
                    }
                }
            } else if kept.is_none() && entry.is_some_and(|it| !archived_of(it).is_qos0()) {
                // The replicated floor lags behind the retention period. It promises nothing about
                // QoS 0 messages, which may expire before the others of their topic.
                completeness.floor = completeness.floor.max(Position(found.position));
            }
            if visits < visits_max {
                return ControlFlow::Continue(());
            }
            if wanted.wants_outline
                && outline
                    .last()
                    .is_none_or(|it| it.position != found.position)
            {
                outline.push(outline_of(found, 0));
            }
            ControlFlow::Break(cursor_at(found))
        };
        let after = wanted.after.as_ref().map(|it| (&it.topic[..], it.position));
        let mut span = Span {
            above: (windows.iter().map(|it| it.start_in(&views)).min())
                .map_or(u64::MAX, |start| start.max(wanted.above)),
            upto: wanted.upto.min(self.upto),
        };
        let next = if wanted.is_newest_first {
            span.upto = span
                .upto
                .min(after.map_or(u64::MAX, |(_, position)| position.saturating_sub(1)));
            let topic = filter.filter().as_bytes();
            backwards::read(&rules, &views, topic, span, &mut self.bookmarks, visit)
        } else {
            let (topics, from_ms) = (topics_of(&filter), wanted.from_ms);
            scan(
                &views,
                Selection {
                    topics,
                    span,
                    from_ms,
                    after,
                    runs_with_sender: only_sender,
                },
                visit,
            )
        };
        failure.map_or(Ok(()), Err)?;
        let expected = Span {
            above: span.above.max(self.awaited),
            ..span
        };
        let is_awaited = matches!(next, Err(magpie_history::Error::Incomplete))
            && self.awaited > 0
            && views.iter().all(|it| it.holes(expected).is_empty());
        let mut next = if is_awaited { last } else { next? };
        if is_search && wanted.is_newest_first && visits >= visits_max {
            // The search has passed the oldest message. Another page would report a false gap.
            next.take_if(|it| it.position <= completeness.floor.0);
        }
        // The range that this page answers for. With a wildcard, each topic begins at the start of the selection.
        span.above = wanted.above;
        let end = next
            .as_ref()
            .map(|it| it.position)
            .or_else(|| is_awaited.then_some(span.upto));
        if wanted.is_newest_first {
            span.above = end.unwrap_or(span.above);
        } else if filter.is_exact() {
            span.above = span.above.max(after.map_or(0, |(_, position)| position));
            span.upto = end.unwrap_or(span.upto);
        }
        self.bytes_left = self.bytes_left.saturating_sub(block.bytes().len());
        Ok(proto::HistoryPage {
            entries: block.finish().into(),
            count,
            mentions,
            next,
            floor: Some(completeness.floor.0),
            floor_ms: completeness.floor_ms,
            crosses_gap: completeness.has_gap_in(span, wanted.from_ms, &windows),
            complete_from_ms: completeness.complete_from_ms(),
            ranges,
            has_edits,
            latest,
            quiet: quiet.0,
            quiet_ms: quiet.1,
            is_awaited,
            outline,
        })
    }
}

/// Whether an entry is a blank edit whose original is gone, as after the erasure of a user who has
/// edited their own message. If the original cannot be read, it counts as present.
fn is_orphan(views: &[View], entry: &Entry<'_>) -> bool {
    let edit = archived_of(entry);
    let Some(original) = edit.edits().filter(|_| entry.sender.is_empty()) else {
        return false;
    };
    let span = Span {
        above: original.0.saturating_sub(1),
        upto: original.0,
    };
    let is_present = |it: &Found<'_>| ControlFlow::Break(it.entry().is_some());
    edit.decode(PartitionId(0), original)
        .is_ok_and(|it| it.message.is_blank())
        && newest_first(
            views,
            entry.topic,
            span,
            &mut Bookmarks::default(),
            is_present,
        )
        .is_ok_and(|it| it != Some(true))
}

/// Whether a window has the message of a topic at a position. Only a window with a period needs its time, and so its entry.
fn may_read(
    views: &[View],
    windows: &[HistoryWindow],
    topic: &[u8],
    position: Position,
) -> Result<bool, magpie_history::Error> {
    let mut covering = windows.iter().filter(|it| position > it.above).peekable();
    if covering.peek().is_none() || covering.clone().any(HistoryWindow::has_all_times) {
        return Ok(covering.next().is_some());
    }
    let span = Span {
        above: position.0 - 1,
        upto: position.0,
    };
    let time_ms = newest_first(views, topic, span, &mut Bookmarks::default(), |it| {
        ControlFlow::Break(it.time_ms)
    })?;
    Ok(time_ms.is_some_and(|time_ms| covering.any(|it| it.contains(position, time_ms))))
}

/// The cursor from which a page continues with `found`.
fn before(found: &Found<'_>, is_newest_first: bool) -> proto::HistoryCursor {
    let position = found
        .position
        .saturating_add_signed(if is_newest_first { 1 } else { -1 });
    proto::HistoryCursor {
        position,
        ..cursor_at(found)
    }
}

/// The range of topics in which a filter's matches are.
pub(crate) fn topics_of(filter: &TopicFilter) -> Topics<'_> {
    let text = filter.filter();
    match text.split_once(['+', '#']) {
        None => Topics::Exact(text.as_bytes()),
        // `sport/#` also matches `sport`.
        Some((parent, "")) if text.ends_with('#') => {
            Topics::Prefix(parent.strip_suffix('/').unwrap_or(parent).as_bytes())
        }
        Some((prefix, _)) => Topics::Prefix(prefix.as_bytes()),
    }
}
