//! Builds the page of one selection from the files of the local replica.
//!
//! A [`Search`] decides which entries the reader may see. A [`Draft`] collects them, together with
//! what a chat list needs to know about the entries that it leaves out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_history::{
    BlockWriter, Bookmarks, Entry, Error, Found, Selection, Span, View, newest_first, scan,
};
use magpie_partitions::{Earlier, Later};
use magpie_state::{PartitionId, Position};

use super::{HISTORY_LIMIT_MAX, HistoryOutline, topics_of};
use crate::history::backwards;
use crate::history::completeness::Completeness;
use crate::history::kinds::MessageKinds;
use crate::history::repair::cursor_at;
use crate::history::window::HistoryWindow;
use crate::proto::{self, HistoryCursor};
use crate::replica::{RuleSeries, archived_of};

/// A selection stops after this many entries, even if it hid or skipped them all.
const VISITS_MAX: Size<u32> = Size::new(200_000, "history page", 5);
/// In a search by sender, kind or amendment, an entry counts as one more visit per so many bytes.
const VISIT_BYTES: usize = 256;
/// A selection for a chat list stops after this many entries beyond its limit, because a list has many selections.
const CHAT_SKIPS_MAX: Size<u32> = Size::new(1000, "history page", 1);

/// The state of one request.
pub(super) struct Reader {
    pub(super) rules: Vec<RuleSeries>,
    /// Holes up to this position await a backup.
    pub(super) awaited: u64,
    /// The pending erasures, if a selection asks about them.
    pub(super) erasures: Option<magpie_state::Erasures>,
    pub(super) upto: u64,
    pub(super) later: Later,
    pub(super) earlier: Earlier,
    pub(super) bytes_left: usize,
    pub(super) bookmarks: Bookmarks,
}

impl Reader {
    pub(super) fn page(
        &mut self,
        wanted: &proto::HistorySelection,
    ) -> Result<proto::HistoryPage, Error> {
        let now = if wanted.is_for_erasure {
            self.earlier.for_erasure()
        } else {
            self.later
        };
        let search = Search::new(wanted, &self.rules, now)?;
        let Some((completeness, ranges)) = search.completeness() else {
            return Ok(proto::HistoryPage::default());
        };
        let mut draft = Draft {
            search: &search,
            bytes_max: self.bytes_left,
            page: proto::HistoryPage {
                ranges,
                ..Default::default()
            },
            block: BlockWriter::default(),
            completeness,
            last: wanted.after.clone(),
            edited: BTreeMap::new(),
            superseded: BTreeSet::new(),
            visits: 0,
            failure: None,
        };
        let span = search.span(self.upto);
        let next = search.visit_all(span, &mut self.bookmarks, |found| draft.visit(found));
        if let Some(error) = draft.failure.take() {
            return Err(error);
        }
        // A rewrite may already have dropped the entry.
        draft.page.is_erased |= self.erasures.as_ref().is_some_and(|it| {
            it.hides_original(wanted.filter.as_bytes(), &[], Position(wanted.upto))
        });
        let expected = Span {
            above: span.above.max(self.awaited),
            ..span
        };
        draft.page.is_awaited = matches!(next, Err(Error::Incomplete))
            && self.awaited > 0
            && search.views.iter().all(|it| it.holes(expected).is_empty());
        let next = if draft.page.is_awaited {
            draft.last.take()
        } else {
            next?
        };
        self.bytes_left = self.bytes_left.saturating_sub(draft.block.bytes().len());
        Ok(draft.finish(next, span.upto))
    }
}

/// A selection, and the series that can have its messages.
struct Search<'a> {
    wanted: &'a proto::HistorySelection,
    filter: TopicFilter,
    now: Later,
    rules: Vec<&'a RuleSeries>,
    /// One view for each of the `rules`.
    views: Vec<View>,
    windows: Vec<HistoryWindow>,
    kinds: MessageKinds,
    /// Whether it may skip most messages because of their kind.
    is_by_kind: bool,
    visits_max: u32,
}

