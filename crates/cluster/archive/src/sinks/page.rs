//! Reads the messages that follow a sink's cursor, from its backlog or from history.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use magpie_codec::{IdScheme, MessageId, TopicName};
use magpie_failpoint::Size;
use magpie_history::{Entry, Error, Selection, Span, Topics, View, scan};
use magpie_sink::{BATCH_BYTES, Event, Shaped};
use magpie_state::partition::{PartitionState, SinkCursor, SinkOmissions, SinkWindow};
use magpie_state::{HistoryRule, PartitionId, Position, SinkStart};

use super::dead_letter;
use super::outlet::Outlet;
use crate::history::read::topics_of;
use crate::replica::{Archive, archived_of};

/// A page has up to this many messages, rounded up to whole batches, and about [`BATCH_BYTES`].
const PAGE_MESSAGES: Size<usize> = Size::new(2000, "sink page", 2);
/// A page ends after this many entries, even if it has skipped them all.
const VISITS_MAX: Size<u32> = Size::new(200_000, "sink page", 5);
/// It also ends when its condition has examined this much.
const EVALUATED_BYTES_MAX: usize = 8 * BATCH_BYTES;

/// Consecutive messages of one window.
pub(super) struct Page {
    events: Vec<Event>,
    /// The cursor behind the page.
    pub(super) end: SinkCursor,
    /// Whether the cursor must be committed even without events, because the page has left out messages or was a part of history.
    pub(super) has_skipped: bool,
    /// The messages that it has left out.
    pub(super) omitted: SinkOmissions,
    /// Why the condition or the template has failed on the last event, which is then not sent.
    failure: Option<String>,
    /// For each event, its position and the messages that were left out before it.
    positions: Vec<(Position, SinkOmissions)>,
    /// The log index before the window, and its last one.
    window: (u64, u64),
}

/// The arguments of one read. The caller has archived the log.
pub(super) struct PageReader {
    pub(super) archive: Arc<Archive>,
    pub(super) outlet: Arc<Outlet>,
    pub(super) partition: PartitionId,
    pub(super) scheme: IdScheme,
    pub(super) cursor: SinkCursor,
    /// The end of the previous page's window. A window does not grow between retries, so that each retry sends the same messages.
    pub(super) window_end: u64,
    pub(super) batch_max: usize,
}

impl Page {
    /// The cursor behind one of the events.
    pub(super) fn cursor_after(&self, event: usize) -> SinkCursor {
        self.cursor_at(
            self.events[event].message.topic.clone(),
            self.positions[event].0,
        )
    }

    /// The messages that it has left out before one of the events.
    pub(super) fn omitted_before(&self, event: usize) -> SinkOmissions {
        self.positions[event].1
    }

    /// The number of events that can be sent.
    pub(super) const fn sendable(&self) -> usize {
        self.events.len() - self.failure.is_some() as usize
    }

    /// Why an event cannot be sent.
    pub(super) fn failure_of(&self, event: usize) -> Option<&str> {
        self.failure.as_deref().filter(|_| event == self.sendable())
    }

    pub(super) const fn len(&self) -> usize {
        self.events.len()
    }

    /// The last log index of its window.
    pub(super) const fn window_end(&self) -> u64 {
        self.window.1
    }

    /// Some events; `None` if one of them was erased after the page was read.
    pub(super) fn events(&self, archive: &Archive, range: Range<usize>) -> Option<&[Event]> {
        let erasures = archive.group.with_state(|state| state.erasures().clone());
        let is_erased = |at: usize| {
            let message = &*self.events[at].message;
            let reason = erasures.reason_of_message(message, self.positions[at].0);
            reason.is_some_and(|it| it.remains(message).as_ref() != Some(message))
        };
        (erasures.is_empty() || !range.clone().any(is_erased)).then(|| &self.events[range])
    }

