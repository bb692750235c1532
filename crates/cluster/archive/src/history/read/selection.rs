//! What a read of history selects and returns, and their forms between nodes.

use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_history::{Entry, entries};
use magpie_state::{LogMessage, PartitionId, Position};

use crate::history::completeness::HistoryRange;
use crate::history::kinds::MessageKinds;
use crate::history::window::HistoryWindow;
use crate::proto;
use crate::replica::archived_of;

/// Selects messages from the history of one partition.
#[derive(Debug, Clone)]
pub struct HistorySelection {
    /// Their topics.
    pub filter: TopicFilter,
    /// They are above this position.
    pub above: Position,
    /// They are at or below this position.
    pub upto: Position,
    /// They were published at or after this time, in Unix milliseconds.
    pub from_ms: u64,
    /// They were published before this time.
    pub until_ms: u64,
    /// The newest first, which needs a filter without wildcards. Otherwise by topic, and the oldest of a topic first.
    pub is_newest_first: bool,
    /// The [`next`](HistoryPage::next) of the previous page.
    pub after: Option<(TopicName, Position)>,
    /// The most messages, up to [`HISTORY_LIMIT_MAX`](super::HISTORY_LIMIT_MAX).
    pub limit: u32,
    /// Counts the messages, and returns none.
    pub only_count: bool,
    /// The reader's permission: each message is in one of these windows, and so is the original of each edit.
    pub windows: Vec<HistoryWindow>,
    /// If not empty, only the rules with these ids count, and the page has their [`ranges`](HistoryPage::ranges).
    pub rules: Vec<u64>,
    /// For a chat list: leaves out quiet and QoS 0 messages, and ends after a few that are left out.
    pub is_for_chats: bool,
    /// For a delete or an erasure: includes the messages that have expired only by a held jump of
    /// the clocks, because its correction would bring them back.
    pub is_for_erasure: bool,
    /// Leaves out the messages of this user.
    pub except_sender: Option<Text>,
    /// Only the edits of the message at this position, or that scheduled message after its publication.
    pub edits_of: Option<Position>,
    /// Also counts the [`mentions`](HistoryPage::mentions) of this user.
    pub mentions_of: Option<Text>,
    /// The replica may leave out messages that are neither quiet, nor edits or deletes.
    pub skips_ordinary: bool,
    /// Returns a page that [`is_awaited`](HistoryPage::is_awaited) even if it has no message. Otherwise that is an error.
    pub accepts_awaited: bool,
    /// Only the messages of this user.
    pub only_sender: Option<Text>,
    /// Only the messages of these kinds.
    pub kinds: MessageKinds,
    /// Returns an [`outline`](HistoryPage::outline), and no messages. It has a `next` whenever it is full, and ends after a few that are left out.
    pub wants_outline: bool,
    /// Only finds a [`quiet`](HistoryPage::quiet) message, also one that is erased but still on disk.
    pub only_quiet: bool,
    /// Also finds out whether the message at `upto` [is erased](HistoryPage::is_erased).
    pub wants_erased: bool,
}

/// A selected message without its content. With 0 `bytes`, it is the entry at which a search has stopped.
pub type HistoryOutline = proto::HistoryOutline;

/// The result of one selection.
#[derive(Debug, Default)]
pub struct HistoryPage {
    /// The messages. A page may be short, or even empty, although more follow.
    pub messages: Vec<LogMessage>,
    /// The number of messages that were returned or counted.
    pub count: u32,
    /// How many of those mention the selection's [user](HistorySelection::mentions_of).
    pub mentions: u32,
    /// Where the page ended; `None` if no selected message follows.
    pub next: Option<(TopicName, Position)>,
    /// The page considered the log up to this position.
    pub upto: Position,
    /// Messages may be missing if they are at or below this position and were published before this time: they were dropped, or are older
    /// than the rules. `None` if no rule covers any of the topics.
    pub floor: Option<(Position, u64)>,
    /// Messages that belong on this page may be lost, although they are above the floor: by a restore, because no replica had an intact
    /// copy, or because a node has dropped QoS 0 messages. With a wildcard, this holds for every page of a selection.
    pub crosses_gap: bool,
    /// No message from this time on is missing, neither below the floor nor in a gap. In Unix milliseconds.
    pub complete_from_ms: u64,
    /// For those of the selection's [`rules`](HistorySelection::rules) that are in force.
    pub ranges: Vec<HistoryRange>,
    /// Whether a selection for a chat list has left out an edit.
    pub has_edits: bool,
    /// The position and the time of the last quiet message, edit or delete that it has left out.
    pub quiet: Option<(Position, u64)>,
    /// The position of the newest message of any kind that it has passed.
    pub latest: Option<Position>,
    /// The page has ended at history that is still to be restored from a backup.
    pub is_awaited: bool,
    /// A pending erasure hides the message that the selection [asks about](HistorySelection::wants_erased).
    pub is_erased: bool,
    /// In place of `messages`, [on request](HistorySelection::wants_outline).
    pub outline: Vec<HistoryOutline>,
}

