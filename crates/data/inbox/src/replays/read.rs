//! One step of a connection's replays: the pages of history to read, and the change to store before they are sent.

use std::sync::Arc;

use magpie_codec::{Message, QoS, Text, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_state::{ClientId, LogMessage, Position, Replay, ReplayChange, ReplayCursor};

/// The most messages in a step. A node's death repeats this many at QoS 1.
const MESSAGES_MAX: Size<u32> = Size::new(1000, "replay step", 4);
/// A step ends with the page that reaches this many bytes.
const BYTES_MAX: usize = 256 << 10;
/// A step ends when it has capacity for fewer messages than this.
const MESSAGES_MIN: Size<u32> = Size::new(100, "replay step", 2);

/// Collects the pages of one step. For each part in turn, its driver reads up to [`limit`](Self::limit) messages and calls
/// [`handle_page`](Self::handle_page). A part without a page is read in a later step.
#[derive(Debug)]
pub struct ReplayRead {
    /// The pages that may be read.
    pub parts: Vec<ReplayPart>,
    purpose: Purpose,
    pub(super) parity: bool,
    /// The cursors after the previous step.
    advanced: Vec<(u32, ReplayCursor)>,
    messages: u32,
    bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Step,
    Resumed,
    Probe,
}

/// One page of one replay in one partition.
#[derive(Debug)]
pub struct ReplayPart {
    pub(super) number: u32,
    /// See [`Replay::filter`].
    pub filter: TopicFilter,
    /// See [`Replay::start`].
    pub start: Text,
    /// The page has no earlier messages, in Unix milliseconds.
    pub from_ms: u64,
    /// See [`Replay::rules`].
    pub rules: Vec<u64>,
    /// Where the page begins.
    pub cursor: ReplayCursor,
    /// The page, once it is read.
    pub page: Option<ReplayPage>,
    /// An earlier connection has started the replay.
    pub(super) is_restored: bool,
    /// A node has not confirmed the replay's [`Qos0Cut`](super::Qos0Cut).
    pub(super) is_cut_unconfirmed: bool,
}

/// The result of reading a [`ReplayPart`].
#[derive(Debug, Default)]
pub struct ReplayPage {
    /// By topic, and the oldest of a topic first.
    pub items: Vec<LogMessage>,
    /// Where the page ended, if the round has more messages.
    pub next: Option<(TopicName, Position)>,
    /// The end of the log, at a read index that was taken for this page.
    pub upto: Position,
    /// Notifies the client that messages before this page may be missing; from [`ReplayPart::notice`].
    pub notice: Option<LogMessage>,
    /// Follows the page if the replay ends with it; from [`ReplayPart::live_notice`].
    pub live_notice: Option<LogMessage>,
    /// The messages that history kept during this read, for each of the replay's rules.
    pub kept: Vec<Kept>,
}

/// The messages that one history rule keeps in a partition.
#[derive(Debug, Clone)]
pub struct Kept {
    /// Their topics.
    pub filter: TopicFilter,
    /// They are above this position.
    pub above: Position,
    /// They were published at or after this time, in Unix milliseconds.
    pub from_ms: u64,
    /// They expire at this age.
    pub retention_ms: u64,
    /// The messages above the first position of a pair, and up to the second, may be lost.
    pub gaps: Vec<(Position, Position)>,
}

impl ReplayPage {
    /// The size of its messages.
    pub fn bytes(&self) -> usize {
        self.items.iter().map(|it| it.message.bytes()).sum()
    }
}

impl Kept {
    /// Whether the rule has a message of its topics, and still does at `now_ms`.
    pub(super) fn reaches(&self, position: Position, published_ms: u64, now_ms: u64) -> bool {
        let from_ms = self.from_ms.max(now_ms.saturating_sub(self.retention_ms));
        let is_lost =
            (self.gaps.iter()).any(|(above, upto)| *above < position && position <= *upto);
        position > self.above && published_ms >= from_ms && !is_lost
    }
}

impl ReplayRead {
    pub(super) const fn new(
        purpose: Purpose,
        parity: bool,
        advanced: Vec<(u32, ReplayCursor)>,
        parts: Vec<ReplayPart>,
    ) -> Self {
        Self {
            parts,
            purpose,
            parity,
            advanced,
            messages: 0,
            bytes: 0,
        }
    }

    /// Whether an earlier connection has stored this step. Every part needs a page then.
    pub fn is_resumed(&self) -> bool {
        self.purpose == Purpose::Resumed
    }

    /// Whether this is no step, but only asks for [`ReplayPage::kept`].
    pub fn is_probe(&self) -> bool {
        self.purpose == Purpose::Probe
    }

    /// The most messages to read for a part; `None` if the step is full.
    pub fn limit(&self, at: usize) -> Option<u32> {
        if self.is_resumed() {
            return Some(self.parts[at].cursor.open);
        }
        let left = MESSAGES_MAX.get().saturating_sub(self.messages);
        (left >= MESSAGES_MIN.get() && self.bytes < BYTES_MAX).then_some(left)
    }

    /// Takes the page of a part.
    pub fn handle_page(&mut self, at: usize, page: ReplayPage) {
        let most = MESSAGES_MAX.get();
        let open = self.limit(at).unwrap_or(most);
        self.messages += u32::try_from(page.items.len()).unwrap_or(most);
        self.bytes += page.bytes();
        let part = &mut self.parts[at];
        part.cursor.open = open;
        if part.cursor.upto.is_none() {
            (part.cursor.upto, part.cursor.is_last) = (Some(page.upto), page.next.is_none());
        }
        part.page = Some(page);
    }

    /// The change that a persistent session must commit before the pages are sent.
    pub fn change(&self) -> Option<ReplayChange> {
        let read = self.parts.iter().filter(|it| it.page.is_some());
        let mut cursors = self.advanced.clone();
        cursors.extend(read.map(|it| (it.number, it.cursor.clone())));
        let parity = self.parity;
        (self.purpose == Purpose::Step && !cursors.is_empty())
            .then_some(ReplayChange::Step { parity, cursors })
    }
}

impl ReplayPart {
    /// The page that begins at one of a replay's cursors.
    pub fn of(replay: &Replay, at: usize) -> Self {
        Self {
            number: replay.number,
            filter: replay.filter.clone(),
            start: replay.start.clone(),
            from_ms: replay.from_ms_at(at),
            rules: replay.rules.clone(),
            cursor: replay.cursors[at].clone(),
            page: None,
            is_restored: false,
            is_cut_unconfirmed: false,
        }
    }

    /// Whether the client may get stored QoS 0 messages neither with these `items` nor live. No
    /// session records those that it has sent, so a later connection skips all that an earlier one
    /// may have sent: those of a resumed step, and those that follow the SUBSCRIBE.
    #[must_use]
    pub fn may_lack_qos0(&self, items: &[LogMessage]) -> bool {
        let is_skipped = |it: &LogMessage| {
            it.qos == QoS::AtMostOnce
                && (self.cursor.open > 0 || it.position > self.cursor.terms.live_above)
        };
        self.is_cut_unconfirmed || (self.is_restored && items.iter().any(is_skipped))
    }

    /// Makes a message of the broker deliverable with this part's page.
    pub fn notice(&self, message: Message) -> LogMessage {
        notice_of(self.number, NoticeKind::NotKept, message)
    }

    /// As [`notice`](Self::notice), for the end of the replay.
    pub fn live_notice(&self, message: Message) -> LogMessage {
        notice_of(self.number, NoticeKind::Live, message)
    }
}

/// A step may have one notice of each kind for a replay.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NoticeKind {
    NotKept,
    Narrowed,
    Live,
}

impl NoticeKind {
    /// Whether a replayed message at this position is a notice.
    pub(crate) const fn is_at(position: Position) -> bool {
        position.index() == 0
    }

    /// The position of a replay's notice lies before the first log entry, so it is no other message's.
    pub(crate) fn position(self, number: u32) -> Position {
        let (count, number) = (u64::from(u16::MAX), u64::from(number));
        Position(match self {
            Self::NotKept => 1 + number % count,
            Self::Narrowed => count - number % count,
            Self::Live => 1 + (number + count / 2) % count,
        })
    }
}

pub(super) fn notice_of(number: u32, kind: NoticeKind, message: Message) -> LogMessage {
    LogMessage {
        position: kind.position(number),
        publisher: ClientId(Text::from_static("")),
        qos: QoS::AtLeastOnce,
        retain: false,
        published_ms: 0,
        message: Arc::new(message),
    }
}
