//! The parts of history that a reader is permitted to see. The replica applies them, so that pages and counts skip everything else.

use magpie_history::View;
use magpie_state::Position;

use crate::proto;

/// A range of one partition's history, by position and by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryWindow {
    /// Its messages are above this position.
    pub above: Position,
    /// They were published at or after this time, in Unix milliseconds.
    pub from_ms: u64,
    /// They were published before this time.
    pub until_ms: u64,
}

impl HistoryWindow {
    /// All of history.
    pub const ALL: Self = Self {
        above: Position::START,
        from_ms: 0,
        until_ms: u64::MAX,
    };

    /// Whether a message is in the window.
    pub fn contains(&self, position: Position, published_ms: u64) -> bool {
        position > self.above && (self.from_ms..self.until_ms).contains(&published_ms)
    }

    /// Whether only its position limits it.
    pub const fn has_all_times(&self) -> bool {
        self.from_ms == 0 && self.until_ms == u64::MAX
    }

    /// The smallest window that contains all of these; an empty one if there are none.
    pub fn around(windows: &[Self]) -> Self {
        let empty = Self {
            above: Position(u64::MAX),
            from_ms: u64::MAX,
            until_ms: 0,
        };
        windows.iter().fold(empty, |all, it| Self {
            above: all.above.min(it.above),
            from_ms: all.from_ms.min(it.from_ms),
            until_ms: all.until_ms.max(it.until_ms),
        })
    }

    /// A position at or below which none of these series has a message of the window. A read need not visit those entries.
    pub fn start_in(&self, views: &[View]) -> u64 {
        let start_of = |view: &View| {
            let mut start = view.span().above;
            for run in view.runs() {
                // A run behind a hole says nothing about the times in the hole.
                if run.span.above > start || run.latest_ms >= self.from_ms {
                    break;
                }
                start = start.max(run.span.upto);
            }
            start
        };
        let by_time = views.iter().map(start_of).min();
        by_time.unwrap_or(0).max(self.above.0)
    }

    /// The form that a request to another node carries.
    pub const fn encode(&self) -> proto::HistoryWindow {
        proto::HistoryWindow {
            above: self.above.0,
            from_ms: self.from_ms,
            until_ms: self.until_ms,
        }
    }

    /// The reverse of [`encode`](Self::encode).
    pub const fn decode(window: &proto::HistoryWindow) -> Self {
        Self {
            above: Position(window.above),
            from_ms: window.from_ms,
            until_ms: window.until_ms,
        }
    }
}
