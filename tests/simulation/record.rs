//! What clients and backends did and saw. The workload writes it, and the checker reads nothing else.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::os;

/// A moment. All observers share one thread, so of two moments one is always the earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct At {
    pub(crate) time: Duration,
    number: u64,
}

impl At {
    pub(crate) const NEVER: Self = Self {
        time: Duration::MAX,
        number: 0,
    };

    pub(crate) fn now() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let (time, number) = (os::now(), NEXT.fetch_add(1, Ordering::Relaxed));
        Self { time, number }
    }
}

/// A request. It takes effect between these moments; without an answer, at any later time or never.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) sent: At,
    pub(crate) answered: At,
}

impl Span {
    pub(crate) fn begin() -> Self {
        let (sent, answered) = (At::now(), At::NEVER);
        Self { sent, answered }
    }

    pub(crate) fn is_answered(self) -> bool {
        self.answered != At::NEVER
    }

    pub(crate) fn precedes(self, other: Self) -> bool {
        self.answered < other.sent
    }
}

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) messages: Vec<Message>,
    pub(crate) sessions: Vec<Session>,
    pub(crate) connections: Vec<Connection>,
    pub(crate) erasures: Vec<(String, Span)>,
    pub(crate) reads: Vec<HistoryRead>,
    /// The messages that the sink's receiver has accepted, in order.
    pub(crate) sunk: Vec<MessageId>,
    pub(crate) faults: Vec<Span>,
    /// Violations that an observer has recognized by itself.
    pub(crate) violations: Vec<Violation>,
}

/// An index into [`Record::messages`], which is also the message's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId(pub(crate) usize);

impl MessageId {
    const MARK: &str = "<message ";

    pub(crate) fn parse(payload: &[u8]) -> Option<Self> {
        let text = str::from_utf8(payload).ok()?.strip_prefix(Self::MARK)?;
        text.strip_suffix('>')?.parse().ok().map(Self)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}>", Self::MARK, self.0)
    }
}

pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// The device; `None` for a backend and for a will.
    pub(crate) publisher: Option<usize>,
    /// From the first attempt to the successful acknowledgement.
    pub(crate) span: Span,
    /// How often it was sent.
    pub(crate) attempts: usize,
    /// How often it may be stored: once per attempt, unless the broker must recognize the retry or has refused it.
    pub(crate) copies_max: usize,
}

/// A session as its device knows it: it begins with a CONNACK without Session Present.
pub(crate) struct Session {
    pub(crate) device: usize,
    pub(crate) subscriptions: Vec<Subscription>,
    /// Without repeats that the device recognizes by their QoS 2 packet id.
    pub(crate) deliveries: Vec<Delivery>,
    pub(crate) has_ended: bool,
}

pub(crate) struct Subscription {
    /// Without the prefix of a replay or a shared subscription.
    pub(crate) filter: String,
    pub(crate) kind: Kind,
    pub(crate) qos: u8,
    pub(crate) span: Span,
    /// The first later SUBSCRIBE or UNSUBSCRIBE of this filter.
    pub(crate) changed: At,
    /// The first later UNSUBSCRIBE of this filter, and the first later UNSUBACK.
    pub(crate) unsubscribed: Span,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Plain,
    Replay,
    Shared,
}

pub(crate) struct Delivery {
    pub(crate) message: MessageId,
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) at: At,
    /// An index into [`Record::connections`].
    pub(crate) connection: usize,
}

pub(crate) struct Connection {
    pub(crate) device: usize,
    pub(crate) clean_start: bool,
    /// From CONNECT to a successful CONNACK.
    pub(crate) span: Span,
    pub(crate) session_present: bool,
    pub(crate) will: Option<MessageId>,
    pub(crate) ended: At,
    pub(crate) sent_disconnect: bool,
}

/// All pages of a topic's history.
pub(crate) struct HistoryRead {
    pub(crate) topic: String,
    pub(crate) span: Span,
    /// Oldest first.
    pub(crate) messages: Vec<MessageId>,
    pub(crate) has_gap: bool,
}

#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Violation {
    /// Names the guarantee. A shrunk plan must violate the same one.
    pub(crate) guarantee: String,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn new(guarantee: &str, detail: impl fmt::Display) -> Self {
        let (guarantee, detail) = (guarantee.to_owned(), detail.to_string());
        Self { guarantee, detail }
    }
}

impl Record {
    /// Adds a message whose first attempt is about to be sent.
    pub(crate) fn add_message(
        &mut self,
        topic: &str,
        qos: u8,
        retain: bool,
        publisher: Option<usize>,
    ) -> MessageId {
        self.messages.push(Message {
            topic: topic.to_owned(),
            qos,
            retain,
            publisher,
            span: Span::begin(),
            attempts: 1,
            copies_max: 1,
        });
        MessageId(self.messages.len() - 1)
    }

    /// The message with this payload. A payload that nobody has published is a violation.
    pub(crate) fn identify(&mut self, payload: &[u8]) -> Option<MessageId> {
        let id = MessageId::parse(payload).filter(|id| id.0 < self.messages.len());
        if id.is_none() {
            let detail = format_args!("nobody published {}", payload.escape_ascii());
            self.violate("only published messages arrive", detail);
        }
        id
    }

    pub(crate) fn violate(&mut self, guarantee: &str, detail: impl fmt::Display) {
        self.violations.push(Violation::new(guarantee, detail));
    }
}