impl<'a> Search<'a> {
    fn new(
        wanted: &'a proto::HistorySelection,
        rules: &'a [RuleSeries],
        now: Later,
    ) -> Result<Self, Error> {
        let filter = TopicFilter::try_from(wanted.filter.as_str()).map_err(|_| Error::Malformed)?;
        if wanted.is_newest_first && !filter.is_exact() {
            return Err(Error::Malformed);
        }
        let mut rules: Vec<_> = rules
            .iter()
            .filter(|it| wanted.rules.is_empty() || wanted.rules.contains(&it.rule.id))
            .filter(|it| it.rule.filter.overlaps(&filter))
            .collect();
        // A search for one message takes the first series that covers its position.
        rules.sort_by_key(|it| it.qos0.is_empty());
        let views: Vec<View> = rules.iter().map(|it| it.series.view()).collect();
        let floor_of = |it: &RuleSeries| Position::end_of(it.extent.floor.index).0;
        if (rules.iter().zip(&views)).any(|(it, view)| view.span().above > floor_of(it)) {
            // History was dropped after the rules were read, so the page would not report it. The
            // caller asks again.
            return Err(Error::Incomplete);
        }
        let kinds = MessageKinds::of(wanted);
        let is_by_kind = wanted.skips_ordinary || kinds.is_filter() || kinds.without_superseded;
        let visits_max = if wanted.is_for_chats || wanted.wants_outline {
            wanted.limit.min(HISTORY_LIMIT_MAX) + CHAT_SKIPS_MAX.get()
        } else if is_by_kind {
            VISITS_MAX.get().min(HISTORY_LIMIT_MAX)
        } else {
            VISITS_MAX.get()
        };
        Ok(Self {
            wanted,
            filter,
            now,
            rules,
            views,
            windows: wanted.windows.iter().map(HistoryWindow::decode).collect(),
            kinds,
            is_by_kind,
            visits_max,
        })
    }

    /// The messages that may be missing, and the ranges of the rules that the selection names.
    /// Returns `None` if no rule covers the topics.
    fn completeness(&self) -> Option<(Completeness, Vec<proto::HistoryRange>)> {
        let now_ms = self.now.ms();
        let of_rules = Vec::from_iter(self.rules.iter().map(|it| {
            let completeness = Completeness::of_rule(&it.rule, &it.extent, now_ms);
            (&it.rule.filter, completeness)
        }));
        let named = self
            .rules
            .iter()
            .zip(&of_rules)
            .take(self.wanted.rules.len());
        let ranges = named.map(|(it, (_, of_rule))| of_rule.range(&it.rule, now_ms));
        Some((
            Completeness::of_filter(&self.filter, &of_rules)?,
            ranges.collect(),
        ))
    }

    /// The positions that remain to be searched, in a log that is read `upto` this one.
    fn span(&self, upto: u64) -> Span {
        let wanted = self.wanted;
        let start = self.windows.iter().map(|it| it.start_in(&self.views)).min();
        let mut span = Span {
            above: start.map_or(u64::MAX, |start| start.max(wanted.above)),
            upto: wanted.upto.min(upto),
        };
        if wanted.is_newest_first
            && let Some(after) = &wanted.after
        {
            span.upto = span.upto.min(after.position.saturating_sub(1));
        }
        span
    }

