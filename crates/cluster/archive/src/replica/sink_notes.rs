//! What a partition's leader remembers of a sink between two reports. It is not replicated.

use std::sync::Arc;

use magpie_codec::MessageId;
use magpie_state::partition::SinkCursor;
use tokio_util::sync::CancellationToken;

use crate::proto;

/// Every report of every partition may have a topic.
const TOPIC_BYTES_MAX: usize = 256;

/// The state of one sink's delivery in one partition.
#[derive(Clone, Default)]
pub(crate) struct SinkNotes {
    /// Whether the delivery is retrying.
    pub(crate) is_failing: bool,
    /// Whether one of these failures was a refusal of the sink itself.
    pub(crate) is_refused: bool,
    /// Its time in Unix milliseconds, and its text.
    pub(crate) last_error: Option<(u64, String)>,
    /// The message that the delivery cannot get past.
    pub(crate) blocked: Option<Blocked>,
    /// For a companion: held while its dead letters are retried, dropped or expired.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
    /// The last result, with the cursor and the size of the series for which it holds.
    pub(crate) measured: Option<((SinkCursor, u64), Backlog)>,
}

/// The next message, which has failed when it was sent alone.
#[derive(Clone)]
pub(crate) struct Blocked {
    /// The id by which an operator skips it.
    pub(crate) id: MessageId,
    /// Shortened if it is very long.
    pub(crate) topic: String,
    /// When this leader first failed on it, in Unix milliseconds.
    pub(crate) since_ms: u64,
    /// The last failure.
    pub(crate) error: String,
    /// An operator has ordered the delivery to give it up.
    pub(crate) skip: CancellationToken,
    /// Its dead letter is committed.
    pub(crate) skipped: CancellationToken,
}

impl Blocked {
    /// Records the first failure of a message.
    pub(crate) fn by(id: MessageId, topic: &str, since_ms: u64) -> Self {
        Self {
            id,
            topic: topic[..topic.floor_char_boundary(TOPIC_BYTES_MAX)].to_owned(),
            since_ms,
            error: String::new(),
            skip: CancellationToken::new(),
            skipped: CancellationToken::new(),
        }
    }
}

impl From<Blocked> for proto::BlockingMessage {
    fn from(blocked: Blocked) -> Self {
        Self {
            id: blocked.id.to_string(),
            topic: blocked.topic,
            since_ms: blocked.since_ms,
            error: blocked.error,
        }
    }
}

/// The messages behind a sink's cursor.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backlog {
    /// False if the replica lacks some of them.
    pub(crate) is_complete: bool,
    /// How many are still to be delivered.
    pub(crate) messages: u64,
    /// Their size in the backlog.
    pub(crate) bytes: u64,
    /// When the oldest was published, in Unix milliseconds.
    pub(crate) oldest_ms: Option<u64>,
}

impl Backlog {
    /// Counts further messages.
    pub(crate) fn add(&mut self, messages: u64, bytes: u64, oldest_ms: u64) {
        self.messages += messages;
        self.bytes += bytes;
        self.oldest_ms = Some(self.oldest_ms.map_or(oldest_ms, |it| it.min(oldest_ms)));
    }
}