impl HistorySelection {
    /// The oldest `limit` messages of a filter.
    pub fn new(filter: TopicFilter, limit: u32) -> Self {
        Self {
            filter,
            above: Position::START,
            upto: Position(u64::MAX),
            from_ms: 0,
            until_ms: u64::MAX,
            is_newest_first: false,
            after: None,
            limit,
            only_count: false,
            windows: vec![HistoryWindow::ALL],
            rules: Vec::new(),
            is_for_chats: false,
            is_for_erasure: false,
            except_sender: None,
            edits_of: None,
            mentions_of: None,
            skips_ordinary: false,
            accepts_awaited: false,
            only_sender: None,
            kinds: MessageKinds::default(),
            wants_outline: false,
            only_quiet: false,
            wants_erased: false,
        }
    }

    /// The oldest `limit` messages of a topic, [for an erasure](Self::is_for_erasure).
    pub fn for_erasure(topic: &TopicName, limit: u32) -> Self {
        Self {
            is_for_erasure: true,
            ..Self::new(topic.clone().into(), limit)
        }
    }

    pub(super) fn encode(&self) -> proto::HistorySelection {
        proto::HistorySelection {
            filter: self.filter.filter().to_owned(),
            above: self.above.0,
            upto: self.upto.0,
            from_ms: self.from_ms,
            until_ms: self.until_ms,
            is_newest_first: self.is_newest_first,
            after: self
                .after
                .as_ref()
                .map(|(topic, position)| proto::HistoryCursor {
                    topic: topic.as_str().to_owned().into(),
                    position: position.0,
                }),
            limit: self.limit,
            only_count: self.only_count,
            windows: self.windows.iter().map(HistoryWindow::encode).collect(),
            rules: self.rules.clone(),
            is_for_chats: self.is_for_chats,
            is_for_erasure: self.is_for_erasure,
            except_sender: self.except_sender.as_deref().map(str::to_owned),
            only_sender: self.only_sender.as_deref().map(str::to_owned),
            edits_of: self.edits_of.map(|it| it.0),
            mentions_of: self.mentions_of.as_deref().map(str::to_owned),
            skips_ordinary: self.skips_ordinary,
            wants_outline: self.wants_outline,
            only_quiet: self.only_quiet,
            wants_erased: self.wants_erased,
            without_superseded: self.kinds.without_superseded,
            without_quiet: self.kinds.without_quiet,
            property_name: self.kinds.property.as_ref().map(|it| it.0.clone()),
            property_value: self.kinds.property.as_ref().map(|it| it.1.clone()),
        }
    }
}

pub(super) fn decode(
    partition: PartitionId,
    page: proto::HistoryPage,
    upto: Position,
) -> Option<HistoryPage> {
    let message = |entry: &Entry<'_>| {
        archived_of(entry)
            .decode(partition, Position(entry.position))
            .ok()
    };
    let next = match page.next {
        Some(next) => Some((
            TopicName::try_from(std::str::from_utf8(&next.topic).ok()?).ok()?,
            Position(next.position),
        )),
        None => None,
    };
    Some(HistoryPage {
        messages: entries(&page.entries)
            .ok()?
            .iter()
            .map(message)
            .collect::<Option<_>>()?,
        count: page.count,
        mentions: page.mentions,
        next,
        upto,
        floor: page.floor.map(|floor| (Position(floor), page.floor_ms)),
        crosses_gap: page.crosses_gap,
        has_edits: page.has_edits,
        quiet: (page.quiet > 0).then_some((Position(page.quiet), page.quiet_ms)),
        latest: (page.latest > 0).then_some(Position(page.latest)),
        is_awaited: page.is_awaited,
        is_erased: page.is_erased,
        ranges: page.ranges.iter().map(HistoryRange::decode).collect(),
        complete_from_ms: page.complete_from_ms,
        outline: page.outline,
    })
}
