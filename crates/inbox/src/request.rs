//! What an inbox asks the partitions for, and their answers. Each question comes back inside its answer, so nobody keeps a table of them.

use magpie_codec::TopicFilter;
use magpie_state::{LogMessage, PartitionId, Position};

use crate::assignments::Deferred;
use crate::retained_read::RetainedRead;

/// Messages to be read. Each question needs an [`ReadResult`], also when the read fails: until then the inbox asks no other of its kind.
#[derive(Debug)]
pub enum ReadRequest {
    /// The next ones for a lane that is behind.
    Log(LogRead),
    /// Those that share groups have dealt when there was no room.
    Shared(SharedRead),
    /// The next retained ones for new subscriptions.
    Retained(RetainedRead),
}

/// What a [`ReadRequest`] has found. `None` is a read that failed; the inbox asks again.
#[derive(Debug)]
pub enum ReadResult {
    /// To [`ReadRequest::Log`].
    Log(LogRead, Option<Page>),
    /// To [`ReadRequest::Shared`].
    Shared(SharedRead, Option<Page>),
    /// To [`ReadRequest::Retained`], with the pages that it has taken.
    Retained(RetainedRead),
}

/// Asks for the messages of a log that match some filters.
#[derive(Debug)]
pub struct LogRead {
    /// Whose log is to be read.
    pub partition: PartitionId,
    /// A message is wanted if any of these matches. The driver may take this list; the inbox does not need it back.
    pub filters: Vec<TopicFilter>,
    /// Only messages above this position are wanted.
    pub after: Position,
    /// The log is known to reach this far. A replica that answers less is behind, and it is no use to ask it again at once.
    pub expected: Position,
    /// The version of the subscriptions that `filters` were taken from.
    pub(crate) version: u32,
}

impl LogRead {
    /// The size of an answer, about.
    pub const BYTES: usize = 256 << 10;
}

/// Asks for messages of a log by their positions.
#[derive(Debug)]
pub struct SharedRead {
    /// Whose log is to be read.
    pub partition: PartitionId,
    /// In the order of the log.
    pub(crate) deferred: Vec<Deferred>,
}

impl SharedRead {
    /// The positions that are wanted, ascending.
    #[must_use]
    pub fn positions(&self) -> Vec<Position> {
        let mut positions: Vec<_> = self.deferred.iter().map(Deferred::position).collect();
        // Two groups may have dealt the same message.
        positions.dedup();
        positions
    }
}

/// The first of the messages that were asked for.
#[derive(Debug)]
pub struct Page {
    /// In the order of the log.
    pub items: Vec<LogMessage>,
    /// Up to here, the log has no others that were asked for.
    pub upto: Position,
    /// Nothing in this range was trimmed. If false, only what lasting sessions need is left of it.
    pub is_whole: bool,
}
