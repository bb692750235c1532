//! What a partition's leader remembers of a sink between two reports. It is not replicated.

use magpie_codec::MessageId;
use magpie_state::partition::SinkCursor;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Default)]
pub(crate) struct SinkNotes {
    /// Whether the delivery is retrying.
    pub(crate) is_failing: bool,
    /// Whether one of these failures was a refusal of the sink itself.
    pub(crate) is_refused: bool,
    /// Its time in Unix milliseconds, and its text.
    pub(crate) last_error: Option<(u64, String)>,
    pub(crate) blocked: Option<Blocked>,
    /// The last result, with the cursor and the size of the series for which it holds.
    pub(crate) measured: Option<((SinkCursor, u64), Backlog)>,
}

/// The next message, which has failed when it was sent alone.
#[derive(Clone)]
pub(crate) struct Blocked {
    pub(crate) id: MessageId,
    /// Shortened if it is very long.
    pub(crate) topic: String,
    pub(crate) since_ms: u64,
    pub(crate) error: String,
    /// An operator has ordered the delivery to give it up.
    pub(crate) skip: CancellationToken,
    /// Its dead letter is committed.
    pub(crate) skipped: CancellationToken,
}

/// The messages behind a sink's cursor.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backlog {
    /// False if the replica lacks some of them.
    pub(crate) is_complete: bool,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) oldest_ms: Option<u64>,
}

impl Backlog {
    pub(crate) fn add(&mut self, messages: u64, bytes: u64, oldest_ms: u64) {
        self.messages += messages;
        self.bytes += bytes;
        self.oldest_ms = Some(self.oldest_ms.map_or(oldest_ms, |it| it.min(oldest_ms)));
    }
}
