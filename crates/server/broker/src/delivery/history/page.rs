//! One page of a topic's history: backwards from the newest message or an id, or forwards from an id or a time.

use std::collections::BTreeMap;

use magpie_cluster::{HistoryPage, HistorySelection, HistoryWindow, MessageKinds};
use magpie_codec::{ERASED_PROPERTY, Message, TopicName};
use magpie_state::{PartitionId, Position};
use serde::{Deserialize, Serialize};

use super::{Failure, PageMessage, Reader, count_request, parse_time_ms};

/// The messages of a page unless the request has a limit.
pub const LIMIT_DEFAULT: u32 = 50;
/// The most messages of a page. A higher limit is lowered to this.
pub const LIMIT_MAX: u32 = 1000;

/// The parameters of a page, as the caller gave them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PageQuery {
    /// The most messages.
    pub limit: Option<u32>,
    /// Only messages older than this id.
    pub before: Option<String>,
    /// Only messages newer than this id, oldest first.
    pub after: Option<String>,
    /// Only messages published at or after this [time](parse_time_ms), oldest first.
    pub from: Option<String>,
    /// Only the edits, deletes and quiet messages that may affect a message up to this id.
    pub amends_upto: Option<String>,
    /// Only messages of these kinds.
    pub kinds: MessageKinds,
}

/// A page of a topic's history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The messages. There may be fewer than the limit, or none, although more follow.
    pub messages: Vec<PageMessage>,
    /// The `before` of the next page, or its `after` when reading forwards; `None` on the last page.
    pub next: Option<String>,
    /// History is complete from this time on, in Unix milliseconds.
    pub complete_from_ms: u64,
    /// Messages may be missing: the starting point is older than what is kept, or the page crosses a range that was lost.
    pub gap: bool,
    /// An id from which a reader that has this page, and all before it, can resume the topic. `None` unless the page reaches the newest message.
    #[serde(default)]
    pub upto: Option<String>,
    /// Whether the newest message is the last one, so that a shortened page has no `upto`.
    #[serde(skip)]
    pub(super) is_forward: bool,
}

impl Reader {
    /// Reads a page for the HTTP API, which may read everything. It includes every message that was acknowledged before the call.
    ///
    /// # Errors
    /// The query is invalid, no rule covers the topic, or its partition is unavailable.
    pub async fn page(&self, topic: &TopicName, query: &PageQuery) -> Result<Page, Failure> {
        let page = self
            .page_within(topic, query, vec![HistoryWindow::ALL])
            .await;
        count_request("http", &page);
        page
    }

    /// Reads the message with this id for the HTTP API; `None` if the topic's history does not have it.
    ///
    /// # Errors
    /// As [`page`](Self::page).
    pub async fn message(
        &self,
        topic: &TopicName,
        id: &str,
    ) -> Result<Option<PageMessage>, Failure> {
        let found = async {
            let partition = self.cluster.partition_of(topic);
            let page = self
                .stored(topic, self.position(id, partition, "id")?, false)
                .await?;
            page.floor.ok_or_else(Failure::no_history)?;
            Ok(page
                .messages
                .first()
                .map(|it| PageMessage::new(id.to_owned(), it)))
        };
        let found = found.await;
        count_request("http", &found);
        found
    }

    /// A page with the message at a position, if the topic's history has it.
    pub(crate) async fn stored(
        &self,
        topic: &TopicName,
        position: Position,
        is_for_erasure: bool,
    ) -> Result<HistoryPage, Failure> {
        let selection = HistorySelection {
            is_for_erasure,
            above: Position(position.0.saturating_sub(1)),
            upto: position,
            ..self.select(topic, vec![HistoryWindow::ALL], 1)?
        };
        let mut pages = self
            .read(self.cluster.partition_of(topic), &[selection])
            .await?;
        Ok(pages.pop().unwrap_or_default())
    }

    pub(super) async fn page_within(
        &self,
        topic: &TopicName,
        query: &PageQuery,
        windows: Vec<HistoryWindow>,
    ) -> Result<Page, Failure> {
        let partition = self.cluster.partition_of(topic);
        let permitted = HistoryWindow::around(&windows);
        let limit = query.limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX);
        let mut selection = self.select(topic, windows, limit)?;
        if let Some(id) = &query.before {
            selection.upto = Position(self.position(id, partition, "before")?.0.saturating_sub(1));
        }
        if let Some(id) = &query.after {
            selection.above = self.position(id, partition, "after")?;
        }
        if let Some(time) = &query.from {
            let error =
                "not a time: use Unix milliseconds or RFC 3339, such as 2027-01-31T12:00:00Z";
            selection.from_ms =
                parse_time_ms(time).ok_or_else(|| Failure::invalid("from", error))?;
        }
        let amended = query
            .amends_upto
            .as_ref()
            .map(|id| self.position(id, partition, "amends_upto"))
            .transpose()?;
        selection.skips_ordinary = amended.is_some();
        selection.kinds = query.kinds.clone();
        selection.is_newest_first = query.after.is_none() && query.from.is_none();
        // A replica that reads forwards meets an edit before its successor.
        selection.kinds.without_superseded &= selection.is_newest_first;
        if query.before.is_none() {
            let filters = [selection.filter.clone()];
            self.cluster.qos0.settle_history(filters).await;
        }
        let pages = self.read(partition, std::slice::from_ref(&selection)).await;
        let mut page = pages?.pop().unwrap_or_default();
        if query.kinds.without_superseded && !selection.is_newest_first {
            let edits = page
                .messages
                .iter()
                .filter_map(|it| Some((it.message.edits()?, it.position)));
            let newest: BTreeMap<_, _> = edits.collect();
            page.messages.retain(|it| {
                it.message
                    .edits()
                    .is_none_or(|of| newest[&of] == it.position)
            });
        }
        let (floor, floor_ms) = page.floor.ok_or_else(Failure::no_history)?;
        let begins_below = match selection.is_newest_first {
            true => selection.upto < floor,
            // The client does not miss messages that it may not read.
            false => {
                selection.above.max(permitted.above) < floor
                    && selection.from_ms.max(permitted.from_ms) < floor_ms
            }
        };
        let reaches_end =
            query.before.is_none() && (selection.is_newest_first || page.next.is_none());
        let messages = page
            .messages
            .iter()
            .filter(|it| amended.is_none_or(|upto| self.amends(&it.message, partition, upto)))
            .map(|it| PageMessage::new(self.id(partition, it.position), it));
        Ok(Page {
            messages: messages.collect(),
            next: page.next.map(|(_, position)| self.id(partition, position)),
            complete_from_ms: page.complete_from_ms,
            gap: begins_below || page.crosses_gap,
            upto: reaches_end.then(|| self.id(partition, page.upto)),
            is_forward: !selection.is_newest_first,
        })
    }

    /// Apps name the targets of their quiet messages in properties of their own, so any counts.
    fn amends(&self, message: &Message, partition: PartitionId, upto: Position) -> bool {
        let Some(properties) = &message.properties else {
            return false;
        };
        let is_target = |text: &str| {
            let id = text.parse().ok();
            let place = id.and_then(|id| self.cluster.position_of(id, Some(partition)).ok());
            place.is_some_and(|(_, position)| position <= upto)
        };
        let mut pairs = properties.user_properties.iter();
        (properties.is_quiet() || properties.claimed_amendments().next().is_some())
            && pairs.any(|(name, value)| name.as_str() == ERASED_PROPERTY || is_target(value))
    }
}