    fn visit_all(
        &self,
        span: Span,
        bookmarks: &mut Bookmarks,
        visit: impl FnMut(&Found<'_>) -> ControlFlow<HistoryCursor>,
    ) -> Result<Option<HistoryCursor>, Error> {
        let wanted = self.wanted;
        if wanted.is_newest_first {
            let topic = self.filter.filter().as_bytes();
            return backwards::read(&self.rules, &self.views, topic, span, bookmarks, visit);
        }
        let selection = Selection {
            topics: topics_of(&self.filter),
            span,
            from_ms: wanted.from_ms,
            after: wanted.after.as_ref().map(|it| (&it.topic[..], it.position)),
            runs_with_sender: wanted.only_sender.as_deref().map(str::as_bytes),
        };
        scan(&self.views, selection, visit)
    }

    /// Whether the time, the position and the topic of an entry are selected.
    fn selects(&self, found: &Found<'_>, topic: &str) -> bool {
        let position = Position(found.position);
        (self.wanted.from_ms..self.wanted.until_ms).contains(&found.time_ms)
            && self
                .windows
                .iter()
                .any(|it| it.contains(position, found.time_ms))
            && self.filter.matches_text(topic)
    }

    /// Whether the sender is selected, and the reader may see the original of an edit.
    fn reveals(&self, entry: &Entry<'_>) -> Result<bool, Error> {
        let only_sender = self.wanted.only_sender.as_deref();
        let is_of_another = only_sender.is_some_and(|user| user.as_bytes() != entry.sender);
        if is_of_another || is_orphan(&self.views, entry) {
            return Ok(false);
        }
        match archived_of(entry).edits() {
            Some(original) => may_read(&self.views, &self.windows, entry.topic, original),
            None => Ok(true),
        }
    }
}

/// A page that is being filled.
struct Draft<'a> {
    search: &'a Search<'a>,
    bytes_max: usize,
    page: proto::HistoryPage,
    block: BlockWriter,
    completeness: Completeness,
    /// The last message of this page, or else of the previous one.
    last: Option<HistoryCursor>,
    /// Whether the newest edit of each message mentions the user. A count meets it before its
    /// original.
    edited: BTreeMap<u64, Option<bool>>,
    /// The originals of this page's edits, if their older edits are left out.
    superseded: BTreeSet<Position>,
    visits: u32,
    /// The error that has ended the search.
    failure: Option<Error>,
}