    /// The cursor behind an entry of the files.
    fn cursor_behind(&self, topic: &[u8], position: u64) -> Result<SinkCursor, Error> {
        let topic = std::str::from_utf8(topic).ok();
        let topic = topic.and_then(|it| TopicName::try_from(it).ok());
        Ok(self.cursor_at(topic.ok_or(Error::Malformed)?, Position(position)))
    }

    const fn cursor_at(&self, topic: TopicName, position: Position) -> SinkCursor {
        let (done, upto) = self.window;
        let window = Some(SinkWindow {
            upto,
            topic,
            position,
        });
        SinkCursor { done, window }
    }
}

impl PageReader {
    pub(super) fn read(&self) -> Result<Page, Error> {
        let Self {
            archive,
            outlet,
            cursor,
            ..
        } = self;
        let found = archive.group.with_state(|state| {
            let progress = state.sinks().get(outlet.sink.id)?;
            Some((progress.start, archive.store.series(progress.series_id())))
        });
        let (start, series) = found.ok_or(Error::Closed)?;
        if let (true, SinkStart::History { from_ms }) = (cursor.done < start, outlet.sink.start) {
            return self.read_history(start, from_ms);
        }
        let view = series.view();
        let upto = match &cursor.window {
            Some(window) => window.upto,
            None if self.window_end > cursor.done => self.window_end,
            None => window_end(&view, cursor.done),
        };
        self.scan(&[view], upto, Selection::of(Span::ALL), None)
    }

    /// All of history is one window, because merged runs may be large, and a part of one costs as much to read as the whole.
    fn read_history(&self, start: u64, from_ms: u64) -> Result<Page, Error> {
        let filters = &self.outlet.filters;
        let now = self.outlet.clock.later();
        let mut rules = self.archive.rules();
        rules.retain(|it| filters.iter().any(|filter| it.rule.filter.overlaps(filter)));
        let views: Vec<View> = rules.iter().map(|it| it.series.view()).collect();
        let is_wanted = |entry: &Entry<'_>| {
            let topic = std::str::from_utf8(entry.topic).unwrap_or_default();
            (self.outlet.sink.stores_qos0 || !archived_of(entry).is_qos0())
                && filters.iter().any(|it| it.matches_text(topic))
                && rules.iter().any(|it| it.keeps(entry, topic, now))
        };
        let selection = Selection {
            topics: match &filters[..] {
                [filter] => topics_of(filter),
                _ => Topics::Prefix(&[]),
            },
            from_ms,
            ..Selection::of(Span::ALL)
        };
        let mut page = self.scan(&views, start, selection, Some(&is_wanted))?;
        page.has_skipped = true;
        Ok(page)
    }

    /// Reads the window that ends at the log index `upto`. History has `is_wanted`, because it also
    /// has other messages; those that have expired there were never in the sink's backlog.
    fn scan(
        &self,
        views: &[View],
        upto: u64,
        selection: Selection<'_>,
        is_wanted: Option<&dyn Fn(&Entry<'_>) -> bool>,
    ) -> Result<Page, Error> {
        let SinkCursor { done, window } = &self.cursor;
        let selection = Selection {
            span: Span {
                above: Position::end_of(*done).0,
                upto: Position::end_of(upto).0,
            },
            after: window
                .as_ref()
                .map(|it| (it.topic.as_str().as_bytes(), it.position.0)),
            ..selection
        };
        let mut page = Page {
            events: Vec::new(),
            end: SinkCursor::after(upto),
            has_skipped: false,
            omitted: SinkOmissions::default(),
            failure: None,
            positions: Vec::new(),
            window: (*done, upto),
        };
        let events_max = PAGE_MESSAGES.get().next_multiple_of(self.batch_max);
        let now = self.outlet.clock.later();
        let shape = self
            .outlet
            .sender
            .as_ref()
            .map_err(|_| Error::Closed)?
            .shape();
        let mut bytes = 0;
        let mut evaluated = 0;
        let mut visits = 0;
        let mut last_topic = Vec::new();
        let mut last_position = 0;
        let end = scan(views, selection, |found| {
            let entry = found.entry();
            let is_gone = entry.is_none_or(|it| now.has_passed(archived_of(&it).expires_ms()));
            let due = entry.filter(|it| !is_gone && is_wanted.is_none_or(|f| f(it)));
            let event = due
                .map(|it| event_of(&self.archive, self.partition, self.scheme, &it))
                .transpose();
            let Ok(mut event) = event else {
                return ControlFlow::Break(Err(Error::Malformed));
            };
            event.take_if(|it| dead_letter::is_from(&self.outlet.sink, &it.message));
            evaluated += event.as_ref().map_or(0, |it| it.message.bytes());
            let shaped = event.map(|it| (shape.apply(&it), it));
            page.has_skipped |= matches!(shaped, None | Some((Shaped::Filtered, _)));
            match shaped {
                None => page.omitted.expired += u64::from(is_gone && is_wanted.is_none()),
                Some((Shaped::Filtered, _)) => page.omitted.filtered += 1,
                Some((mut shaped, mut event)) => {
                    if let Shaped::Sent(line) = &mut shaped {
                        event.line = line.take();
                    }
                    bytes += event.message.bytes() + event.line.as_ref().map_or(0, String::len);
                    // While the receiver is down, the cursor still passes the messages that expire,
                    // and counts them before they leave the disk.
                    let is_full = if page.events.is_empty() {
                        page.omitted.expired > 0
                    } else {
                        bytes > BATCH_BYTES
                    };
                    if is_full {
                        return ControlFlow::Break(page.cursor_behind(&last_topic, last_position));
                    }
                    page.events.push(event);
                    page.positions
                        .push((Position(found.position), page.omitted));
                    if let Shaped::Failed(why) = shaped {
                        page.failure = Some(why);
                    }
                }
            }
            visits += 1;
            found.topic.clone_into(&mut last_topic);
            last_position = found.position;
            let has_read_enough = visits >= VISITS_MAX.get() || evaluated > EVALUATED_BYTES_MAX;
            if page.failure.is_none() && page.len() < events_max && !has_read_enough {
                return ControlFlow::Continue(());
            }
            ControlFlow::Break(page.cursor_behind(&last_topic, last_position))
        })?;
        if let Some(end) = end {
            page.end = end?;
        }
        Ok(page)
    }
}

