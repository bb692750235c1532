//! Queues the reports about messages that a member has not processed.

use std::sync::Arc;

use magpie_state::{FailedMessage, FailureLimits, PartitionId, Record, ShareFailure, ShareFault};

use super::ShareGroups;
use crate::handle::Handle;

impl ShareGroups {
    /// Counts a failure for the messages that a closed connection has left unacknowledged. Call it
    /// before [`member_closed`](Self::member_closed), which returns them to their groups.
    pub(crate) fn unacknowledged(
        &self,
        handle: &Handle,
        mut failed: Vec<(PartitionId, FailedMessage)>,
    ) {
        let limits = self.cluster.shares.failure_limits();
        let Some(limits) = limits.filter(|it| it.attempts_max > 0) else {
            return;
        };
        failed.sort_by_key(|(partition, _)| *partition);
        for same in failed.chunk_by(|a, b| a.0 == b.0) {
            let messages = same.iter().map(|(_, message)| *message).collect();
            let record = self.failure(handle, ShareFault::Closed, limits, messages);
            self.of(same[0].0).push(record);
        }
    }

    /// Reports a message that the connection will not take, in place of its completion. `is_bound`
    /// says whether its session has bound it to a QoS 2 packet id.
    pub(crate) fn reject(
        &self,
        handle: &Arc<Handle>,
        fault: ShareFault,
        (partition, message): (PartitionId, FailedMessage),
        is_bound: bool,
    ) {
        let FailedMessage {
            join_id, position, ..
        } = message;
        let record = match (self.cluster.shares.failure_limits(), fault) {
            (Some(limits), _) => self.failure(handle, fault, limits, vec![message]),
            // The data format has no dead letters yet.
            (None, ShareFault::TooLarge(packet_bytes_max)) => Record::ShareTooLarge {
                member: handle.number,
                join_id,
                position,
                packet_bytes_max,
            },
            (None, _) => Record::ShareDone {
                done: vec![(join_id, vec![position])],
            },
        };
        let bound = is_bound.then(|| (Arc::clone(handle), (partition, join_id, position)));
        self.of(partition).push_bound(record, bound);
    }

    fn failure(
        &self,
        handle: &Handle,
        fault: ShareFault,
        limits: FailureLimits,
        messages: Vec<FailedMessage>,
    ) -> Record {
        let identity = handle.identity();
        let user = identity
            .as_ref()
            .and_then(|it| it.subject.username.as_deref());
        Record::ShareFailed(Box::new(ShareFailure {
            member: handle.number,
            account: ShareFailure::account_of(user.unwrap_or_default()),
            fault,
            at_ms: self.cluster.clock.now_ms(),
            limits,
            messages,
        }))
    }
}
