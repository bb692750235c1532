//! A retained QoS 0 message between its delivery and its commit.

use std::sync::{Arc, OnceLock};

use magpie_codec::TopicName;
use magpie_state::{ClientId, EncodedRecords, PartitionId};

/// Bookkeeping overhead that each waiting record adds to the size.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// A retained QoS 0 message, to be committed in the background.
#[derive(Debug)]
pub struct RetainedWrite {
    /// Client Identifier of its publisher.
    pub client: ClientId,
    /// The partition of its topic.
    pub partition: PartitionId,
    /// A newer message to the same topic replaces this one while it waits.
    pub topic: TopicName,
    /// The stamp in its record, which says which of two messages is newer. Without stamps, the
    /// message that is queued later is.
    pub stamp: Option<u64>,
    /// A retain-only publish record.
    pub record: EncodedRecords,
    /// Present if the publisher's will has the same topic.
    pub will: Option<WillWatch>,
}

/// The will of an open connection, which drops this value when it ends.
#[derive(Debug, Default)]
pub struct OpenWill(WillWatch);

/// Tells a write to the topic of a will what has become of that will.
#[derive(Debug, Clone, Default)]
pub struct WillWatch(Arc<OnceLock<WillEnd>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WillEnd {
    /// The will replaces the retained message.
    Due,
    /// The will is discarded, or is not retained.
    Void,
}

impl RetainedWrite {
    pub(super) fn weight(&self) -> usize {
        self.record.size() + RECORD_OVERHEAD_BYTES
    }
}

impl OpenWill {
    /// A watch for one of the connection's writes.
    pub fn watch(&self) -> WillWatch {
        self.0.clone()
    }

    /// Reports that the connection ends with its will, and that the will is retained.
    pub fn make_due(self) {
        self.0.0.get_or_init(|| WillEnd::Due);
    }
}

impl Drop for OpenWill {
    fn drop(&mut self) {
        self.0.0.get_or_init(|| WillEnd::Void);
    }
}

impl WillWatch {
    /// `None` while the connection is open.
    pub(super) fn end(&self) -> Option<WillEnd> {
        self.0.get().copied()
    }
}
