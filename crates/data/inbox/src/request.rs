//! The reads that an inbox requests from the partitions, and their results. Each result contains its request, so no table of requests is needed.

use magpie_codec::TopicFilter;
use magpie_state::{LogMessage, PartitionId, Position};

use crate::assignments::Deferred;
use crate::retained_read::RetainedRead;

/// A request to read messages. Each needs a [`ReadResult`], even if the read fails, because the inbox has only one of each kind outstanding.
#[derive(Debug)]
pub enum ReadRequest {
    /// The next messages for a lane that is behind.
    Log(LogRead),
    /// Messages that share groups assigned while the queue was full.
    Shared(SharedRead),
    /// The next retained messages for new subscriptions.
    Retained(RetainedRead),
}

/// The result of a [`ReadRequest`]. A page of `None` means that the read failed; the inbox then retries.
#[derive(Debug)]
pub enum ReadResult {
    /// The result of [`ReadRequest::Log`].
    Log(LogRead, Option<Page>),
    /// The result of [`ReadRequest::Shared`].
    Shared(SharedRead, Option<Page>),
    /// The request of [`ReadRequest::Retained`], with the pages that it has collected.
    Retained(RetainedRead),
}

/// Reads the messages of a log that match some filters.
#[derive(Debug)]
pub struct LogRead {
    /// The partition whose log is read.
    pub partition: PartitionId,
    /// A message is wanted if any of these matches. The driver may take this list; the inbox does not need it back.
    pub filters: Vec<TopicFilter>,
    /// Only messages above this position are wanted.
    pub after: Position,
    /// The log is known to reach this position. A replica that returns less is lagging, so an immediate retry is useless.
    pub expected: Position,
    /// The version of the subscriptions that `filters` were taken from.
    pub(crate) version: u32,
}

impl LogRead {
    /// The approximate size of a page.
    pub const BYTES: usize = 256 << 10;
}

/// Reads assigned messages by their positions.
#[derive(Debug)]
pub struct SharedRead {
    /// The partition whose log is read.
    pub partition: PartitionId,
    /// In log order.
    pub(crate) deferred: Vec<Deferred>,
}

impl SharedRead {
    /// The positions that are wanted, ascending.
    pub fn positions(&self) -> Vec<Position> {
        let mut positions: Vec<_> = self.deferred.iter().map(Deferred::position).collect();
        // Two groups may have assigned the same message.
        positions.dedup();
        positions
    }
}

/// The first part of the requested messages.
#[derive(Debug)]
pub struct Page {
    /// In log order.
    pub items: Vec<LogMessage>,
    /// The page has all requested messages up to this position.
    pub upto: Position,
    /// Nothing in this range was trimmed. Otherwise only the messages that persistent sessions need remain.
    pub is_whole: bool,
}
