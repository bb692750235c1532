//! A message as history stores it, and the ways to select some.

use crate::Error;

/// One message. Entries are ordered by topic, then by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The Topic Name. It is not empty, and does not begin with a zero byte.
    pub topic: &'a [u8],
    /// The position in the partition's log.
    pub position: u64,
    /// The time of publication, in Unix milliseconds. It comes from the publisher's node, so it does not always rise with the position.
    pub time_ms: u64,
    /// The publisher's user name; empty if it had none.
    pub sender: &'a [u8],
    /// Stored for the caller.
    pub flags: u8,
    /// Stored for the caller: the properties and the payload.
    pub body: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(crate) const fn key(&self) -> (&'a [u8], u64) {
        (self.topic, self.position)
    }
}

/// Returns when an entry expires, in Unix milliseconds.
pub type ExpiryOf = fn(&Entry<'_>) -> Option<u64>;

/// A range of positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The last position before the range.
    pub above: u64,
    /// The last position in the range.
    pub upto: u64,
}

impl Span {
    /// Every position.
    pub const ALL: Self = Self {
        above: 0,
        upto: u64::MAX,
    };

    /// The positions that both spans have, if any.
    pub fn intersect(self, other: Self) -> Option<Self> {
        let (above, upto) = (self.above.max(other.above), self.upto.min(other.upto));
        (above < upto).then_some(Self { above, upto })
    }

    /// Whether the position is in the range.
    pub const fn contains(self, position: u64) -> bool {
        self.above < position && position <= self.upto
    }

    /// The smallest span that covers both.
    pub(crate) fn hull(self, other: Self) -> Self {
        Self {
            above: self.above.min(other.above),
            upto: self.upto.max(other.upto),
        }
    }

    pub(crate) const fn covers(self, other: Self) -> bool {
        self.above <= other.above && other.upto <= self.upto
    }
}

/// Checks that entries from outside could be those of one run.
#[derive(Debug)]
pub struct Order {
    span: Span,
    /// The key of the last entry.
    last: (Vec<u8>, u64),
}

impl Order {
    /// Begins a run of this span.
    pub const fn of(span: Span) -> Self {
        Self {
            span,
            last: (Vec::new(), 0),
        }
    }

    /// Takes the next entry.
    ///
    /// # Errors
    /// [`Error::Malformed`] unless it lies in the span, and follows the last one by topic and position.
    pub fn check(&mut self, entry: &Entry<'_>) -> Result<(), Error> {
        let (topic, position) = &mut self.last;
        // Directories use the other keys.
        let is_topic = entry.topic.first().is_some_and(|it| *it != 0);
        if !is_topic
            || !self.span.contains(entry.position)
            || (&topic[..], *position) >= entry.key()
        {
            return Err(Error::Malformed);
        }
        entry.topic.clone_into(topic);
        *position = entry.position;
        Ok(())
    }
}

/// A contiguous range of topics.
#[derive(Clone, Copy, Debug)]
pub enum Topics<'a> {
    /// One topic.
    Exact(&'a [u8]),
    /// The topics that begin with these bytes.
    Prefix(&'a [u8]),
}

/// The entries that a scan visits.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// Their topics.
    pub topics: Topics<'a>,
    /// Their positions.
    pub span: Span,
    /// Their earliest time.
    pub from_ms: u64,
    /// The topic and position at which an earlier scan stopped. This one continues behind it.
    pub after: Option<(&'a [u8], u64)>,
    /// Skips the runs without an entry of this sender. The others are visited with all senders.
    pub runs_with_sender: Option<&'a [u8]>,
}

impl<'a> Selection<'a> {
    /// Every entry of a span.
    pub const fn of(span: Span) -> Self {
        Self {
            topics: Topics::Prefix(&[]),
            span,
            from_ms: 0,
            after: None,
            runs_with_sender: None,
        }
    }

    /// The entries of one topic in a span.
    pub const fn of_topic(topic: &'a [u8], span: Span) -> Self {
        Self {
            topics: Topics::Exact(topic),
            ..Self::of(span)
        }
    }

    /// All selected entries are ordered after this key.
    pub(crate) fn start(&self) -> (&'a [u8], u64) {
        let (Topics::Exact(first) | Topics::Prefix(first)) = self.topics;
        let first = (first, self.span.above);
        self.after.map_or(first, |after| after.max(first))
    }

    /// Whether all selected entries are ordered before this key.
    pub(crate) fn ends_before(&self, key: (&[u8], u64)) -> bool {
        match self.topics {
            Topics::Exact(topic) => key > (topic, self.span.upto),
            Topics::Prefix(prefix) => key.0 > prefix && !key.0.starts_with(prefix),
        }
    }

    pub(crate) fn includes(&self, entry: &Entry<'_>) -> bool {
        let has_topic = match self.topics {
            Topics::Exact(topic) => entry.topic == topic,
            Topics::Prefix(prefix) => prefix.is_empty() || entry.topic.starts_with(prefix),
        };
        has_topic
            && self.span.contains(entry.position)
            && entry.time_ms >= self.from_ms
            && self.after.is_none_or(|after| entry.key() > after)
    }
}