impl Draft<'_> {
    /// Handles the next entry. It breaks with the cursor from which the next page continues.
    fn visit(&mut self, found: &Found<'_>) -> ControlFlow<HistoryCursor> {
        let search = self.search;
        if search.wanted.only_quiet {
            let message = archived_of(found.despite_erasure());
            if message.is_quiet() || message.is_qos0() {
                self.page.quiet = found.position;
                self.page.quiet_ms = found.time_ms;
            }
            return ControlFlow::Break(cursor_at(found));
        }
        if search.wanted.wants_erased && found.entry().is_none() {
            let expires_ms = archived_of(found.despite_erasure()).expires_ms();
            self.page.is_erased |= !search.now.has_passed(expires_ms);
        }
        self.visits += 1;
        if search.wanted.only_sender.is_some() || search.is_by_kind {
            self.visits += (found.bytes() / VISIT_BYTES) as u32;
        }
        if let Ok(topic) = std::str::from_utf8(found.topic)
            && search.selects(found, topic)
            && let Some(entry) = found.entry()
        {
            match search.reveals(&entry) {
                Ok(true) => self.consider(found, &entry, topic)?,
                Ok(false) => {}
                Err(error) => {
                    self.failure = Some(error);
                    return ControlFlow::Break(cursor_at(found));
                }
            }
        }
        if self.visits < search.visits_max {
            return ControlFlow::Continue(());
        }
        let outline = &mut self.page.outline;
        if search.wanted.wants_outline
            && outline
                .last()
                .is_none_or(|it| it.position != found.position)
        {
            outline.push(outline_of(found, 0));
        }
        ControlFlow::Break(cursor_at(found))
    }

    /// Adds a message that the reader may see, unless the selection leaves it out.
    fn consider(
        &mut self,
        found: &Found<'_>,
        entry: &Entry<'_>,
        topic: &str,
    ) -> ControlFlow<HistoryCursor> {
        let Search {
            wanted, rules, now, ..
        } = self.search;
        let message = archived_of(entry);
        let is_kept = rules.iter().any(|it| it.keeps(entry, topic, *now));
        let has_expired = now.has_passed(message.expires_ms());
        let except_sender = wanted.except_sender.as_deref();
        let is_own = except_sender.is_some_and(|user| user.as_bytes() == entry.sender);
        let is_left_out = match wanted.edits_of {
            Some(original) => !message.is_version_of(Position(original)),
            None if wanted.skips_ordinary => !message.may_amend(),
            None => wanted.is_for_chats && (message.is_quiet() || message.is_qos0()),
        };

        if let Some(original) = message.edits() {
            self.page.has_edits |= wanted.is_for_chats;
            if !has_expired && let Some(user) = &wanted.mentions_of {
                let by_edit = self.edited.entry(original.0);
                by_edit.or_insert_with(|| message.mentions(user));
            }
        }
        if is_kept && !has_expired && (wanted.is_for_chats || is_left_out) {
            self.page.latest = self.page.latest.max(entry.position);
        }
        if is_kept && is_left_out {
            self.page.quiet = entry.position;
            self.page.quiet_ms = entry.time_ms;
        }

        if is_own || is_left_out || has_expired {
            return ControlFlow::Continue(());
        }
        if is_kept && self.search.kinds.admits_archived(&message) {
            let original = message.edits().filter(|_| wanted.without_superseded);
            if original.is_some_and(|it| !self.superseded.insert(it)) {
                return ControlFlow::Continue(());
            }
            return self.add(found, entry);
        }
        if !is_kept && !message.is_qos0() {
            // The replicated floor lags behind the retention period. It promises nothing about
            // QoS 0 messages, which may expire before the others of their topic.
            self.completeness.floor = self.completeness.floor.max(Position(found.position));
        }
        ControlFlow::Continue(())
    }

    fn add(&mut self, found: &Found<'_>, entry: &Entry<'_>) -> ControlFlow<HistoryCursor> {
        let wanted = self.search.wanted;
        // Only a further message proves that another page follows.
        let is_full = !wanted.only_count && self.block.bytes().len() >= self.bytes_max;
        if self.page.count >= wanted.limit.min(HISTORY_LIMIT_MAX) || is_full {
            let last = self.last.take();
            return ControlFlow::Break(
                last.unwrap_or_else(|| before(found, wanted.is_newest_first)),
            );
        }
        self.page.count += 1;
        if let Some(user) = &wanted.mentions_of {
            let by_edit = self.edited.remove(&entry.position).flatten();
            let is_mentioned = by_edit.or_else(|| archived_of(entry).mentions(user));
            self.page.mentions += u32::from(is_mentioned == Some(true));
        }
        self.last = Some(cursor_at(found));
        if wanted.only_count {
            return ControlFlow::Continue(());
        }
        if wanted.wants_outline {
            self.page.outline.push(outline_of(found, found.bytes()));
        } else {
            self.block.push(entry);
        }
        // These need no proof that older messages follow, which could take a search through all runs.
        if (wanted.is_for_chats || wanted.wants_outline) && self.page.count >= wanted.limit {
            return ControlFlow::Break(cursor_at(found));
        }
        ControlFlow::Continue(())
    }

    /// Completes the page of a search that has covered the positions `upto` this one.
    fn finish(self, mut next: Option<HistoryCursor>, upto: u64) -> proto::HistoryPage {
        let Self {
            search,
            completeness,
            ..
        } = self;
        let wanted = search.wanted;
        debug_assert!(self.page.count <= wanted.limit && self.page.mentions <= self.page.count);
        if search.is_by_kind && wanted.is_newest_first && self.visits >= search.visits_max {
            // The search has passed the oldest message. Another page would report a false gap.
            next.take_if(|it| it.position <= completeness.floor.0);
        }
        let end = match &next {
            Some(next) => Some(next.position),
            None => self.page.is_awaited.then_some(upto),
        };
        // The range that this page answers for. With a wildcard, each topic begins at the start of
        // the selection.
        let mut span = Span {
            above: wanted.above,
            upto,
        };
        if wanted.is_newest_first {
            span.above = end.unwrap_or(span.above);
        } else if search.filter.is_exact() {
            span.above = span
                .above
                .max(wanted.after.as_ref().map_or(0, |it| it.position));
            span.upto = end.unwrap_or(span.upto);
        }
        proto::HistoryPage {
            entries: self.block.finish().into(),
            next,
            floor: Some(completeness.floor.0),
            floor_ms: completeness.floor_ms,
            crosses_gap: completeness.has_gap_in(span, wanted.from_ms, &search.windows),
            complete_from_ms: completeness.complete_from_ms(),
            ..self.page
        }
    }
}

fn outline_of(found: &Found<'_>, bytes: usize) -> HistoryOutline {
    HistoryOutline {
        position: found.position,
        time_ms: found.time_ms,
        bytes: bytes as u32,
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
) -> Result<bool, Error> {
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
fn before(found: &Found<'_>, is_newest_first: bool) -> HistoryCursor {
    let position = found
        .position
        .saturating_add_signed(if is_newest_first { 1 } else { -1 });
    HistoryCursor {
        position,
        ..cursor_at(found)
    }
}
