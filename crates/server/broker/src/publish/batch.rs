//! Collects a burst's replicated messages for one partition into one submission to the cluster.
//!
//! The partition's result returns through the publisher's mailbox; `publish` decides what it means for the client.

use std::sync::Arc;

use magpie_cluster::{RetainedSlot, Submission};
use magpie_failpoint::Size;
use magpie_session::Ticket;
use magpie_state::{ClientId, EncodedRecords, PartitionId};

use crate::mailbox::Mailbox;

/// A submission is full at this size; a larger burst is split into several.
const SUBMISSION_BYTES_MAX: Size<usize> = Size::new(256 * 1024, "log segment", 2 << 10);

/// The replicated messages of one burst for one partition.
#[derive(Debug)]
pub(super) struct PartitionBatch {
    pub(super) partition: PartitionId,
    pub(super) records: EncodedRecords,
    pub(super) tickets: Vec<Ticket>,
    /// One of the messages is for the topic of the client's will.
    pub(super) has_will_topic: bool,
    /// Guards that make a SUBSCRIBE wait for the retained direct messages in this batch.
    pub(super) retaining: Vec<RetainedSlot>,
}

impl PartitionBatch {
    pub(super) fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            records: EncodedRecords::default(),
            tickets: Vec::new(),
            has_will_topic: false,
            retaining: Vec::new(),
        }
    }

    /// Tickets are answered by their ordinals, so scheduled messages at QoS 0, which have none, need batches of their own.
    pub(super) fn has_room_for(&self, partition: PartitionId, ticket: Option<Ticket>) -> bool {
        self.partition == partition
            && self.tickets.is_empty() == ticket.is_none()
            && self.records.size() < SUBMISSION_BYTES_MAX.get()
    }

    pub(super) fn into_submission(
        self,
        client: &ClientId,
        mailbox: &Arc<Mailbox>,
    ) -> (PartitionId, Submission) {
        debug_assert!(
            self.tickets.is_empty() || self.tickets.len() == self.records.count() as usize,
            "each ticket has the ordinal of its record"
        );
        let append = mailbox
            .begin_append()
            .with_tickets(self.partition, self.tickets)
            .with_will_topic(self.has_will_topic);
        let retaining = self.retaining;
        let submission = Submission {
            records: self.records,
            client: client.clone(),
            done: Box::new(move |submitted| {
                drop(retaining);
                append.answer(submitted);
            }),
        };
        (self.partition, submission)
    }
}
