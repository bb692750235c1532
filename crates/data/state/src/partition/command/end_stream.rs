//! Applies [`EndStream`](super::PartitionCommand::EndStream), which releases all that the tables
//! hold for a node incarnation.

use std::collections::HashSet;

use crate::NodeIncarnation;
use crate::partition::PartitionState;

impl PartitionState {
    /// Every node incarnation that the state refers to: those that have written, that hold connections or share group members, or that a
    /// fence waits for. The leader uses it to find all incarnations that it must end.
    pub fn holders(&self) -> HashSet<NodeIncarnation> {
        // An open row of `connections` belongs to an attachment or to a predecessor.
        let writers = self.streams.live().chain(self.sessions.cohorts.streams());
        writers
            .chain(self.fences().map(|(_, _, against)| against))
            .chain(self.predecessors().map(|(_, it)| it.holder))
            .chain(self.share_groups.holders())
            .collect()
    }

    /// Ends a node incarnation: rejects its further batches and releases what it held. One call detaches a limited number of connections,
    /// to keep `apply` short. The leader repeats the command while the incarnation is among the [holders](Self::holders).
    pub(crate) fn end_stream(&mut self, stream: NodeIncarnation) {
        if stream.is_outbox() {
            return;
        }
        let Self {
            streams,
            sessions,
            fences,
            predecessors,
            connections,
            share_groups,
            changed,
            // These hold nothing for a node. A table that does must also appear in `holders`.
            received: _,
            keys: _,
            events: _,
            push_cursors: _,
            skipped: _,
            retained: _,
            clearings: _,
            scheduled: _,
            expiries: _,
            outbox: _,
            kept: _,
            erasures: _,
            copy_topics: _,
            erasure_record: _,
            history: _,
            history_quota: _,
            sinks: _,
            topic_memberships: _,
            limits: _,
            version: _,
            digest: _,
        } = self;
        streams.end(stream, changed);
        sessions.end_stream(stream, changed);
        fences.end_stream(stream, changed);
        predecessors.end_stream(stream, changed);
        connections.end_stream(stream, changed);
        share_groups.end_stream(stream, changed);
    }
}