/// Decodes an entry of a partition's files.
pub(super) fn event_of(
    archive: &Archive,
    partition: PartitionId,
    scheme: IdScheme,
    entry: &Entry<'_>,
) -> Result<Event, Error> {
    let decoded = archived_of(entry).decode(partition, Position(entry.position));
    let mut decoded = decoded.map_err(|_| Error::Malformed)?;
    let has_edits = |state: &PartitionState| {
        let rules = state.history().rules().map(|it| it.0);
        HistoryRule::edit_window_s(rules, &decoded.message.topic).is_some()
    };
    if decoded.message.has_unverified_amendment()
        && (decoded.message.claims_id_of(scheme) || archive.group.with_state(has_edits))
    {
        decoded.message = decoded.message.without_amendment().into();
    }
    Ok(Event {
        id: MessageId::new(partition.0, entry.position, scheme),
        published_ms: decoded.published_ms,
        qos: decoded.qos,
        retain: decoded.retain,
        client_id: Some(decoded.publisher.0).filter(|it| !it.is_empty()),
        message: decoded.message,
        line: None,
    })
}

/// The last log index of the window that begins behind `done`: the end of the next run with messages, so that its file can be deleted, or
/// else the end of the backlog.
fn window_end(view: &View, done: u64) -> u64 {
    let ends = view
        .runs()
        .filter(|run| run.messages > 0)
        .map(|run| run.span.upto);
    let mut ends = ends
        .chain([view.span().upto])
        .map(|end| Position(end).index());
    ends.find(|end| *end > done).unwrap_or(done)
}
