//! The messages that a replay has promised to its client in one partition. A later step, or a later connection, reports a gap if it cannot
//! deliver them.

use bytes::{BufMut, Bytes};

use crate::Position;
use crate::wire::{Decoded, Wire, layout, put_some, read, read_if};

/// The terms of a replay in one partition. The default stands for unknown terms, as data format 4 stores none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayTerms {
    /// The subscription would have received the messages above this position live, so they need no permission to read history.
    pub live_above: Position,
    /// The client's permission to read history. It only narrows during a replay.
    pub windows: Vec<ReplayWindow>,
    /// Where history began at the SUBSCRIBE, if the replay starts with all of it.
    pub oldest: Option<ReplayOldest>,
    /// The client has unsubscribed, but a topic membership keeps the subscription. The replay reads only the live messages that it has discarded.
    pub is_ended: bool,
}

/// A range of a partition's history, by position and by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayWindow {
    /// Its messages are above this position.
    pub above: Position,
    /// They were published at or after this time, in Unix milliseconds.
    pub from_ms: u64,
    /// They were published before this time.
    pub until_ms: u64,
}

/// The beginning of a partition's history under the rules of a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayOldest {
    /// The wrapping sum of the rules' floors. Floors only rise, so it changes when any of them does.
    pub floors: u64,
    /// Earlier messages had expired under all rules, in Unix milliseconds.
    pub from_ms: u64,
}

impl ReplayOldest {
    /// Before history had dropped any message. A replay with this beginning reports all dropped messages as a gap.
    pub const INITIAL: Self = Self {
        floors: 0,
        from_ms: 0,
    };
}

impl Default for ReplayTerms {
    fn default() -> Self {
        Self {
            live_above: Position(u64::MAX),
            windows: vec![ReplayWindow::ALL],
            oldest: None,
            is_ended: false,
        }
    }
}

impl ReplayTerms {
    /// The windows that the replay reads.
    pub fn readable(&self) -> impl Iterator<Item = ReplayWindow> {
        let live = ReplayWindow {
            above: self.live_above,
            ..ReplayWindow::ALL
        };
        self.windows.iter().copied().chain([live])
    }

    /// Whether the replay may deliver a message.
    pub fn allow(&self, position: Position, published_ms: u64) -> bool {
        self.readable()
            .any(|it| position > it.above && (it.from_ms..it.until_ms).contains(&published_ms))
    }

    /// Reduces the windows to what is still `permitted`. Returns those that have lost a part.
    pub fn narrow(&mut self, permitted: &[ReplayWindow]) -> Vec<ReplayWindow> {
        let cut = self.windows.extract_if(.., |it| !it.is_within(permitted));
        let cut: Vec<_> = cut.collect();
        for window in &cut {
            for rest in permitted.iter().map(|it| it.intersect(*window)) {
                if !rest.is_within(&self.windows) {
                    self.windows.push(rest);
                }
            }
        }
        cut
    }
}

impl ReplayWindow {
    /// All of history.
    pub const ALL: Self = Self {
        above: Position::START,
        from_ms: 0,
        until_ms: u64::MAX,
    };

    /// The part that is in both windows.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self {
            above: self.above.max(other.above),
            from_ms: self.from_ms.max(other.from_ms),
            until_ms: self.until_ms.min(other.until_ms),
        }
    }

    /// Whether the window is empty, or inside one of `others`.
    pub fn is_within(self, others: &[Self]) -> bool {
        self.from_ms >= self.until_ms || others.iter().any(|it| it.intersect(self) == self)
    }
}

layout! { struct ReplayWindow { above, from_ms, until_ms } }
layout! { struct ReplayOldest { floors, from_ms } }

impl Wire for ReplayTerms {
    fn put(&self, out: &mut impl BufMut) {
        [self.is_ended, self.oldest.is_some()].put(out);
        self.live_above.put(out);
        self.windows.put(out);
        put_some(out, self.oldest.as_ref());
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let [is_ended, has_oldest] = read(buf, what)?;
        Ok(Self {
            is_ended,
            live_above: read(buf, what)?,
            windows: read(buf, what)?,
            oldest: read_if(has_oldest, buf, what)?,
        })
    }
}
